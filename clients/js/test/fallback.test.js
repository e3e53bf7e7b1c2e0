/** Checks for which no decision arrives. vectors.test.js has the arithmetic of the count in the process. */

import assert from "node:assert/strict";
import test from "node:test";
import v8 from "node:v8";
import vm from "node:vm";

import { Client, rateLimitBinding } from "tallykeep-client";

import { stopClock } from "./support/clock.js";
import { errorLines } from "./support/console.js";
import { ALLOWED, COUNTED, checkingNode, deadEndpoint, fakeNode, json, problem } from "./support/fake.js";
import { installCluster } from "./support/installed.js";
import { waitFor } from "./support/wait.js";

const LIMIT = { requests: 2, windowMs: 600_000 };
const times = (length, call) => Array.from({ length }, (_, index) => call(index));

/** How many of `count` calls at once are allowed. */
async function passing(count, call) {
  return (await Promise.all(times(count, call))).filter(({ allowed }) => allowed).length;
}

async function deadClient(t, options) {
  errorLines(t);
  return new Client({ endpoints: [await deadEndpoint()], ...options });
}

test("each anchor day of a week has its own count in the process", async (t) => {
  const client = await deadClient(t);
  const check = (anchorDay) =>
    client.check({ identifier: "a", type: "login", limits: { requests: 1, period: "week", anchorDay } });
  assert.equal((await check()).allowed, true);
  assert.equal((await check(7)).allowed, true);
  assert.equal((await check(1)).allowed, false);
});

const failing = (status, code) => (_, response) => problem(response, status, code, { "Retry-After": "9" });
const CAUSES = {
  silence: () => {},
  "a broken connection": (request) => request.socket.destroy(),
  overload: failing(503, "overloaded"),
  "a bug": failing(500, "internal"),
  "the token's rate": failing(429, "token_rate_limited"),
  "a full quota": failing(507, "objects_full"),
  "too many keys": failing(507, "idempotency_keys_full"),
  "a body that came late": failing(400, "slow_body"),
  "a proxy's error": (_, response) => response.writeHead(502).end("<h1>"),
  "a proxy's own limit": (_, response) => response.writeHead(429).end("<h1>"),
};

for (const [cause, answer] of Object.entries(CAUSES)) {
  test(`after ${cause}, the option fallback decides`, async (t) => {
    errorLines(t);
    const { endpoint } = await fakeNode(t, answer);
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
    ].flatMap(([fallback, wanted]) =>
      calls.map(async (call) => {
        const client = new Client({ endpoints: [endpoint], fallback, timeoutMs: 200 });
        const results = await Promise.all(times(5, () => call(client)));
        assert.equal(results.filter(({ allowed }) => allowed).length, wanted);
        assert.ok(
          results.every(({ allowed, retryAfter, counted }) => counted === false && (allowed || retryAfter === 1)),
        );
      }),
    );
    await Promise.all(all);
  });
}

test("a quota that is full for one identifier leaves the others to the cluster", async (t) => {
  errorLines(t);
  const node = await checkingNode(t, ({ identifier }) =>
    identifier === "new" ? { status: 507, code: "objects_full" } : ALLOWED,
  );
  const client = new Client({ endpoints: [node.endpoint], timeoutMs: 60_000 });
  assert.equal(await passing(5, () => client.check({ identifier: "new", type: "api", limits: LIMIT })), 2);
  assert.deepEqual(await client.check({ identifier: "old", type: "api", limits: LIMIT }), COUNTED);
});

test("calls beyond 100 waiting batches are counted in the process", async (t) => {
  errorLines(t);
  const node = await checkingNode(t, () => ({ ...ALLOWED, allowed: false }));
  const client = new Client({ endpoints: [node.endpoint], timeoutMs: 120_000 });
  const results = await Promise.all(
    times(100_005, () => client.check({ identifier: "a", type: "api", limits: LIMIT })),
  );
  assert.deepEqual(
    results.filter(({ counted }) => counted === false).map(({ allowed }) => allowed),
    [true, true, false, false, false],
  );
});

test("checks that a stall of the program has made late are counted in the process, and begin no outage", async (t) => {
  errorLines(t);
  const node = await checkingNode(t, () => ALLOWED);
  const client = new Client({ endpoints: [node.endpoint], timeoutMs: 60_000 });
  const passed = passing(5, () => client.check({ identifier: "a", type: "api", limits: LIMIT }));
  stopClock(t)(60_001);
  assert.equal(await passed, 2);
  assert.deepEqual(await client.check({ identifier: "a", type: "api", limits: LIMIT }), COUNTED);
});

test("in a known outage checks return at once, one probe is in flight, and its decision ends the outage", async (t) => {
  const lines = errorLines(t);
  const pass = stopClock(t);
  const probes = [];
  const allow = (response) => json(response, 200, { results: [{ status: 200, ...ALLOWED }] });
  const node = await fakeNode(t, (_, response, body) => {
    if (JSON.parse(body).checks[0].cost === 0) probes.push(response);
    else if (probes.length === 0) problem(response, 503, "no_leader", { "Retry-After": "99" });
    else allow(response);
  });
  const client = new Client({ endpoints: [node.endpoint], timeoutMs: 60_000 });
  const check = () => client.check({ identifier: "a", type: "login", limits: LIMIT });
  const why = `tallykeep at ${node.endpoint} returned 503: detail of no_leader`;
  for (let call = 0; call < 100; call++) assert.equal((await check()).counted, false);
  assert.deepEqual(lines(), [`tallykeep: a check got no decision: ${why}`]);
  await waitFor("the probe has arrived", () => probes.length === 1);
  // More than 5 s, but the probe is still in flight.
  pass(10_000);
  for (let call = 0; call < 100; call++) assert.equal((await check()).counted, false);
  assert.deepEqual(lines().slice(1), [`tallykeep: 100 checks got no decision: ${why}`]);
  assert.equal(node.requests.length, 2);
  allow(probes[0]);
  await waitFor("the cluster decides again", async () => (await check()).counted !== false);
  assert.equal(probes.length, 1);
});

test("a policy, its plans and the terms of identifiers apply as the cluster has told them", async (t) => {
  errorLines(t);
  const cluster = await installCluster(t);
  const send = async (method, path, body) => {
    const init = { method, headers: { "Content-Type": "application/json" }, body: JSON.stringify(body) };
    const answer = await cluster.fetch(path, init);
    assert.ok(answer.ok, await answer.text());
  };
  const putPlan = (name, change) => send("PUT", `/admin/policies/api/plans/${name}`, { limits: { "10m": change } });
  await send("PUT", "/admin/policies/api", { limits: { requests: 2, windowMs: 600_000 } });
  await putPlan("gold", { requests: 4 });
  await putPlan("soft", { soft: true });
  const [client, strict] = [{ fallbackLimit: { requests: 3, window: 600_000 } }, {}].map((options) => {
    return new Client({ url: cluster.url, timeoutMs: 60_000, ...options });
  });
  const changeAndCheck = async (identifier, change) => {
    await send("POST", "/terms", { type: "api", identifier, ...change });
    await client.check({ identifier, type: "api" });
  };
  const expiresTime = Date.now() + 3_600_000;
  await changeAndCheck("gold", { plan: "gold" });
  await changeAndCheck("soft", { plan: "soft" });
  await changeAndCheck("anchored", { billingPeriod: { timeZone: "Asia/Tokyo" } });
  await changeAndCheck("evil", { block: { expiresTime } });
  await changeAndCheck("former", { plan: "gold" });
  await changeAndCheck("former", { remove: ["plan"] });
  // The response for one identifier tells the client the new limits of the whole plan.
  await putPlan("gold", { requests: 5 });
  const overrides = { "10m": { requests: 6, expiresTime } };
  await send("POST", "/terms", { type: "api", identifier: "trial", plan: "gold", overrides });
  await client.reserve({ identifier: "trial", type: "api" });
  await cluster.signal(1, "SIGKILL");

  const passed = (identifier, type, of = client) => passing(10, () => of.check({ identifier, type }));
  const expected = { anybody: 2, gold: 5, soft: 10, anchored: 2, former: 2, evil: 0, trial: 6 };
  for (const [identifier, count] of Object.entries(expected)) {
    assert.equal(await passed(identifier, "api"), count, identifier);
  }
  assert.deepEqual([await passed("a", "unknown"), await passed("a", "unknown", strict)], [3, 0]);
  const laterMs = Date.now() + 7_200_000;
  t.mock.method(Date, "now", () => laterMs);
  assert.deepEqual([await passed("trial", "api"), await passed("evil", "api")], [5, 2]);
});

test("a soft limit is not enforced, and does not set the result", async (t) => {
  const client = await deadClient(t);
  const soft = { identifier: "a", type: "trial", limits: { requests: 1, windowMs: 1_000, soft: true }, cost: 2 };
  const mixed = { identifier: "a", type: "api", limits: [soft.limits, { ...LIMIT, requests: 5 }], cost: 2 };
  const results = [];
  for (const _ of [1, 2, 3]) results.push(await client.checkAll({ checks: [soft, mixed] }));
  assert.deepEqual(
    results.map(({ allowed, remaining }) => `${allowed} ${remaining}`),
    ["true 3", "true 1", "false 1"],
  );
});

test("checks together are counted in all, or in none, also if they have the same identifier", async (t) => {
  const client = await deadClient(t);
  const user = { identifier: "user", type: "api", limits: LIMIT };
  const company = { identifier: "company", type: "api", limits: { ...LIMIT, requests: 3 } };
  const left = async (checks) =>
    (await client.checkAll({ checks })).results.map(({ allowed, remaining }) => [allowed, remaining]);
  assert.deepEqual(await left([user, company]), [
    [true, 1],
    [true, 2],
  ]);
  assert.deepEqual(await left([company, user, user]), [
    [true, 2],
    [true, 1],
    [false, 1],
  ]);
  assert.equal((await client.check({ identifier: "company", type: "api", limits: company.limits })).remaining, 1);
});

test("settling a reservation corrects the count in the process, once", async (t) => {
  const client = await deadClient(t);
  for (const algorithm of ["fixed-window", "token-bucket"]) {
    const tokens = { requests: 100, windowMs: 30_000_000_000, algorithm, name: "tokens" };
    const limits = [{ requests: 1, algorithm: "concurrency" }, tokens];
    const reserve = () => client.reserve({ identifier: "a", type: algorithm, limits, cost: 30, ttlMs: 600_000 });
    const left = async () =>
      (await client.check({ identifier: "a", type: algorithm, limits: tokens, cost: 0 })).remaining;
    const { reservation } = await reserve();
    assert.deepEqual([(await reserve()).reservation, await left()], [undefined, 70]);
    await reservation.extend(1_000);
    for (const _ of [1, 2]) await reservation.commit({ tokens: 10 });
    await client.reservation(reservation.id).release();
    assert.equal(await left(), 90);
    await (await reserve()).reservation.release();
    assert.equal(await left(), 90);
    await (await reserve()).reservation.commit(80);
    assert.equal(await left(), 10);
  }
});

test("a release in a later window gives nothing back there", async (t) => {
  const client = await deadClient(t);
  const { reservation } = await client.reserve({ identifier: "a", type: "api", limits: LIMIT });
  const laterMs = Date.now() + LIMIT.windowMs;
  t.mock.method(Date, "now", () => laterMs);
  assert.equal(await passing(3, () => client.check({ identifier: "a", type: "api", limits: LIMIT })), 2);
  await reservation.release();
  assert.equal(await passing(3, () => client.check({ identifier: "a", type: "api", limits: LIMIT })), 0);
});

test("a reset deletes the count in the process, and still fails", async (t) => {
  const client = await deadClient(t);
  for (const _ of [1, 2]) {
    assert.equal(await passing(3, () => client.check({ identifier: "a", type: "api", limits: LIMIT })), 2);
    await assert.rejects(client.reset({ identifier: "a", type: "api" }), { name: "TallykeepError" });
  }
});

test("Cloudflare's rate limiting binding has the fallback too", async (t) => {
  const limiter = rateLimitBinding(await deadClient(t), { namespaceId: "1001", simple: { limit: 1, period: 600 } });
  assert.deepEqual(
    [await limiter.limit({ key: "a" }), await limiter.limit({ key: "a" })],
    [{ success: true }, { success: false }],
  );
});

test("a flood of identifiers takes bounded memory, evicts no count, and gets nobody more than the limit", async (t) => {
  v8.setFlagsFromString("--expose-gc");
  const collect = vm.runInNewContext("gc");
  const client = await deadClient(t);
  let nowMs = Date.now();
  // A mock would record each call.
  const { now } = Date;
  Date.now = () => nowMs;
  t.after(() => (Date.now = now));
  const passed = (identifier) => passing(3, () => client.check({ identifier, type: "api", limits: LIMIT }));
  const flood = async (name, count, limits) => {
    for (let index = 0; index < count; index++)
      await client.check({ identifier: `${name}${index}`, type: "flood", limits });
    collect();
    // The test runner tracks each promise until the turn of the event loop after its collection.
    await new Promise(setImmediate);
    collect();
    return process.memoryUsage().heapUsed;
  };
  assert.equal(await passed("early"), 2);
  const short = { requests: 1, windowMs: 60_000 };
  const fullBytes = await flood("a", 150_000, short);
  // Without a bound, these would take over 10 MB.
  assert.ok((await flood("b", 100_000, short)) - fullBytes < 3_000_000);
  assert.deepEqual([await passed("early"), await passed("late")], [0, 2]);
  // The flood's counts end, and there is room again.
  nowMs += short.windowMs;
  assert.deepEqual([await passed("early"), await passed("late")], [0, 0]);
  assert.equal(
    await passing(50_000, (index) => client.check({ identifier: `c${index}`, type: "flood", limits: short })),
    50_000,
  );
});

test("a cost with a name that no limit has is denied", async (t) => {
  errorLines(t);
  const unknown = { status: 400, code: "unknown_limit" };
  const tokens = { ...LIMIT, name: "tokens" };
  const policies = [
    { type: "llm", limits: [tokens] },
    { type: "trial", limits: [{ ...tokens, requests: 1, soft: true }] },
  ];
  let isDown = false;
  const node = await fakeNode(t, (_, response) => {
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

test("a bucket does not get back what has refilled", async (t) => {
  const client = await deadClient(t);
  let nowMs = Date.now();
  t.mock.method(Date, "now", () => nowMs);
  const limits = { requests: 10, windowMs: 10_000, algorithm: "token-bucket" };
  const { reservation } = await client.reserve({ identifier: "a", type: "api", limits, cost: 10 });
  nowMs += 9_000;
  assert.equal(await passing(11, () => client.check({ identifier: "a", type: "api", limits })), 9);
  await reservation.release();
  assert.equal(await passing(11, () => client.check({ identifier: "a", type: "api", limits })), 1);
});

test("a reservation that has ended before its retry is no decision, and no outage", async (t) => {
  errorLines(t);
  const node = await fakeNode(t, ({ url, socket }, response) => {
    if (!url.startsWith("/reserve")) json(response, 200, { results: [{ status: 200, ...ALLOWED }] });
    else if (node.requests.length === 1) socket.destroy();
    else json(response, 200, { results: [{ status: 409, code: "reservation_expired" }] });
  });
  const client = new Client({ endpoints: [node.endpoint], timeoutMs: 60_000 });
  const { counted, reservation } = await client.reserve({ identifier: "a", type: "api", limits: LIMIT });
  assert.deepEqual([counted, reservation.id], [false, "local"]);
  // A caller that repeats its own key must not get a second reservation.
  const repeated = client.reserve({ identifier: "a", type: "api", limits: LIMIT, idempotencyKey: "mine" });
  await assert.rejects(repeated, { code: "reservation_expired" });
  assert.deepEqual(await client.check({ identifier: "a", type: "api", limits: LIMIT }), COUNTED);
});

test("the first stage of terms that has not expired applies, of those in the last response", async (t) => {
  errorLines(t);
  let nowMs = 0;
  t.mock.method(Date, "now", () => nowMs);
  const policy = (requests, more) => ({ type: "api", limits: [{ requests, windowMs: 1_000 }], ...more });
  const stage = (requests, expiresTime) => policy(requests, { identifier: "a", expiresTime });
  const lists = [[stage(7)], [stage(0, 10_000), stage(5, 20_000)]];
  const node = await fakeNode(t, (_, response) => {
    if (lists.length === 0) problem(response, 507, "objects_full");
    else json(response, 200, { results: [{ status: 200, ...ALLOWED }], policies: [policy(2), ...lists.shift()] });
  });
  const client = new Client({ endpoints: [node.endpoint], timeoutMs: 60_000 });
  const check = () => client.check({ identifier: "a", type: "api" });
  for (const _ of [1, 2]) await check();
  const passed = [];
  for (nowMs of [0, 10_000, 20_000]) passed.push(await passing(9, check));
  assert.deepEqual(passed, [0, 5, 2]);
});

/** Returns a client that has cached these policies, and for which the cluster has then stopped deciding. */
async function cachingClient(t, policies, options) {
  errorLines(t);
  const node = await fakeNode(t, (_, response) => {
    if (node.requests.length > 1) problem(response, 507, "objects_full");
    else json(response, 200, { results: [{ status: 200, ...ALLOWED }], policies });
  });
  const client = new Client({ endpoints: [node.endpoint], timeoutMs: 60_000, ...options });
  await client.check({ identifier: "first", type: policies[0].type });
  return client;
}

const monthly = (name, requests) => ({ name, requests, period: "month", metered: true });

test("a denial by the fallback says to retry within a second, unless waiting cannot help", async (t) => {
  const nowMs = Date.now();
  t.mock.method(Date, "now", () => nowMs);
  const block = (identifier, expiresTime) => {
    return { type: "sold", identifier, limits: [{ requests: 0, windowMs: 1_000 }], expiresTime };
  };
  const policies = [
    { type: "sold", limits: [monthly("tokens", 10), { name: "calls", requests: 5, period: "month" }] },
    { type: "prepaid", limits: [monthly("tokens", 0)] },
    block("banned"),
    block("paused", nowMs + 3_600_000),
  ];
  const cases = [
    [{ type: "sold", cost: { tokens: 11 } }, 1_000],
    [{ type: "prepaid" }, 1_000],
    [{ type: "sold", identifier: "paused", cost: 2 }, 1_000],
    // The policy may allow more than the `fallbackLimit`.
    [{ type: "unknown", cost: 3 }, 1_000],
    [{ type: "sold", identifier: "banned" }],
    [{ type: "sold", cost: { calls: 6 } }],
    [{ type: "sold", cost: { images: 1 } }],
    [{ type: "sold", cost: -1 }],
    [{ limits: { requests: 0, period: "month" } }],
  ];
  for (const fallback of ["local", "deny"]) {
    const client = await cachingClient(t, policies, { fallback, fallbackLimit: LIMIT });
    for (const [fields, waitMs] of cases) {
      const check = { identifier: "a", ...fields };
      for (const result of [await client.reserve(check), await client.checkAll({ checks: [check] })]) {
        const what = `${fallback}: ${JSON.stringify([fields, result])}`;
        assert.deepEqual([result.allowed, result.retryAfter, result.retryAfterMs], [false, waitMs && 1, waitMs], what);
        for (const part of [result, ...(result.results ?? [])].flatMap((one) => [one, ...(one.limits ?? [])])) {
          assert.ok(part.resetTime <= nowMs + 1_000 && (part.retryAfterMs ?? 0) <= 1_000, what);
        }
      }
    }
  }
  const client = await cachingClient(t, policies);
  const turn = { identifier: "a", limits: { requests: 4, windowMs: 1_000, algorithm: "token-bucket", burst: 1 } };
  await client.check(turn);
  assert.equal((await client.check(turn)).retryAfterMs, 250);
});

test("the fallback rejects one number for metered limits that were reserved with different costs", async (t) => {
  const client = await cachingClient(t, [{ type: "sold", limits: [monthly("tokens", 100), monthly("images", 100)] }]);
  const { reservation } = await client.reserve({ identifier: "a", type: "sold", cost: { tokens: 100, images: 1 } });
  await assert.rejects(reservation.commit(80), { status: 400, code: "invalid_field" });
  await reservation.commit(0);
  assert.equal((await client.check({ identifier: "a", type: "sold", cost: 0 })).remaining, 100);
});
