/** Tests the lines that mark undelivered work as pending. They are shared by all clients of a process. */

import assert from "node:assert/strict";
import { once } from "node:events";
import test from "node:test";

import { Client } from "tallykeep-client";

import { captureErrors } from "./support/console.js";
import { deadEndpoint, json, problem, startFakeNode } from "./support/fake.js";
import { start, stop } from "./support/processes.js";
import { waitFor } from "./support/wait.js";

const entry = (action) => ({ type: "t", action });
const mark = (kind, item) => `tallykeep: pending ${kind}: ${JSON.stringify(item)}`;
const selectPending = (lines) => lines.filter((line) => /^tallykeep: (pending |no \w+ are pending)/.test(line));

/** Starts a node that fails every call until `isUp` is set. */
async function startNode(t) {
  const node = await startFakeNode(t, (_, response, body) => {
    if (!node.isUp) return problem(response, 503, "no_leader", { "Retry-After": "600" });
    const [items] = Object.values(JSON.parse(body));
    json(response, 200, { results: Array.from(items, () => ({ status: 200, id: "id", state: "committed" })) });
  });
  return Object.assign(node, { client: new Client({ endpoints: [node.endpoint], fallback: "allow" }) });
}

test("after a failed call, each entry is marked once and at once, until the cluster responds", async (t) => {
  const lines = captureErrors(t);
  const node = await startNode(t);
  await node.client.logInBackground(entry("failed"));
  const added = node.client.logInBackground(entry("added"));
  const marks = [mark("entry", entry("failed")), mark("entry", entry("added"))];
  assert.deepEqual(selectPending(lines()), marks);
  await added;
  await waitFor("both entries are resent", () => node.requests.length >= 4);
  node.isUp = true;
  await node.client.flush();
  assert.equal((await node.client.logInBackground(entry("later"))).success, true);
  assert.deepEqual(selectPending(lines()), [...marks, "tallykeep: no entries are pending"]);
});

test("a failover marks no entry", async (t) => {
  const lines = captureErrors(t);
  const node = Object.assign(await startNode(t), { isUp: true });
  const client = new Client({ endpoints: [await deadEndpoint(), node.endpoint], timeoutMs: 60_000 });
  assert.equal((await client.logInBackground(entry("a"))).success, true);
  assert.deepEqual(lines(), []);
});

test("the last line waits for all clients, and follows the plain line of an entry that is given up", async (t) => {
  const lines = captureErrors(t);
  t.mock.method(console, "log", (line) => console.error(line));
  const node = await startNode(t);
  const lost = new Client({ endpoints: [await deadEndpoint()], timeoutMs: 100 });
  await Promise.all([node.client.logInBackground(entry("resent")), lost.logInBackground(entry("lost"))]);
  node.isUp = true;
  await node.client.flush();
  assert.equal(selectPending(lines()).length, 2);
  await lost.flush();
  assert.deepEqual(lines().slice(-2), [JSON.stringify(entry("lost")), "tallykeep: no entries are pending"]);
});

test("the lines for pending charges add up to the usage that the fallback has allowed", async (t) => {
  const lines = captureErrors(t);
  const node = await startNode(t);
  // All usage belongs to one second, and so to one sum.
  const time = Date.now();
  t.mock.method(Date, "now", () => time);
  const use = (tokens) => node.client.check({ identifier: "a", type: "t", cost: { tokens } });
  const marks = [];
  for (const tokens of [3, 4]) {
    await Promise.all([use(tokens), use(tokens)]);
    marks.push(mark("charge", { type: "t", identifier: "a", cost: { tokens: 2 * tokens }, time }));
    await waitFor("the usage is marked", () => selectPending(lines()).length >= marks.length);
  }
  node.isUp = true;
  await node.client.flush();
  assert.deepEqual(selectPending(lines()), [...marks, "tallykeep: no charges are pending"]);
});

test("a process that is killed in an outage leaves its entries, usage and commits in its log", async (t) => {
  const program = `
    import { Client } from "tallykeep-client";
    const client = new Client({ endpoints: ["${await deadEndpoint()}"], fallback: "allow", timeoutMs: 500 });
    for (let index = 0; index < 200; index++) client.logInBackground({ type: "t", action: String(index) });
    client.reservation("job").commit(7).catch(() => {});
    await client.check({ identifier: "a", type: "t" });
    setInterval(() => {}, 1_000);`;
  const options = { cwd: new URL(".", import.meta.url), stdio: ["ignore", "ignore", "pipe"] };
  const child = start(process.execPath, ["--input-type=module", "-e", program], options);
  t.after(() => stop(child));
  let log = "";
  child.stderr.on("data", (chunk) => (log += chunk));
  const count = (kind) => log.split(`tallykeep: pending ${kind}: `).length - 1;
  await waitFor("the usage and the commit are marked", () => count("charge") > 0 && count("commit") > 0);
  await Promise.all([once(child, "close"), stop(child, "SIGKILL")]);
  assert.deepEqual(["entry", "charge", "commit"].map(count), [200, 1, 1]);
});

test("a console that is forwarded to the audit log does not mark the echo of a pending line", async (t) => {
  const node = await startNode(t);
  const lines = [];
  const forward = t.mock.method(console, "error", (line) => {
    lines.push(line);
    if (line.startsWith("tallykeep: pending")) node.client.logInBackground({ ...entry("echo"), details: { line } });
  });
  await node.client.logInBackground(entry("first"));
  await node.client.logInBackground(entry("second"));
  forward.mock.restore();
  assert.ok(lines.includes(mark("entry", entry("second"))));
  assert.ok(selectPending(lines).length < 10, `${lines.length} lines`);
  captureErrors(t);
  t.mock.method(console, "log", () => {});
  await node.client.close();
});
