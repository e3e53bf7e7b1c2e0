/** Tests the audit entries that are stored together with bills, and their sums. */

import assert from "node:assert/strict";
import { readFile } from "node:fs/promises";
import test from "node:test";

import { Client } from "tallykeep-client";

import { createFetch } from "#transport";

import { captureErrors } from "./support/console.js";
import { ALLOWED, json, startCheckNode, startFakeNode } from "./support/fake.js";
import { installCluster } from "./support/installed.js";

const ACME = { identifier: "acme", type: "api" };
const SUM = "_billed.amounts.tokens";
const describe = (call) => ({ entry: { details: { call } } });

test("each bill has one entry, also if the fallback has allowed it, and the entries add up", async (t) => {
  captureErrors(t);
  const cluster = await installCluster(t);
  await cluster.run("policy", "put", "api", "tokens=1000/year,metered,soft", "images=1000/year,metered,soft");
  const send = createFetch(await readFile(cluster.ca, "utf8"));
  let isDown = false;
  const fetch = async (url, init) =>
    isDown ? Response.json({ code: "no_leader" }, { status: 503, headers: { "Retry-After": "600" } }) : send(url, init);
  const url = await cluster.createToken(["check", "log", "read", "billing"], "--connection-string");
  const client = new Client({ url, fetch, timeoutMs: 60_000 });
  const bill = async (prefix) => {
    await client.check({ ...ACME, cost: 1, ...describe(`${prefix} check`) });
    await client.checkAll({ checks: [{ ...ACME, cost: 2, ...describe(`${prefix} all`) }] });
    const { reservation } = await client.reserve({ ...ACME, cost: 50 });
    await reservation.run(() => reservation.record(4, describe(`${prefix} commit`)));
  };
  await bill("up");
  await client.charge({ ...ACME, cost: 8, entry: { details: { call: "charge", text: "x".repeat(2_000_000) } } });
  await client.refund({ ...ACME, amount: { tokens: 3 }, ...describe("refund") });
  isDown = true;
  await bill("down");
  isDown = false;
  await client.flush();

  const { groups, sum, unsummed } = await client.count({ by: "details.call", sum: SUM });
  assert.deepEqual(Object.fromEntries(groups.map(({ value, count, sum }) => [value, [count, sum]])), {
    ...{ "up check": [1, 1n], "up all": [1, 2n], "up commit": [1, 4n], charge: [1, 8n], refund: [1, -3n] },
    ...{ "down check": [1, 1n], "down all": [1, 2n], "down commit": [1, 4n] },
  });
  const { periods } = await client.queryUsage(ACME);
  assert.deepEqual([sum, unsummed], [BigInt(periods.find(({ limit }) => limit === "tokens").total), 0]);
  await assert.rejects(client.reserve({ ...ACME, ...describe("reserve") }), TypeError);
});

test("the entry of a bill keeps every digit of a number, as a logged entry does", async (t) => {
  const { endpoint, requests } = await startFakeNode(t, (_, response) => {
    json(response, 200, { results: [{ status: 200, ...ALLOWED, id: "id" }] });
  });
  const client = new Client({ endpoints: [endpoint], timeoutMs: 60_000 });
  const digits = "12345678901234567891";
  for (const [order, sent, text] of [
    [BigInt(digits), `"${digits}"`],
    [JSON.rawJSON(digits), digits],
    [JSON.rawJSON(digits), digits, "is cut".repeat(1_000)],
  ]) {
    const entry = { type: "t", action: "a", details: { text, order } };
    await client.log(entry);
    await client.check({ ...ACME, entry });
    await client.charge({ ...ACME, entry });
    assert.deepEqual(
      requests.splice(0).map(({ body }) => /"order":(.*?)}/.exec(body)[1]),
      [sent, sent, sent],
    );
  }
});

test("a deeply nested entry does not fail its bill", async (t) => {
  const { endpoint } = await startCheckNode(t, () => ALLOWED);
  const client = new Client({ endpoints: [endpoint], timeoutMs: 60_000 });
  for (let depth = 100; depth <= 4_000; depth += 100) {
    const details = JSON.parse("[".repeat(depth) + "]".repeat(depth));
    assert.equal((await client.check({ ...ACME, entry: { details } })).counted, true, `${depth}`);
  }
});

test("the pages of a count are added exactly", async (t) => {
  const { endpoint } = await startFakeNode(t, (_, response, body) => {
    const cursor = JSON.parse(body).cursor ? undefined : "next";
    const group = { count: 2, sum: Number.MAX_SAFE_INTEGER, unsummed: 1 };
    json(response, 200, { counts: ["1", 1].map((value) => ({ ...group, value })), cursor });
  });
  const { groups, count, sum } = await new Client({ endpoints: [endpoint] }).count({ by: "details.n", sum: SUM });
  assert.deepEqual([groups.length, count, sum], [2, 8, 4n * BigInt(Number.MAX_SAFE_INTEGER)]);
});
