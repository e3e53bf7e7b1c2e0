/** Tests what the fallback does with metered limits and blocks, and what its warnings say. */

import assert from "node:assert/strict";
import test from "node:test";

import { checkRateLimit, Client, durableObjects } from "tallykeep-client";

import { captureErrors } from "./support/console.js";
import { ALLOWED, json, problem, startFakeNode } from "./support/fake.js";

const LIMIT = { requests: 2, windowMs: 600_000 };
const BLOCKED = { ...ALLOWED, status: 429, allowed: false, reason: "blocked" };
const metered = (name, fields) => ({ name, requests: 1_000, period: "month", metered: true, ...fields });

/** Returns a client whose node decides a check only within `teach`, and accepts all charges. */
async function setUp(t, options) {
  const lines = captureErrors(t);
  const charges = [];
  let lesson;
  const node = await startFakeNode(t, ({ url }, response, body) => {
    if (lesson) return json(response, 200, lesson);
    if (/^\/(check|reserve)\/batch/.test(url)) return problem(response, 507, "objects_full");
    const sent = JSON.parse(body).charges ?? [];
    charges.push(...sent.map(({ identifier, cost }) => [identifier, cost]));
    json(response, 200, { results: sent.map(() => ({ status: 200 })) });
  });
  const client = new Client({ endpoints: [node.endpoint], timeoutMs: 60_000, ...options });
  const teach = async (response, call = () => client.check({ identifier: "first", type: "api" })) => {
    lesson = { results: [{ status: 200, ...ALLOWED }], ...response };
    await call();
    lesson = undefined;
  };
  return { client, teach, lines, charges, node };
}

test("a change to a plan that one response lists applies to all cached customers of the plan", async (t) => {
  const { client, teach } = await setUp(t);
  const policy = { type: "api", limits: [LIMIT] };
  const gold = (requests) => ({ type: "api", plan: "gold", limits: [{ ...LIMIT, requests }] });
  await teach({ policies: [policy, gold(4), { type: "api", identifier: "a", plan: "gold" }] });
  await teach({ policies: [policy, gold(5), { type: "api", identifier: "first", plan: "gold" }] });
  assert.equal((await client.check({ identifier: "a", type: "api" })).limit, 5);
});

test("the local fallback applies the own limits of the guide's check even under a metered policy", async (t) => {
  const { client, teach } = await setUp(t);
  await teach({ policies: [{ type: "api", limits: [metered("tokens", { soft: true })] }] });
  assert.equal((await checkRateLimit(durableObjects({ client }), "a", "api", LIMIT)).allowed, true);
});

test("only a plain check with its own limits is strict", async (t) => {
  const { client, node } = await setUp(t);
  const check = { identifier: "a", type: "api", limits: LIMIT };
  await client.check(check);
  await client.check({ ...check, type: undefined });
  await client.check({ ...check, limits: undefined });
  await client.checkAll({ checks: [check] });
  await client.reserve(check);
  await checkRateLimit(durableObjects({ client }), "a", "api", LIMIT);
  assert.deepEqual(
    node.requests.map(({ body }) => body.includes('"strict":true')),
    [true, true, false, false, false, false],
  );
});

test("a commit that the fallback has rejected can be corrected", async (t) => {
  const { client, teach, charges } = await setUp(t);
  await teach({ policies: [{ type: "api", limits: [metered("tokens", { soft: true })] }] });
  const { reservation } = await client.reserve({ identifier: "a", type: "api", cost: { tokens: 10 } });
  await assert.rejects(reservation.commit({ typo: 1 }), {
    status: 400,
    code: "unknown_limit",
    unknownLimits: ["typo"],
  });
  await reservation.commit(7);
  await client.flush();
  assert.deepEqual(charges, [["a", { tokens: 7 }]]);
});

test("a block that the process has seen applies in an outage, until it expires or is lifted", async (t) => {
  let nowMs = Date.now();
  t.mock.method(Date, "now", () => nowMs);
  const { client, teach } = await setUp(t);
  const own = (identifier) => ({ identifier, type: "api", limits: { ...LIMIT, requests: 100 } });
  const policy = { type: "api", limits: [{ ...LIMIT, requests: 100 }] };
  await teach({ policies: [policy] });
  await teach({ results: [BLOCKED] }, () => client.check(own("checked")));
  await teach({ results: [{ ...BLOCKED, retryAfterMs: 5_000 }] }, () => client.reserve(own("paused")));
  const checks = [own("bystander"), own("atomic")];
  await teach({ results: [{ ...BLOCKED, results: [ALLOWED, BLOCKED] }] }, () => client.checkAll({ checks }));
  const listDenied = async () => {
    const denied = [];
    for (const identifier of ["checked", "paused", "bystander", "atomic"]) {
      const { allowed } = await client.check(own(identifier));
      assert.equal((await client.check({ identifier, type: "api" })).allowed, allowed, identifier);
      if (!allowed) denied.push(identifier);
    }
    return denied;
  };
  assert.deepEqual(await listDenied(), ["checked", "paused", "atomic"]);
  assert.equal((await checkRateLimit(durableObjects({ client }), "checked", "api", LIMIT)).allowed, true);

  nowMs += 5_000;
  await teach({}, () => client.charge(own("checked")));
  await teach({ results: [{ ...BLOCKED, results: [BLOCKED, ALLOWED] }] }, () => client.checkAll({ checks }));
  assert.deepEqual(await listDenied(), ["checked", "bystander"]);
});

test("the process remembers only the blocks that it has seen most recently", async (t) => {
  const { client, teach } = await setUp(t);
  const check = (index) => client.check({ identifier: index, type: "api", limits: LIMIT });
  const results = Array(1_000).fill(BLOCKED);
  await teach({ results }, () => Promise.all(Array.from({ length: 12_000 }, (_, index) => check(index))));
  assert.deepEqual([(await check(0)).allowed, (await check(11_999)).allowed], [true, false]);
});

test("the warning of an outage says what happened to the check, once for each outcome", async (t) => {
  const policies = [{ type: "api", limits: [metered("tokens")] }];
  const blocked = { identifier: "blocked", type: "own", limits: LIMIT };
  for (const [fallback, expected] of Object.entries({
    local: [
      "allowed and counted in this process",
      "denied by the count in this process",
      "denied because a limit is metered",
      "denied for bringing limits under a metered policy",
      "denied because the policy is unknown",
      "denied because of a block",
    ],
    allow: ["allowed without a count"],
    deny: ['denied by the fallback "deny"'],
  })) {
    const { client, teach, lines } = await setUp(t, { fallback });
    await teach({ policies, results: [BLOCKED] }, () => client.check(blocked));
    const own = { type: "own", limits: LIMIT };
    for (const fields of [own, { type: "api" }, { ...own, type: "api" }, { type: "new" }, blocked]) {
      for (const _ of [1, 2, 3, 4]) await client.check({ identifier: "a", ...fields });
    }
    await client.flush();
    const warnings = lines().filter((line) => line.includes("got no decision"));
    assert.deepEqual(
      warnings.map((line) => /, and was (.*?): .* 507/.exec(line)?.[1]),
      expected,
    );
    for (const line of warnings) assert.equal(line.includes("fallbackLimit"), line.includes("is unknown"), line);
  }
});
