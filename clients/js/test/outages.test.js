/** Tests that an outage loses no usage, and that dead connections do not prolong it. */

import assert from "node:assert/strict";
import test from "node:test";
import { setTimeout as sleep } from "node:timers/promises";

import { Client, durableObjects } from "tallykeep-client";

import { stopClock } from "./support/clock.js";
import { captureErrors } from "./support/console.js";
import { ALLOWED, json, problem, startFakeNode } from "./support/fake.js";
import { waitFor } from "./support/wait.js";

const RESPONSE = { ...ALLOWED, results: [{ status: 200, ...ALLOWED }], refunded: 1 };

const call = (cost, idempotencyKey) => ({ identifier: "a", type: "api", cost, idempotencyKey });
const fail = (response, code) => problem(response, 503, code, { "Retry-After": "600" });

/** Returns a function that lists the costs that are logged as possibly billed, in ascending order. */
function captureDoubtfulCosts(t) {
  t.mock.method(console, "log", () => {});
  const lines = captureErrors(t);
  const parse = (line) => /may be billed already: (.*)/.exec(line)?.slice(1) ?? [];
  return () =>
    lines()
      .flatMap(parse)
      .map((charge) => JSON.parse(charge).cost)
      .sort((a, b) => a - b);
}

for (const [code, logged, charged] of [
  ["unknown_outcome", [4, 16], 43],
  ["no_leader", [], 63],
]) {
  test(`usage in an outage is charged later, or only logged if the cluster may have counted it: ${code}`, async (t) => {
    const listDoubtful = captureDoubtfulCosts(t);
    const charges = [];
    const node = await startFakeNode(t, ({ url }, response, body) => {
      if (url.includes("/cancel")) return json(response, 200, { results: Array(3).fill({ status: 200, found: true }) });
      if (/^\/(check|reserve)\/batch/.test(url)) return fail(response, code);
      const sent = JSON.parse(body).charges ?? [];
      charges.push(...sent);
      json(response, 200, { results: sent.map(() => ({ status: 200 })) });
    });
    const client = new Client({ endpoints: [node.endpoint], fallback: "allow", timeoutMs: 60_000 });
    const [{ reservation }] = await Promise.all([
      client.reserve({ ...call(100, "2"), onExpiry: "charge" }),
      client.check(call(1)),
      client.check(call(2)),
      client.check(call(4, "1")),
      client.checkAll({ checks: [{ identifier: "a", type: "api", cost: 8 }] }),
    ]);
    await reservation.commit(16);
    // The outage is known by now, so this call is never sent.
    await client.check(call(32));
    await client.close();
    assert.deepEqual([listDoubtful(), charges.reduce((sum, { cost }) => sum + cost, 0)], [logged, charged]);
  });
}

test("close logs a charge in flight as possibly billed", async (t) => {
  const listDoubtful = captureDoubtfulCosts(t);
  const advance = stopClock(t);
  const { endpoint, requests } = await startFakeNode(t, ({ url }, response) => {
    if (url.startsWith("/check/batch")) fail(response, "no_leader");
    else if (url.startsWith("/check")) json(response, 200, RESPONSE);
  });
  const client = new Client({ endpoints: [endpoint], fallback: "allow", timeoutMs: 60_000 });
  await client.check(call(7));
  await waitFor("the charge is sent", () => requests.at(-1).path.startsWith("/charge"));
  const closed = client.close();
  advance(120_000);
  await closed;
  assert.deepEqual(listDoubtful(), [7]);
});

for (const count of [1, 3]) {
  test(`with ${count} nodes, only one call times out after idle connections are silently dropped`, async (t) => {
    captureErrors(t);
    let dropped = [];
    const respond = async ({ socket }, response) => {
      await sleep(20);
      if (!dropped.includes(socket)) json(response, 200, RESPONSE);
    };
    const nodes = await Promise.all(Array.from({ length: count }, () => startFakeNode(t, respond)));
    const client = new Client({ endpoints: nodes.map(({ endpoint }) => endpoint), timeoutMs: 2_000 });
    const burst = (send) => Promise.all(Array.from({ length: 8 }, (_, index) => send(`${index}`)));
    const check = (key) => client.check({ ...call(1, key), limits: { requests: 1, windowMs: 1 } });
    // No node claims to be the leader, so each burst goes to the next one.
    for (const _ of nodes) await burst(check);
    dropped = nodes.flatMap(({ sockets }) => [...sockets]);
    assert.equal((await check("lost")).counted, false);
    // A refund has no fallback, so it fails if it uses another dead connection.
    await burst(() => client.refund({ identifier: "a", type: "api", amount: 1 }));
  });
}

test("only one call of a stub times out after idle connections are silently dropped", async (t) => {
  captureErrors(t);
  let dropped = [];
  const { endpoint, sockets } = await startFakeNode(t, async ({ socket }, response) => {
    await sleep(20);
    if (!dropped.includes(socket)) response.writeHead(204).end();
  });
  const stub = durableObjects({ endpoints: [endpoint], timeoutMs: 2_000 }).RATE_LIMITER.getByName("a");
  const send = () => stub.fetch("https://limiter/check", { method: "POST", body: "{}" });
  await Promise.all(Array.from({ length: 8 }, send));
  dropped = [...sockets];
  await assert.rejects(send(), /timeout/);
  for (const { status } of await Promise.all(Array.from({ length: 8 }, send))) assert.equal(status, 204);
});
