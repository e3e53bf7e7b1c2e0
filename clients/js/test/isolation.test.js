/** Tests that neither a flood nor a distant cluster is mistaken for a failure. */

import assert from "node:assert/strict";
import test from "node:test";
import { setTimeout as sleep } from "node:timers/promises";

import { Client } from "tallykeep-client";

import { stopClock } from "./support/clock.js";
import { captureErrors } from "./support/console.js";
import { ALLOWED, json, problem, startFakeNode } from "./support/fake.js";
import { waitFor } from "./support/wait.js";

const RESPONSE = { ...ALLOWED, results: [{ status: 200, ...ALLOWED }], refunded: 1, expiresInMs: 1 };
const TIMEOUT_MS = 60_000;
const OPTIONS = { timeout: 30_000 };

const login = (identifier, requests = 100) => ({ identifier, type: "login", limits: { requests, windowMs: 600_000 } });
const fail = (response) => problem(response, 503, "overloaded", { "Retry-After": "600" });

/** Creates a client whose node holds the requests that mention the attacker, until the test responds. */
async function setUp(t) {
  captureErrors(t);
  const held = [];
  const node = await startFakeNode(t, (_, response, body) =>
    body.includes("attacker") ? held.push(response) : json(response, 200, RESPONSE),
  );
  return { client: new Client({ endpoints: [node.endpoint], timeoutMs: TIMEOUT_MS }), held };
}

const FLOODS = {
  "atomic checks": (client, id) => client.checkAll({ checks: [login(id), login("attacker")] }),
  "keyed checks": (client, id) => client.check({ ...login("attacker"), idempotencyKey: id }),
  "keyed reservations": (client, id) => client.reserve({ ...login("attacker"), idempotencyKey: id }),
  queries: (client) => client.query({ userId: "attacker" }),
};
for (const [kind, call] of Object.entries(FLOODS)) {
  test(`a flood of ${kind} delays no other call`, OPTIONS, async (t) => {
    const { client, held } = await setUp(t);
    for (let index = 0; index < 9_000; index++) call(client, `${index}`).catch(() => {});
    await waitFor("the flood is in flight", () => held.length >= 8);
    await client.refund({ identifier: "customer", type: "api", amount: 1 });
    await client.reservation("job").extend(1_000);
    assert.ok((await client.check(login("customer"))).counted);
    assert.ok((await client.checkAll({ checks: [login("visitor")] })).counted);
  });
}

test("calls that expire in the queue of a flood use the fallback, and start no outage", OPTIONS, async (t) => {
  const advance = stopClock(t);
  const { client, held } = await setUp(t);
  const calls = Array.from({ length: 9_000 }, () => client.checkAll({ checks: [login("attacker", 50)] }));
  await waitFor("two lanes are full", () => held.length === 8);
  advance(TIMEOUT_MS - 500);
  for (const response of held) json(response, 200, RESPONSE);
  assert.equal((await Promise.all(calls)).filter(({ allowed }) => allowed).length, 8_000 + 50);
  assert.ok((await client.check(login("customer"))).counted);
});

test("a failure starts no outage if the cluster has decided something since the call", OPTIONS, async (t) => {
  const { client, held } = await setUp(t);
  const failing = client.check(login("attacker"));
  const response = await waitFor("the call is sent", () => held[0]);
  await client.check(login("customer"));
  fail(response);
  await failing;
  assert.ok((await client.check(login("customer"))).counted);
});

test("a flood starts an outage once the cluster has decided nothing since the call", OPTIONS, async (t) => {
  const advance = stopClock(t);
  const { client, held } = await setUp(t);
  const attack = () => client.checkAll({ checks: [login("attacker")] });
  for (let index = 0; index < 4_000; index++) void attack();
  await waitFor("the ordinary lane is full", () => held.length === 4);
  const excess = attack();
  const response = await waitFor("the excess is sent", () => held[4]);
  advance(TIMEOUT_MS);
  fail(response);
  assert.ok((await excess).allowed);
  assert.ok(!(await client.check(login("customer"))).counted);
});

test("a flood of one type does not delay calls of another type for the same identifier", OPTIONS, async (t) => {
  const { client, held } = await setUp(t);
  for (let index = 0; index < 9_000; index++) void client.checkAll({ checks: [login("attacker"), login("alice")] });
  await waitFor("the flood is in flight", () => held.length === 8);
  assert.ok((await client.checkAll({ checks: [{ ...login("alice"), type: "api" }] })).counted);
});

test("a client does not hedge once it has measured the latency of a distant leader", OPTIONS, async (t) => {
  const leader = await startFakeNode(t, async (_, response) => {
    await sleep(300);
    json(response, 200, RESPONSE, { "Tallykeep-Leader": "true" });
  });
  const other = await startFakeNode(t, () => {});
  const client = new Client({ endpoints: [leader.endpoint, other.endpoint], timeoutMs: TIMEOUT_MS });
  for (let index = 0; index < 3; index++) await client.check(login("a"));
  assert.ok(other.requests.length <= 1, "only the first check may be hedged");
});
