/**
 * Tests the fallback, which decides checks inside the client while the cluster is unavailable. vectors.test.js tests
 * the exact counts and reset times that the fallback computes.
 */

import assert from "node:assert/strict";
import test from "node:test";
import v8 from "node:v8";
import vm from "node:vm";

import { Client, rateLimitBinding } from "tallykeep-client";

import { stopClock } from "./support/clock.js";
import { captureErrors } from "./support/console.js";
import { ALLOWED, COUNTED, startCheckNode, deadEndpoint, startFakeNode, json, problem } from "./support/fake.js";
import { waitFor } from "./support/wait.js";

const LIMIT = { requests: 2, windowMs: 600_000 };
const times = (length, call) => Array.from({ length }, (_, index) => call(index));

/** Makes `count` concurrent calls, and returns how many were allowed. */
async function countAllowed(count, call) {
  return (await Promise.all(times(count, call))).filter(({ allowed }) => allowed).length;
}

async function createOfflineClient(t, options) {
  captureErrors(t);
  return new Client({ endpoints: [await deadEndpoint()], ...options });
}

const failing = (status, code) => (_, response) => problem(response, status, code, { "Retry-After": "9" });
const CAUSES = {
  "a timeout": () => {},
  "a broken connection": (request) => request.socket.destroy(),
  overload: failing(503, "overloaded"),
  "an internal error": failing(500, "internal"),
  "a rate-limited token": failing(429, "token_rate_limited"),
  "a full quota": failing(507, "objects_full"),
  "too many idempotency keys": failing(507, "idempotency_keys_full"),
  "a slow request body": failing(400, "slow_body"),
  "a proxy's error": (_, response) => response.writeHead(502).end("<h1>"),
  "a 429 from a proxy": (_, response) => response.writeHead(429).end("<h1>"),
};

for (const [cause, respond] of Object.entries(CAUSES)) {
  test(`after ${cause}, checks are limited locally unless the fallback option is "allow" or "deny"`, async (t) => {
    captureErrors(t);
    const { endpoint } = await startFakeNode(t, respond);
    const check = (type) => ({ identifier: "a", type, limits: LIMIT });
    const calls = [
      (client) => client.check({ identifier: "a", type: "one", limits: LIMIT }),
      (client) => client.checkAll({ checks: [check("together")] }),
      (client) => client.reserve(check("reserved")),
    ];
    const all = [
      [undefined, 2],
      ["allow", 5],
      ["deny", 0],
    ].flatMap(([fallback, expected]) =>
      calls.map(async (call) => {
        const client = new Client({ endpoints: [endpoint], fallback, timeoutMs: 200 });
        const results = await Promise.all(times(5, () => call(client)));
        assert.equal(results.filter(({ allowed }) => allowed).length, expected);
        assert.ok(
          results.every(({ allowed, retryAfter, counted }) => counted === false && (allowed || retryAfter === 1)),
        );
      }),
    );
    await Promise.all(all);
  });
}

test("the cluster still decides checks of other identifiers after one identifier gets a storage quota error", async (t) => {
  captureErrors(t);
  const node = await startCheckNode(t, ({ identifier }) =>
    identifier === "new" ? { status: 507, code: "objects_full" } : ALLOWED,
  );
  const client = new Client({ endpoints: [node.endpoint], timeoutMs: 60_000 });
  assert.equal(await countAllowed(5, () => client.check({ identifier: "new", type: "api", limits: LIMIT })), 2);
  assert.deepEqual(await client.check({ identifier: "old", type: "api", limits: LIMIT }), COUNTED);
});

test("once a flood has queued 100 batches, its checks use the fallback, while other checks reach the cluster", async (t) => {
  captureErrors(t);
  const node = await startCheckNode(t, () => ({ ...ALLOWED, allowed: false }));
  const client = new Client({ endpoints: [node.endpoint], timeoutMs: 120_000 });
  const results = await Promise.all(
    times(104_003, (index) =>
      client.check({ identifier: index < 104_002 ? "a" : "visitor", type: "api", limits: LIMIT }),
    ),
  );
  assert.deepEqual(
    results.filter(({ counted }) => counted === false).map(({ allowed }) => allowed),
    [true, true],
  );
});

test("a timeout caused by a stalled client process does not mark the cluster unavailable", async (t) => {
  captureErrors(t);
  const node = await startCheckNode(t, () => ALLOWED);
  const client = new Client({ endpoints: [node.endpoint], timeoutMs: 60_000 });
  const passed = countAllowed(5, () => client.check({ identifier: "a", type: "api", limits: LIMIT }));
  stopClock(t)(60_001);
  assert.equal(await passed, 2);
  assert.deepEqual(await client.check({ identifier: "a", type: "api", limits: LIMIT }), COUNTED);
});

test("during an outage, checks are decided locally without waiting, until a background probe succeeds", async (t) => {
  const lines = captureErrors(t);
  const advance = stopClock(t);
  const probes = [];
  const allow = (response) => json(response, 200, { results: [{ status: 200, ...ALLOWED }] });
  const node = await startFakeNode(t, (_, response, body) => {
    if (JSON.parse(body).checks[0].cost === 0) probes.push(response);
    else if (probes.length === 0) problem(response, 503, "no_leader", { "Retry-After": "99" });
    else allow(response);
  });
  const client = new Client({ endpoints: [node.endpoint], timeoutMs: 60_000 });
  const check = () => client.check({ identifier: "a", type: "login", limits: LIMIT });
  const reason = `tallykeep at ${node.endpoint} returned 503: detail of no_leader`;
  for (let call = 0; call < 100; call++) assert.equal((await check()).counted, false);
  assert.deepEqual(lines(), [
    `tallykeep: a check got no decision, and was allowed and counted in this process: ${reason}`,
    `tallykeep: a check got no decision, and was denied by the count in this process: ${reason}`,
  ]);
  await waitFor("the probe has arrived", () => probes.length === 1);
  // The client has sent a probe to find out whether the node has recovered. While that probe is unanswered, the client
  // must not send another, even 10 s later.
  advance(10_000);
  for (let call = 0; call < 100; call++) assert.equal((await check()).counted, false);
  assert.deepEqual(lines().slice(2), [
    `tallykeep: 98 checks got no decision, and were denied by the count in this process: ${reason}`,
  ]);
  assert.equal(node.requests.length, 2);
  allow(probes[0]);
  await waitFor("the cluster decides again", async () => (await check()).counted !== false);
  assert.equal(probes.length, 1);
});

test("releasing a reservation made during an outage adds no capacity to a later window", async (t) => {
  const client = await createOfflineClient(t);
  const { reservation } = await client.reserve({ identifier: "a", type: "api", limits: LIMIT });
  await reservation.extend(1_000);
  const laterMs = Date.now() + LIMIT.windowMs;
  t.mock.method(Date, "now", () => laterMs);
  assert.equal(await countAllowed(3, () => client.check({ identifier: "a", type: "api", limits: LIMIT })), 2);
  await reservation.release();
  assert.equal(await countAllowed(3, () => client.check({ identifier: "a", type: "api", limits: LIMIT })), 0);
});

test("during an outage, the reset of an address also clears the local count of its network", async (t) => {
  const client = await createOfflineClient(t);
  for (const [identifier, counted, expected] of [
    ["::ffff:192.0.2.4", "192.0.2.4", 2],
    ["2001:db8::1", "2001:db8:0:0::/64", 2],
    ["2001:db8::2", "2001:db8::2", 2],
    ["alice", "unknown", 0],
    ["42", "0:0:0:0::/64", 0],
  ]) {
    const passed = () => countAllowed(3, () => client.check({ identifier: counted, type: "api", limits: LIMIT }));
    await passed();
    await assert.rejects(client.reset({ identifier, type: "api" }), { name: "TallykeepError" });
    assert.equal(await passed(), expected, identifier);
  }
});

test("rateLimitBinding enforces its limit locally during an outage", async (t) => {
  const limiter = rateLimitBinding(await createOfflineClient(t), {
    namespaceId: "1001",
    simple: { limit: 1, period: 600 },
  });
  assert.deepEqual(
    [await limiter.limit({ key: "a" }), await limiter.limit({ key: "a" })],
    [{ success: true }, { success: false }],
  );
});

test("during an outage, a flood of identifiers uses bounded memory, and existing limits stay enforced", async (t) => {
  v8.setFlagsFromString("--expose-gc");
  const collect = vm.runInNewContext("gc");
  const client = await createOfflineClient(t);
  let nowMs = Date.now();
  // Replace `Date.now` by hand, because a mock would record each call and distort the memory measurement.
  const { now } = Date;
  Date.now = () => nowMs;
  t.after(() => (Date.now = now));
  const passed = (identifier) => countAllowed(3, () => client.check({ identifier, type: "api", limits: LIMIT }));
  const flood = async (name, count, limits) => {
    for (let index = 0; index < count; index++)
      await client.check({ identifier: `${name}${index}`, type: "flood", limits });
    collect();
    // Collect garbage again after one event loop turn. The test runner needs that turn to free its own record of each
    // promise.
    await new Promise(setImmediate);
    collect();
    return process.memoryUsage().heapUsed;
  };
  assert.equal(await passed("early"), 2);
  const short = { requests: 1, windowMs: 60_000 };
  const fullBytes = await flood("a", 150_000, short);
  // Without a memory bound, the counts of 100,000 more identifiers would take over 10 MB.
  assert.ok((await flood("b", 100_000, short)) - fullBytes < 3_000_000);
  assert.deepEqual([await passed("early"), await passed("late")], [0, 2]);
  // Let the counters that `flood` created expire, to free space for new counters.
  nowMs += short.windowMs;
  assert.deepEqual([await passed("early"), await passed("late")], [0, 0]);
  assert.equal(
    await countAllowed(50_000, (index) => client.check({ identifier: `c${index}`, type: "flood", limits: short })),
    50_000,
  );
});

test("a client that denies checks because it lacks their policy names fallbackLimit in its warning", async (t) => {
  const lines = captureErrors(t);
  const client = new Client({ endpoints: [await deadEndpoint()] });
  const listWarnings = () => lines().filter((line) => line.includes("fallbackLimit"));
  await client.check({ identifier: "a", type: "own", limits: { requests: 1, windowMs: 1_000 } });
  assert.deepEqual(listWarnings(), []);
  for (const identifier of ["a", "b"]) assert.equal((await client.check({ identifier, type: "api" })).reason, "outage");
  assert.match(listWarnings().join("\n"), /^.* the policy of type "api".*$/);
});

test("a check is denied if its cost names an unknown limit", async (t) => {
  captureErrors(t);
  const unknown = { status: 400, code: "unknown_limit" };
  const tokens = { ...LIMIT, name: "tokens" };
  const policies = [
    { type: "llm", limits: [tokens] },
    { type: "trial", limits: [{ ...tokens, requests: 1, soft: true }] },
  ];
  let isDown = false;
  const node = await startFakeNode(t, (_, response) => {
    if (isDown) problem(response, 507, "objects_full");
    else json(response, 200, { results: [unknown], policies });
  });
  const client = new Client({ endpoints: [node.endpoint], timeoutMs: 60_000 });
  for (const limits of [undefined, LIMIT, tokens]) {
    await assert.rejects(client.charge({ identifier: "a", type: "llm", limits, cost: { x: 1 } }), {
      code: unknown.code,
    });
  }
  for (isDown of [false, true]) {
    for (const [limits, cost] of [undefined, tokens].flatMap((limits) => [
      [limits, { x: 1 }],
      [limits, {}],
    ])) {
      const checked = await client.check({ identifier: "a", type: "llm", limits, cost });
      const reserved = await client.reserve({ identifier: "a", type: "llm", limits, cost });
      for (const { allowed, counted, retryAfterMs } of [checked, reserved]) {
        assert.deepEqual([allowed, counted, retryAfterMs], [false, false, undefined]);
      }
    }
  }
  assert.ok(node.requests.every(({ body }) => body.includes('"cost":{"x":1}')));
  for (const type of ["llm", "trial"]) {
    assert.ok((await client.check({ identifier: "a", type, cost: { tokens: 2 } })).allowed);
    assert.ok(!(await client.check({ identifier: "a", type, cost: { x: 1 } })).allowed);
  }
});

test("during an outage, releasing a reservation does not return tokens that the bucket has already refilled", async (t) => {
  const client = await createOfflineClient(t);
  let nowMs = Date.now();
  t.mock.method(Date, "now", () => nowMs);
  const limits = { requests: 10, windowMs: 10_000, algorithm: "token-bucket" };
  const { reservation } = await client.reserve({ identifier: "a", type: "api", limits, cost: 10 });
  nowMs += 9_000;
  assert.equal(await countAllowed(11, () => client.check({ identifier: "a", type: "api", limits })), 9);
  await reservation.release();
  assert.equal(await countAllowed(11, () => client.check({ identifier: "a", type: "api", limits })), 1);
});

test("the client decides a reservation locally if a retried request finds that it has already expired", async (t) => {
  captureErrors(t);
  const node = await startFakeNode(t, ({ url, socket }, response) => {
    if (!url.startsWith("/reserve")) json(response, 200, { results: [{ status: 200, ...ALLOWED }] });
    else if (node.requests.length === 1) socket.destroy();
    else json(response, 200, { results: [{ status: 409, code: "reservation_expired" }] });
  });
  const client = new Client({ endpoints: [node.endpoint], timeoutMs: 60_000 });
  const { counted, reservation } = await client.reserve({ identifier: "a", type: "api", limits: LIMIT });
  assert.equal(counted, false);
  assert.throws(() => reservation.id, { name: "TallykeepError", retryable: true, status: undefined });
  // A call with an explicit idempotency key may repeat an earlier call, whose reservation was already used. The client
  // must throw instead of granting a second reservation.
  const repeated = client.reserve({ identifier: "a", type: "api", limits: LIMIT, idempotencyKey: "mine" });
  await assert.rejects(repeated, { code: "reservation_expired" });
  assert.deepEqual(await client.check({ identifier: "a", type: "api", limits: LIMIT }), COUNTED);
});

test("during an outage, the client switches to a customer's next cached limit when a temporary limit expires", async (t) => {
  captureErrors(t);
  let nowMs = 0;
  t.mock.method(Date, "now", () => nowMs);
  const policy = (requests, fields) => ({ type: "api", limits: [{ requests, windowMs: 1_000 }], ...fields });
  const stage = (requests, expiresTime) => policy(requests, { identifier: "a", expiresTime });
  const lists = [[stage(7)], [stage(0, 10_000), stage(5, 20_000)]];
  const node = await startFakeNode(t, (_, response) => {
    if (lists.length === 0) problem(response, 507, "objects_full");
    else json(response, 200, { results: [{ status: 200, ...ALLOWED }], policies: [policy(2), ...lists.shift()] });
  });
  const client = new Client({ endpoints: [node.endpoint], timeoutMs: 60_000 });
  const check = () => client.check({ identifier: "a", type: "api" });
  for (const _ of [1, 2]) await check();
  const passed = [];
  for (nowMs of [0, 10_000, 20_000]) passed.push(await countAllowed(9, check));
  assert.deepEqual(passed, [0, 5, 2]);
});

test("a denial during an outage has a retry delay of at most a second if a retry could succeed", async (t) => {
  const nowMs = Date.now();
  t.mock.method(Date, "now", () => nowMs);
  const client = await createOfflineClient(t, { fallbackLimit: { requests: 1, window: 600_000 } });
  const checks = [
    { identifier: "a", type: "api" },
    { identifier: "a", limits: [LIMIT, { requests: 1, period: "month" }] },
  ];
  await client.checkAll({ checks });
  const denial = await client.checkAll({ checks });
  assert.deepEqual(
    [denial, ...denial.results, ...denial.results[1].limits].map((part) => [part.resetTime - nowMs, part.retryAfterMs]),
    [1_000, 1_000, 1_000, undefined, 1_000].map((waitMs) => [1_000, waitMs]),
  );
  const invalid = await client.checkAll({ checks: [{ ...checks[0], cost: -1 }] });
  assert.deepEqual([invalid.allowed, invalid.retryAfterMs, invalid.results[0].allowed], [false, undefined, false]);
  const turn = { identifier: "a", limits: { requests: 4, windowMs: 1_000, algorithm: "token-bucket", burst: 1 } };
  await client.check(turn);
  assert.equal((await client.check(turn)).retryAfterMs, 250);
});

test("a feature that awaits an upgrade fails without a retry or an outage", async (t) => {
  const node = await startFakeNode(t, (_, response) => {
    if (node.requests.length === 1) problem(response, 503, "not_yet_supported");
    else json(response, 200, { results: [{ status: 200, ...ALLOWED }] });
  });
  const client = new Client({ endpoints: [node.endpoint], timeoutMs: 60_000 });
  const check = () => client.check({ identifier: "a", type: "api" });
  await assert.rejects(check(), { status: 503, code: "not_yet_supported", retryable: false });
  assert.equal((await check()).counted, true);
});

test("an overage cap on a limit in the request is rejected rather than ignored", async () => {
  const client = new Client({ endpoints: [await deadEndpoint()] });
  const limits = { ...LIMIT, soft: true, overage: 5 };
  await assert.rejects(client.check({ identifier: "a", type: "api", limits }), /TypeError: unknown field overage/);
});
