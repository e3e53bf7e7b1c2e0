/** Tests how the client batches requests, chooses a node and reuses connections. */

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { once } from "node:events";
import test from "node:test";
import { fileURLToPath } from "node:url";
import { promisify } from "node:util";
import { Worker } from "node:worker_threads";

import { Client, durableObjects } from "tallykeep-client";

import { stopClock } from "./support/clock.js";
import { captureErrors } from "./support/console.js";
import { ALLOWED, COUNTED, startCheckNode, startFakeNode, json } from "./support/fake.js";
import { waitFor } from "./support/wait.js";

const LIMIT = { requests: 100, windowMs: 3_600_000 };
const times = (length, call) => Array.from({ length }, (_, index) => call(index));
const sizesOf = (node) => node.requests.map(({ body }) => JSON.parse(body).checks.length);
const allow = (response, headers) => json(response, 200, { results: [{ status: 200, ...ALLOWED }] }, headers);

test("checks in one turn of the event loop are batched, and each gets its own result or error", async (t) => {
  const node = await startCheckNode(t, ({ identifier }) => {
    return identifier === "7" ? { status: 400, code: "no_policy" } : { ...ALLOWED, remaining: Number(identifier) };
  });
  const client = new Client({ endpoints: [node.endpoint], timeoutMs: 60_000 });
  // Start each check in a separate callback, to imitate a server that handles requests from different users.
  const check = (index) => new Promise(setImmediate).then(() => client.check({ identifier: `${index}`, type: "api" }));
  const outcomes = await Promise.allSettled(times(2_500, check));
  assert.deepEqual(
    outcomes.map(({ value, reason }) => value?.remaining ?? reason.code),
    times(2_500, (at) => (at === 7 ? "no_policy" : at)),
  );
  assert.deepEqual(sizesOf(node).sort(), [1_000, 1_000, 500]);
  assert.equal(new Set(node.requests.map(({ headers }) => headers["idempotency-key"])).size, 3);
});

test("while four batches are in flight, further checks accumulate in the next batch", async (t) => {
  const held = [];
  const node = await startCheckNode(t, () =>
    node.requests.length > 4 ? ALLOWED : new Promise((resolve) => held.push(resolve)),
  );
  const client = new Client({ endpoints: [node.endpoint], timeoutMs: 60_000 });
  const checks = [];
  for (let turn = 0; turn < 10; turn++) {
    checks.push(client.check({ identifier: "a", type: "api", limits: LIMIT }));
    await new Promise(setImmediate);
  }
  await waitFor("four are in flight", () => held.length === 4);
  for (const resolve of held) resolve(ALLOWED);
  await Promise.all(checks);
  assert.deepEqual(sizesOf(node), [1, 1, 1, 1, 6]);
});

test("a batch of checks never exceeds the body limit of 1 MiB", async (t) => {
  const node = await startCheckNode(t, () => ALLOWED);
  const client = new Client({ endpoints: [node.endpoint], timeoutMs: 60_000 });
  await Promise.all(
    times(1_500, (index) =>
      client.check({ identifier: `${index}`.padEnd(170, "€"), type: "€".repeat(170), limits: LIMIT }),
    ),
  );
  for (const { body } of node.requests) assert.ok(Buffer.byteLength(body) <= 2 ** 20);
});

test("unbatched requests are queued while 64 are in flight, and can be aborted in the queue", async (t) => {
  const held = [];
  const node = await startFakeNode(t, (_, response) =>
    held.length < 64 ? held.push(response) : json(response, 200, { refunded: 1 }),
  );
  const client = new Client({ endpoints: [node.endpoint], timeoutMs: 60_000 });
  const stub = durableObjects({ client }).RATE_LIMITER.getByName("a");
  const refund = (signal) => stub.fetch("https://any/refund", { method: "POST", signal });
  const refunds = times(70, () => refund());
  const abort = new AbortController();
  const aborted = refund(abort.signal);
  await waitFor("64 are in flight", () => held.length === 64);
  abort.abort(new RangeError("mine"));
  await assert.rejects(aborted, { name: "RangeError", message: "mine" });
  assert.equal(node.requests.length, 64);
  for (const response of held) json(response, 200, { refunded: 1 });
  await Promise.all(refunds);
  assert.equal(node.requests.length, 70);
});

test("the client rotates through the nodes until it finds the leader, and then keeps using it", async (t) => {
  stopClock(t);
  let leader = 2;
  const contacted = [];
  const nodes = await Promise.all(
    times(3, (index) =>
      startFakeNode(t, (_, response) => {
        contacted.push(index);
        allow(response, index === leader ? { "Tallykeep-Leader": "true" } : {});
      }),
    ),
  );
  const client = new Client({ endpoints: nodes.map(({ endpoint }) => endpoint) });
  for (leader of [2, 2, 2, 2, 1, 1, 1, 1]) await client.check({ identifier: "a", type: "api", limits: LIMIT });
  assert.deepEqual(contacted, [0, 1, 2, 2, 2, 0, 1, 1]);
});

test("a node that has failed is tried last for 5 s", async (t) => {
  const advance = stopClock(t);
  const broken = await startFakeNode(t, (request) => request.socket.destroy());
  const node = await startCheckNode(t, () => ALLOWED);
  const client = new Client({ endpoints: [broken.endpoint, node.endpoint] });
  for (const [durationMs, requests] of [
    [0, 1],
    [0, 1],
    [4_999, 1],
    [1, 2],
  ]) {
    advance(durationMs);
    assert.deepEqual(await client.check({ identifier: "a", type: "api", limits: LIMIT }), COUNTED);
    assert.equal(broken.requests.length, requests);
  }
});

test("a check is hedged after 200 ms with the same idempotency key, and the slow node is then tried last", async (t) => {
  const advance = stopClock(t);
  const slow = await startFakeNode(t, () => advance(200));
  const node = await startCheckNode(t, () => ALLOWED);
  const client = new Client({ endpoints: [slow.endpoint, node.endpoint] });
  for (let call = 0; call < 3; call++)
    assert.deepEqual(await client.check({ identifier: "a", type: "api", limits: LIMIT }), COUNTED);
  const sent = ({ headers, body }) => [headers["idempotency-key"], body];
  assert.deepEqual(slow.requests.map(sent), [sent(node.requests[0])]);
});

test("a slow attempt can still succeed after the request was hedged to other nodes", async (t) => {
  const silent = await Promise.all(times(2, () => startFakeNode(t, () => {})));
  const slow = await startCheckNode(t, async () => {
    await waitFor("the other nodes have received the request", () =>
      silent.every(({ requests }) => requests.length === 1),
    );
    return ALLOWED;
  });
  const client = new Client({ endpoints: [slow, ...silent].map(({ endpoint }) => endpoint), timeoutMs: 60_000 });
  assert.deepEqual(await client.check({ identifier: "a", type: "api", limits: LIMIT }), COUNTED);
  assert.equal(slow.requests.length, 1);
});

test("a query is hedged to a second node only after 2 s", async (t) => {
  const slow = await startFakeNode(t, () => {});
  const node = await startFakeNode(t, (_, response) => json(response, 200, { entries: [] }));
  const startMs = performance.now();
  await new Client({ endpoints: [slow.endpoint, node.endpoint], timeoutMs: 60_000 }).query();
  assert.ok(performance.now() - startMs >= 2_000);
});

test("connections are reused, and a check is retried if the node has closed its connection", async (t) => {
  const lines = captureErrors(t);
  for (const options of [{}, { fetch }]) {
    let isClosing = false;
    const ports = new Set();
    const node = await startFakeNode(t, (request, response) => {
      // Simulate a node that closes an idle connection while a request is in transit.
      if (isClosing && ports.has(request.socket.remotePort)) return request.socket.destroy();
      ports.add(request.socket.remotePort);
      allow(response);
    });
    const client = new Client({ endpoints: [node.endpoint], timeoutMs: 60_000, ...options });
    for (let call = 0; call < 20; call++) await client.check({ identifier: "a", type: "api", limits: LIMIT });
    assert.ok(ports.size <= 2, `${ports.size} connections`);
    isClosing = true;
    assert.deepEqual(await client.check({ identifier: "a", type: "api", limits: LIMIT }), COUNTED);
    assert.ok(node.requests.length > 21);
  }
  assert.deepEqual(lines(), []);
});

test("neither an idle connection nor a timer keeps a program alive", async (t) => {
  const node = await startCheckNode(t, () => ALLOWED);
  const program = `
    import { Client } from "tallykeep-client";
    const client = new Client({ endpoints: [process.argv[1]], timeoutMs: 600_000 });
    await client.check({ identifier: "a", type: "api" });
    await new Promise(setImmediate);
    await new Promise(setImmediate);
    console.log(process.getActiveResourcesInfo().filter((name) => /TCP|Timeout/.test(name)).join());`;
  const cwd = fileURLToPath(new URL("..", import.meta.url));
  const { stdout } = await promisify(execFile)(
    process.execPath,
    ["--input-type=module", "-e", program, node.endpoint],
    { cwd },
  );
  assert.equal(stdout, "\n");
});

test("a response that arrived while the event loop was blocked does not time out", async (t) => {
  // The node runs in a separate thread, so that it can respond while this thread is blocked.
  const node = new Worker(
    `const { parentPort } = require("node:worker_threads");
     const server = require("node:http").createServer((request, response) => {
       parentPort.postMessage("received");
       setTimeout(() => response.end(${JSON.stringify(JSON.stringify({ results: [{ status: 200, ...ALLOWED }] }))}), 50);
     });
     server.listen(0, "127.0.0.1", () => parentPort.postMessage(server.address().port));`,
    { eval: true },
  );
  t.after(() => node.terminate());
  const [port] = await once(node, "message");
  const client = new Client({ endpoints: [`http://127.0.0.1:${port}`], timeoutMs: 2_000 });
  const call = client.check({ identifier: "a", type: "api", limits: LIMIT });
  await once(node, "message");
  Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 2_500);
  assert.deepEqual(await call, COUNTED);
});
