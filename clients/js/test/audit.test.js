/** Tests the batching, queueing and resending of audit entries, and the console output for undeliverable entries. */

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import test from "node:test";
import { fileURLToPath } from "node:url";
import { promisify } from "node:util";

import { Client, durableObjects, logAudit } from "tallykeep-client";

import { stopClock } from "./support/clock.js";
import { captureErrors } from "./support/console.js";
import { deadEndpoint, startFakeNode, json, problem } from "./support/fake.js";
import { installCluster } from "./support/installed.js";
import { waitFor } from "./support/wait.js";

const ENTRY = {
  type: "wix_request",
  action: "api_call",
  userId: "user-123",
  ip: "1.2.3.4",
  details: { path: "/api/wix/content", method: "POST", status: 200 },
};

/** Mutes the console. Returns functions that list the lines written to stdout and to stderr. */
function captureConsole(t) {
  const log = t.mock.method(console, "log", () => {}).mock;
  return { lines: () => log.calls.map((call) => call.arguments[0]), errors: captureErrors(t) };
}

/** Starts a fake node that serves `POST /log/batch`. */
function startLogNode(t, statusOf = () => 200) {
  let count = 0;
  return startFakeNode(t, (_, response, body) => {
    const result = (entry) => {
      const status = statusOf(entry);
      return status === 200
        ? { status, success: true, id: `id-${++count}` }
        : { status, code: "invalid_field", detail: "no" };
    };
    json(response, 200, { results: JSON.parse(body).entries.map(result) });
  });
}

const today = () => new Date().toISOString().slice(0, 10);
const entry = (action, fields) => ({ type: "t", action, ...fields });

test("concurrent audit entries share one batch, and each gets its own result", async (t) => {
  const node = await startLogNode(t, ({ action }) => (action === "bad" ? 400 : 200));
  const client = new Client({ endpoints: [node.endpoint] });
  const output = captureConsole(t);
  const results = await Promise.all(["a", "bad", "c"].map((action) => client.logInBackground(entry(action))));
  assert.deepEqual(results, [{ success: true, id: "id-1" }, { success: false }, { success: true, id: "id-2" }]);
  assert.equal(node.requests.length, 1);
  assert.equal(node.requests[0].path, "/log/batch?binding=AUDIT_LOGGER");
  assert.deepEqual(JSON.parse(node.requests[0].body), { entries: ["a", "bad", "c"].map((action) => entry(action)) });
  assert.match(node.requests[0].headers["idempotency-key"], /^"[0-9a-f-]{36}";ttl=360$/);
  assert.deepEqual(output.lines(), [JSON.stringify(entry("bad"))]);
  assert.deepEqual(output.errors(), ["tallykeep: an entry was not logged: the entry failed: 400 no"]);
});

test("flush waits for the entries of both logInBackground and logAudit", async (t) => {
  const node = await startLogNode(t);
  const client = new Client({ endpoints: [node.endpoint] });
  const done = [];
  for (const log of [() => client.logInBackground(ENTRY), () => logAudit(durableObjects({ client }), ENTRY)]) {
    log().then(({ success }) => done.push(success));
    await client.flush();
    assert.deepEqual(done.splice(0), [true]);
  }
});

test("log returns the entry's id on success, and throws on failure", async (t) => {
  const output = captureConsole(t);
  const node = await startLogNode(t, ({ action }) => (action === "bad" ? 400 : 200));
  const client = new Client({ endpoints: [node.endpoint] });
  const outcomes = await Promise.allSettled(["a", "bad"].map((action) => client.log(entry(action))));
  assert.deepEqual([outcomes[0].value, outcomes[1].reason.code, node.requests.length], ["id-1", "invalid_field", 1]);
  await assert.rejects(client.log({ type: "t" }), TypeError);
  await assert.rejects(new Client({ endpoints: [await deadEndpoint()] }).log(ENTRY), { retryable: true });
  assert.deepEqual(output.lines(), []);
});

test("logInBackground prints a rejected entry to the console as JSON instead of throwing", async (t) => {
  const unauthorized = await startFakeNode(t, (_, response) => problem(response, 401, "unauthorized"));
  const malformed = await startFakeNode(t, (_, response) => json(response, 200, {}));
  const cases = [
    [unauthorized.endpoint, /401 detail of unauthorized/],
    [malformed.endpoint, /is the endpoint a tallykeep node/],
  ];
  for (const [endpoint, reason] of cases) {
    for (const count of [1, 2]) {
      const client = new Client({ endpoints: [endpoint] });
      const output = captureConsole(t);
      const results = await Promise.all(Array.from({ length: count }, (_, i) => client.logInBackground(entry(`${i}`))));
      assert.deepEqual(results, Array(count).fill({ success: false }));
      assert.deepEqual(
        output.lines().toSorted(),
        Array.from({ length: count }, (_, i) => JSON.stringify(entry(`${i}`))),
      );
      assert.equal(output.errors().length, 1);
      assert.match(output.errors()[0], reason);
      t.mock.restoreAll();
    }
  }
});

test("logging throws synchronously if the entry is invalid or the binding is missing", async (t) => {
  const node = await startLogNode(t);
  const client = new Client({ endpoints: [node.endpoint] });
  for (const env of [undefined, {}, process.env]) {
    assert.throws(() => logAudit(env, ENTRY), { name: "TypeError", message: /env has no AUDIT_LOGGER/ });
  }
  for (const bad of [undefined, {}, { type: "t" }, { type: "", action: "a" }, { type: "t", action: 7 }]) {
    assert.throws(() => client.logInBackground(bad), {
      name: "TypeError",
      message: /an audit entry needs (type|action)/,
    });
  }
  assert.equal(node.requests.length, 0);
});

test("the audit log accepts entries with malformed, oversized or deeply nested values", async (t) => {
  const cluster = await installCluster(t);
  const client = new Client({ url: cluster.url, timeoutMs: 60_000 });
  const output = captureConsole(t);
  const cyclic = {};
  cyclic.self = cyclic;
  let deep = {};
  for (let level = 0; level < 1_000; level++) deep = { deep };
  const fields = [
    { details: deep },
    { trace: deep },
    { details: { "\ud800": 1, "\\ud800": 2 } },
    { "\ud800": 1 },
    { userId: "mallory\n" },
    { userId: "half \ud83d" },
    { userId: "m".repeat(600) },
    { ip: "\0" },
    { details: cyclic },
    { details: { big: 1n } },
    { details: { body: "x".repeat(3_000_000) } },
    { details: { text: "\ud83d\0" } },
    { details: { long: "x".repeat(300_000) } },
    { trace: "\u0085" },
  ];
  const results = await Promise.all(fields.map((one) => client.logInBackground(entry("failed", one))));
  assert.deepEqual(
    results.map(({ success }) => success),
    fields.map(() => true),
    output.errors()[0],
  );
  const stub = durableObjects({ client }).AUDIT_LOGGER.getByName(today());
  const found = await stub.fetch("https://any/query", {
    method: "POST",
    body: JSON.stringify({ action: "failed", limit: 100 }),
  });
  assert.equal((await found.json()).count, fields.length);
});

test("at most 100 batches of up to 1 MiB are queued, and further entries are printed to the console", async (t) => {
  const node = await startLogNode(t);
  const client = new Client({ endpoints: [node.endpoint], timeoutMs: 60_000 });
  const output = captureConsole(t);
  const large = entry("a", { details: { x: "€".repeat(180_000) } });
  const results = await Promise.all(Array.from({ length: 101 }, () => client.logInBackground(large)));
  assert.deepEqual(
    results.map(({ success }) => success),
    [...Array(100).fill(true), false],
  );
  assert.deepEqual(output.lines(), [JSON.stringify(large)]);
  for (const { body } of node.requests) assert.ok(Buffer.byteLength(body) <= 2 ** 20);
});

test("logInBackground registers its promise with ctx.waitUntil", async (t) => {
  const node = await startLogNode(t);
  const client = new Client({ endpoints: [node.endpoint] });
  const contexts = [[], []].map((promises) => ({ promises, waitUntil: (promise) => promises.push(promise) }));
  const [one, two] = contexts;
  client.logInBackground(entry("a"), { ctx: one });
  client.logInBackground(entry("b"), { ctx: one });
  client.logInBackground(entry("c"), { ctx: two });
  two.waitUntil(client.logInBackground(entry("d")));
  assert.deepEqual(
    contexts.map(({ promises }) => promises.length),
    [2, 2],
  );
  await Promise.all(one.promises);
  assert.equal(JSON.parse(node.requests[0].body).entries.length, 4);
});

const PENDING = { success: false, pending: true };

test("logInBackground resends a timed-out batch with the same idempotency key and token", async (t) => {
  const output = captureConsole(t);
  const advance = stopClock(t);
  const node = await startFakeNode(t, (_, response) => {
    if (node.requests.length === 1) advance(100);
    else json(response, 200, { results: [{ status: 200, id: "id" }] });
  });
  const client = new Client({ endpoints: [node.endpoint], token: "old", timeoutMs: 100 });
  assert.deepEqual(await client.logInBackground(ENTRY), PENDING);
  client.setToken("new");
  await client.flush();
  await client.logInBackground(ENTRY);
  assert.deepEqual(node.requests[1], node.requests[0]);
  assert.deepEqual(
    node.requests.map(({ headers }) => headers.authorization),
    ["Bearer old", "Bearer old", "Bearer new"],
  );
  assert.deepEqual(output.lines(), []);
});

test("the client prints an audit entry to the console when it gives up on delivering it", async (t) => {
  const output = captureConsole(t);
  const advance = stopClock(t);
  const client = new Client({ endpoints: [await deadEndpoint()] });
  const large = entry("a", { details: { x: "x".repeat(900_000) } });
  for (let count = 0; count < 10; count++) assert.deepEqual(await client.logInBackground(large), PENDING);
  assert.deepEqual(await client.logInBackground(ENTRY), { success: false });
  assert.deepEqual(output.lines(), [JSON.stringify(ENTRY)]);
  assert.match(output.errors()[1], /must be resent.*ECONNREFUSED/);

  advance(300_000);
  await waitFor("the entries expire", () => output.lines().length === 11);

  assert.deepEqual(await client.logInBackground(ENTRY), PENDING);
  const flushed = client.flush();
  advance(6_000);
  await flushed;
  assert.deepEqual(output.lines().slice(11), [JSON.stringify(ENTRY)]);
});

test("flush keeps waiting as long as queued audit entries are being delivered", async (t) => {
  const output = captureConsole(t);
  const advance = stopClock(t);
  let hasRecovered = false;
  const node = await startFakeNode(t, async (_, response) => {
    if (!hasRecovered) return problem(response, 503, "no_leader", { "Retry-After": "60" });
    advance(100);
    json(response, 200, { results: [{ status: 200, id: "id" }] });
  });
  const client = new Client({ endpoints: [node.endpoint] });
  for (let count = 0; count < 160; count++) assert.deepEqual(await client.logInBackground(ENTRY), PENDING);
  hasRecovered = true;
  await client.flush();
  assert.deepEqual(output.lines(), []);
});

const execFileAsync = promisify(execFile);
const run = (code, ...args) =>
  execFileAsync(process.execPath, ["--input-type=module", "-e", code, ...args], {
    cwd: fileURLToPath(new URL("..", import.meta.url)),
  });
const LOG_ONE = `
  import { Client } from "tallykeep-client";
  const client = new Client({ endpoints: [process.argv[1]] });
  client.logInBackground({ type: "t", action: "last" });`;

test("a program sends its queued entries before it exits normally", async (t) => {
  const node = await startLogNode(t);
  const { stdout } = await run(LOG_ONE, node.endpoint);
  assert.equal(stdout, "");
  assert.deepEqual(
    node.requests.map(({ body }) => JSON.parse(body)),
    [{ entries: [entry("last")] }],
  );
});

test("a program prints its queued entries to the console on process.exit", async (t) => {
  const node = await startLogNode(t);
  const { stdout, stderr } = await run(`${LOG_ONE} process.exit(0);`, node.endpoint);
  assert.equal(stdout, `${JSON.stringify(entry("last"))}\n`);
  assert.match(stderr, /the program exited before the cluster responded/);
  assert.equal(node.requests.length, 0);
});
