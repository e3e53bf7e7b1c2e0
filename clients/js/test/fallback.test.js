/** Checks for which no decision arrives. vectors.test.js has the arithmetic of the count in the process. */

import assert from "node:assert/strict";
import test from "node:test";
import v8 from "node:v8";
import vm from "node:vm";

import {
  chargeRateLimit,
  checkRateLimit,
  checkRateLimits,
  durableObjects,
  rateLimitBinding,
  Reservation,
  reserveRateLimit,
  resetRateLimit,
} from "tallykeep-client";

import { stopClock } from "./support/clock.js";
import { errorLines } from "./support/console.js";
import { ALLOWED, checkingNode, deadEndpoint, fakeNode, json, problem } from "./support/fake.js";
import { installCluster } from "./support/installed.js";
import { waitFor } from "./support/wait.js";

const CONFIG = { requests: 2, windowMs: 600_000 };
const times = (length, call) => Array.from({ length }, (_, index) => call(index));

/** How many of `count` calls at once are allowed. */
async function passing(count, call) {
  return (await Promise.all(times(count, call))).filter(({ allowed }) => allowed).length;
}

async function deadEnv(t, options) {
  errorLines(t);
  return durableObjects({ endpoints: [await deadEndpoint()], ...options });
}

test("each anchor day of a week has its own count in the process", async (t) => {
  const env = await deadEnv(t);
  const check = (anchorDay) => checkRateLimit(env, "a", "login", { requests: 1, period: "week", anchorDay });
  assert.equal((await check()).allowed, true);
  assert.equal((await check(7)).allowed, true);
  assert.equal(Math.round((await check(1)).retryAfter / 86_400), 7);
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
    const check = (type) => ({ identifier: "a", type, config: CONFIG });
    const calls = [
      (env) => checkRateLimit(env, "a", "one", CONFIG),
      (env) => checkRateLimits(env, [check("together")]),
      (env) => reserveRateLimit(env, check("reserved")),
    ];
    const all = [
      [undefined, 2],
      ["allow", 5],
      ["deny", 0],
    ].flatMap(([fallback, wanted]) =>
      calls.map(async (call) => {
        const env = durableObjects({ endpoints: [endpoint], fallback, timeoutMs: 200 });
        const results = await Promise.all(times(5, () => call(env)));
        assert.equal(results.filter(({ allowed }) => allowed).length, wanted);
        assert.ok(
          results.every(({ allowed, retryAfter, counted }) => counted === false && (allowed || retryAfter >= 1)),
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
  const env = durableObjects({ endpoints: [node.endpoint], timeoutMs: 60_000 });
  assert.equal(await passing(5, () => checkRateLimit(env, "new", "api", CONFIG)), 2);
  assert.deepEqual(await checkRateLimit(env, "old", "api", CONFIG), ALLOWED);
});

test("calls beyond 100 waiting batches are counted in the process", async (t) => {
  errorLines(t);
  const node = await checkingNode(t, () => ({ ...ALLOWED, allowed: false }));
  const env = durableObjects({ endpoints: [node.endpoint], timeoutMs: 120_000 });
  const results = await Promise.all(times(100_005, () => checkRateLimit(env, "a", "api", CONFIG)));
  assert.deepEqual(
    results.filter(({ counted }) => counted === false).map(({ allowed }) => allowed),
    [true, true, false, false, false],
  );
});

test("checks that a stall of the program has made late are counted in the process, and begin no outage", async (t) => {
  errorLines(t);
  const node = await checkingNode(t, () => ALLOWED);
  const env = durableObjects({ endpoints: [node.endpoint], timeoutMs: 60_000 });
  const passed = passing(5, () => checkRateLimit(env, "a", "api", CONFIG));
  stopClock(t)(60_001);
  assert.equal(await passed, 2);
  assert.deepEqual(await checkRateLimit(env, "a", "api", CONFIG), ALLOWED);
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
  const env = durableObjects({ endpoints: [node.endpoint], timeoutMs: 60_000 });
  const check = () => checkRateLimit(env, "a", "login", CONFIG);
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
  const [env, strict] = [{ fallbackLimit: { requests: 3, window: 600_000 } }, {}].map((options) => {
    return durableObjects({ url: cluster.url, timeoutMs: 60_000, ...options });
  });
  const changeAndCheck = async (identifier, change) => {
    await send("POST", "/terms", { type: "api", identifier, ...change });
    await checkRateLimit(env, identifier, "api");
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
  await reserveRateLimit(env, { identifier: "trial", type: "api" });
  await cluster.signal(1, "SIGKILL");

  const passed = (identifier, type, of = env) => passing(10, () => checkRateLimit(of, identifier, type));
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
  const env = await deadEnv(t);
  const soft = { identifier: "a", type: "trial", config: { requests: 1, windowMs: 1_000, soft: true }, cost: 2 };
  const mixed = { identifier: "a", type: "api", config: [soft.config, { ...CONFIG, requests: 5 }], cost: 2 };
  const results = [];
  for (const _ of [1, 2, 3]) results.push(await checkRateLimits(env, [soft, mixed]));
  assert.deepEqual(
    results.map(({ allowed, remaining }) => `${allowed} ${remaining}`),
    ["true 3", "true 1", "false 1"],
  );
});

test("checks together are counted in all, or in none, also if they have the same identifier", async (t) => {
  const env = await deadEnv(t);
  const user = { identifier: "user", type: "api", config: CONFIG };
  const company = { identifier: "company", type: "api", config: { ...CONFIG, requests: 3 } };
  const left = async (checks) =>
    (await checkRateLimits(env, checks)).results.map(({ allowed, remaining }) => [allowed, remaining]);
  assert.deepEqual(await left([user, company]), [
    [true, 1],
    [true, 2],
  ]);
  assert.deepEqual(await left([company, user, user]), [
    [true, 2],
    [true, 1],
    [false, 1],
  ]);
  assert.equal((await checkRateLimit(env, "company", "api", company.config)).remaining, 1);
});

test("settling a reservation corrects the count in the process, once", async (t) => {
  const env = await deadEnv(t);
  for (const algorithm of ["fixed-window", "token-bucket"]) {
    const tokens = { requests: 100, windowMs: 30_000_000_000, algorithm, name: "tokens" };
    const config = [{ requests: 1, algorithm: "concurrency" }, tokens];
    const reserve = () =>
      reserveRateLimit(env, { identifier: "a", type: algorithm, config, cost: 30 }, { ttlMs: 600_000 });
    const left = async () => (await checkRateLimit(env, "a", algorithm, tokens, 0)).remaining;
    const { reservation } = await reserve();
    assert.deepEqual([(await reserve()).reservation, await left()], [undefined, 70]);
    await reservation.extend(1_000);
    for (const _ of [1, 2]) await reservation.commit({ tokens: 10 });
    await new Reservation(env, reservation.id).release();
    assert.equal(await left(), 90);
    await (await reserve()).reservation.release();
    assert.equal(await left(), 90);
    await (await reserve()).reservation.commit(80);
    assert.equal(await left(), 10);
  }
});

test("a release in a later window gives nothing back there", async (t) => {
  const env = await deadEnv(t);
  const { reservation } = await reserveRateLimit(env, { identifier: "a", type: "api", config: CONFIG });
  const laterMs = Date.now() + CONFIG.windowMs;
  t.mock.method(Date, "now", () => laterMs);
  assert.equal(await passing(3, () => checkRateLimit(env, "a", "api", CONFIG)), 2);
  await reservation.release();
  assert.equal(await passing(3, () => checkRateLimit(env, "a", "api", CONFIG)), 0);
});

test("a reset deletes the count in the process, and still fails", async (t) => {
  const env = await deadEnv(t);
  for (const _ of [1, 2]) {
    assert.equal(await passing(3, () => checkRateLimit(env, "a", "api", CONFIG)), 2);
    await assert.rejects(resetRateLimit(env, "a", "api"), { name: "TallykeepError" });
  }
});

test("Cloudflare's rate limiting binding has the fallback too", async (t) => {
  const { RATE_LIMITER } = await deadEnv(t);
  const limiter = rateLimitBinding(RATE_LIMITER, { namespaceId: "1001", simple: { limit: 1, period: 600 } });
  assert.deepEqual(
    [await limiter.limit({ key: "a" }), await limiter.limit({ key: "a" })],
    [{ success: true }, { success: false }],
  );
});

test("a flood of identifiers takes bounded memory, evicts no count, and gets nobody more than the limit", async (t) => {
  v8.setFlagsFromString("--expose-gc");
  const collect = vm.runInNewContext("gc");
  const env = await deadEnv(t);
  let nowMs = Date.now();
  // A mock would record each call.
  const { now } = Date;
  Date.now = () => nowMs;
  t.after(() => (Date.now = now));
  const passed = (identifier) => passing(3, () => checkRateLimit(env, identifier, "api", CONFIG));
  const flood = async (name, count, config) => {
    for (let index = 0; index < count; index++) await checkRateLimit(env, `${name}${index}`, "flood", config);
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
  assert.equal(await passing(50_000, (index) => checkRateLimit(env, `c${index}`, "flood", short)), 50_000);
});

test("a cost with a name that no limit has is denied", async (t) => {
  errorLines(t);
  const unknown = { status: 400, code: "unknown_limit" };
  const tokens = { ...CONFIG, name: "tokens" };
  const policies = [
    { type: "llm", limits: [tokens] },
    { type: "trial", limits: [{ ...tokens, requests: 1, soft: true }] },
  ];
  let isDown = false;
  const node = await fakeNode(t, ({ url }, response) => {
    if (isDown) problem(response, 507, "objects_full");
    else if (url.startsWith("/check/batch")) json(response, 200, { results: [unknown], policies });
    else problem(response, 400, unknown.code);
  });
  const env = durableObjects({ endpoints: [node.endpoint], timeoutMs: 60_000 });
  for (const config of [undefined, CONFIG, tokens]) {
    await assert.rejects(chargeRateLimit(env, "a", "llm", config, { x: 1 }), { code: unknown.code });
  }
  for (isDown of [false, true]) {
    for (const [config, cost] of [undefined, tokens].flatMap((config) => [
      [config, { x: 1 }],
      [config, {}],
    ])) {
      const checked = await checkRateLimit(env, "a", "llm", config, cost);
      const reserved = await reserveRateLimit(env, { identifier: "a", type: "llm", config, cost });
      for (const { allowed, counted } of [checked, reserved]) assert.deepEqual([allowed, counted], [false, false]);
    }
  }
  assert.ok(node.requests.every(({ body }) => body.includes('"cost":{"x":1}')));
  for (const type of ["llm", "trial"]) {
    assert.ok((await checkRateLimit(env, "a", type, undefined, { tokens: 2 })).allowed);
    assert.ok(!(await checkRateLimit(env, "a", type, undefined, { x: 1 })).allowed);
  }
});

test("a bucket does not get back what has refilled", async (t) => {
  const env = await deadEnv(t);
  let nowMs = Date.now();
  t.mock.method(Date, "now", () => nowMs);
  const config = { requests: 10, windowMs: 10_000, algorithm: "token-bucket" };
  const { reservation } = await reserveRateLimit(env, { identifier: "a", type: "api", config, cost: 10 });
  nowMs += 9_000;
  assert.equal(await passing(11, () => checkRateLimit(env, "a", "api", config)), 9);
  await reservation.release();
  assert.equal(await passing(11, () => checkRateLimit(env, "a", "api", config)), 1);
});

test("a reservation that has ended before its retry is no decision, and no outage", async (t) => {
  errorLines(t);
  const node = await fakeNode(t, ({ url, socket }, response) => {
    if (!url.startsWith("/reserve")) json(response, 200, { results: [{ status: 200, ...ALLOWED }] });
    else if (node.requests.length === 1) socket.destroy();
    else problem(response, 409, "reservation_expired");
  });
  const env = durableObjects({ endpoints: [node.endpoint], timeoutMs: 60_000 });
  const { counted, reservation } = await reserveRateLimit(env, { identifier: "a", type: "api", config: CONFIG });
  assert.deepEqual([counted, reservation.id], [false, "local"]);
  assert.deepEqual(await checkRateLimit(env, "a", "api", CONFIG), ALLOWED);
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
  const env = durableObjects({ endpoints: [node.endpoint], timeoutMs: 60_000 });
  const check = () => checkRateLimit(env, "a", "api");
  for (const _ of [1, 2]) await check();
  const passed = [];
  for (nowMs of [0, 10_000, 20_000]) passed.push(await passing(9, check));
  assert.deepEqual(passed, [0, 5, 2]);
});
