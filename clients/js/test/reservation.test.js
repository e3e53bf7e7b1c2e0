/** Checks together, reservations, and their bills. */

import assert from "node:assert/strict";
import test from "node:test";

import {
  changeTerms,
  chargeRateLimit,
  checkRateLimit,
  checkRateLimits,
  durableObjects,
  flushUsage,
  getTerms,
  grantCredits,
  listGrants,
  queryAudit,
  queryUsage,
  rateLimitHeaders,
  readFeed,
  refundRateLimit,
  Reservation,
  reserveRateLimit,
  resetRateLimit,
  revokeGrant,
} from "tallykeep-client";

import { ALLOWED, deadEndpoint, fakeNode, json } from "./support/fake.js";
import { installCluster } from "./support/installed.js";
import { errorLines } from "./support/console.js";
import { waitFor } from "./support/wait.js";

const cluster = await installCluster(test);

const CONFIG = { requests: 2, windowMs: 60_000 };
const ID = "01a1e4f2-6c11-7000-8000-5d2f8a3b9c04";
const HELD = { reservation: ID, state: "open", expiresTime: 1634567890000 };

test("several checks are counted together, or none", async (t) => {
  const env = durableObjects({ url: cluster.url });
  const user = { identifier: "user", type: "api", config: CONFIG };
  const company = { identifier: "company", type: "api", config: { requests: 3, windowMs: 60_000 } };
  const both = await checkRateLimits(env, [user, company]);
  assert.deepEqual([both.allowed, both.remaining], [true, 1]);
  assert.deepEqual(
    both.results.map(({ remaining }) => remaining),
    [1, 2],
  );
  const refused = await checkRateLimits(env, [company, { ...user, cost: 2 }]);
  assert.deepEqual([refused.allowed, refused.remaining, refused.retryAfter > 0], [false, 1, true]);
  assert.deepEqual(
    refused.results.map(({ allowed, remaining }) => [allowed, remaining]),
    [
      [true, 2],
      [false, 1],
    ],
  );
  // They are the limiters of checkRateLimit.
  assert.equal((await checkRateLimit(env, "company", "api", company.config)).remaining, 1);
  for (const cost of [3, -1]) assert.equal((await checkRateLimits(env, [company, { ...user, cost }])).allowed, false);
  const invalid = checkRateLimits(env, [user, { identifier: "user", type: "none" }]);
  await assert.rejects(invalid, { name: "TallykeepError", status: 400, code: "no_policy" });
});

test("a reservation counts an estimate, and then the real cost", async (t) => {
  const env = durableObjects({ url: cluster.url });
  const config = [
    { requests: 10, period: "day", timeZone: "Europe/Berlin" },
    { requests: 100, windowMs: 60_000, name: "tokens" },
  ];
  const check = { identifier: "a", type: "chat", config, cost: { tokens: 60 } };
  const left = async () => (await checkRateLimit(env, "a", "chat", config, 0)).limits.map(({ remaining }) => remaining);

  const { allowed, reservation } = await reserveRateLimit(env, check);
  assert.deepEqual([allowed, await left()], [true, [9, 40]]);
  const refused = await reserveRateLimit(env, check);
  assert.deepEqual([refused.allowed, refused.reservation], [false, undefined]);
  await reservation.extend(120_000);
  await reservation.commit({ tokens: 25 });
  // Another process repeats it.
  const same = new Reservation(env, reservation.id);
  await same.commit({ tokens: 25 });
  assert.deepEqual(await left(), [9, 75]);
  await assert.rejects(same.commit({ tokens: 26 }), {
    name: "TallykeepError",
    status: 409,
    code: "reservation_settled",
  });
  await assert.rejects(same.release(), { code: "reservation_settled" });

  const second = await reserveRateLimit(env, [check, { ...check, identifier: "b" }]);
  assert.deepEqual(
    second.results.map(({ allowed }) => allowed),
    [true, true],
  );
  await second.reservation.release();
  assert.deepEqual(await left(), [9, 75]);
  await assert.rejects(new Reservation(env, ID).commit(), { status: 404, code: "unknown_reservation" });
});

test("requests at the same time are limited until their reservations end", async (t) => {
  const env = durableObjects({ url: cluster.url });
  const config = { requests: 1, algorithm: "concurrency" };
  const check = { identifier: "a", type: "render", config };
  const { reservation } = await reserveRateLimit(env, check);
  assert.equal((await reserveRateLimit(env, check)).allowed, false);
  await reservation.commit();
  assert.equal((await reserveRateLimit(env, check, { ttlMs: 1 })).allowed, true);
  await assert.rejects(checkRateLimit(env, "a", "render", config), { status: 400, code: "reservation_required" });
});

test("a soft limit allows every request, sets no headers, and reports wouldDeny", async () => {
  const env = durableObjects({ url: cluster.url });
  const trial = { requests: 1, windowMs: 1_000_000, soft: true };
  const check = async (config) => {
    const result = await checkRateLimit(env, "a", "new", config);
    const headers = rateLimitHeaders(result, config, { standardHeaders: "draft-12", type: "new" });
    return { ...result, headers };
  };
  const alone = await check(trial);
  assert.deepEqual([alone.allowed, alone.wouldDeny, alone.headers], [true, undefined, {}]);
  const { allowed, wouldDeny, limits, headers } = await check([trial, { requests: 9, windowMs: 60_000 }]);
  assert.deepEqual([allowed, wouldDeny, limits[0].soft, limits[0].wouldDeny], [true, true, true, true]);
  assert.deepEqual(
    [headers["X-RateLimit-Limit"], headers["X-RateLimit-Remaining"], headers["RateLimit-Policy"]],
    ["9", "8", '"new";q=9;w=60'],
  );
  assert.match(headers.RateLimit, /^"new";a=8;w=\d+$/);
});

test("checks and reservations go to the cluster's own paths", async (t) => {
  const results = [{ status: 200, ...ALLOWED }];
  const node = await fakeNode(t, (request, response) => {
    json(
      response,
      200,
      { check: { ...ALLOWED, results }, reserve: { ...ALLOWED, ...HELD } }[request.url.split(/[/?]/)[1]] ?? HELD,
    );
  });
  const env = durableObjects({ endpoints: [node.endpoint] });
  assert.deepEqual(await checkRateLimits(env, [{ identifier: "a\n", type: "login", cost: 2 }]), {
    ...ALLOWED,
    results,
  });
  const check = { identifier: "a", type: "login", config: CONFIG };
  const { reservation, ...decision } = await reserveRateLimit(env, check, { ttlMs: 5_000, onExpiry: "charge" });
  assert.deepEqual([decision, reservation.id], [ALLOWED, ID]);
  await reserveRateLimit(env, [check]);
  await reservation.commit();
  await reservation.commit(3);
  await reservation.release();
  await reservation.extend(7_000);
  assert.deepEqual(
    node.requests.map(({ path, body }) => [/^(.*)\?binding=RATE_LIMITER$/.exec(path)[1], JSON.parse(body)]),
    [
      ["/check/batch", { checks: [{ identifier: "a\\u000a", type: "login", cost: 2 }], atomic: true }],
      ["/reserve", { ...check, ttlMs: 5_000, onExpiry: "charge" }],
      ["/reserve", { checks: [check] }],
      [`/reservations/${ID}/commit`, {}],
      [`/reservations/${ID}/commit`, { cost: 3 }],
      [`/reservations/${ID}/release`, {}],
      [`/reservations/${ID}/extend`, { ttlMs: 7_000 }],
    ],
  );
});

test("a commit and a release are tried even if all nodes refuse the connection", async () => {
  const dead = await deadEndpoint();
  for (const settle of ["commit", "release"]) {
    let attempts = 0;
    const send = (url, init) => (attempts++ < 3 ? fetch(url, init) : Promise.resolve(Response.json(HELD)));
    const env = durableObjects({ endpoints: [dead], timeoutMs: 60_000, fetch: send });
    await new Reservation(env, ID)[settle]();
    // Other calls give up.
    attempts = 0;
    await assert.rejects(new Reservation(env, ID).extend(1_000), { name: "TallykeepError", message: /ECONNREFUSED/ });
  }
});

test("arguments out of bounds are the program's fault and thrown", async () => {
  const endpoints = ["http://127.0.0.1:1"];
  const env = durableObjects({ endpoints });
  const check = { identifier: "a", type: "login", config: CONFIG };
  const foreign = { idFromName: () => "a", get: () => ({ fetch }) };
  for (const [call, message] of [
    [() => checkRateLimits(env, []), /1 to 16 checks/],
    [() => checkRateLimits(env, check), /1 to 16 checks/],
    [() => reserveRateLimit(env, Array(17).fill(check)), /1 to 16 checks/],
    [() => reserveRateLimit(env, { ...check, type: "" }), /type/],
    [() => reserveRateLimit(env, check, { ttlMs: 0 }), /ttlMs/],
    [() => reserveRateLimit(env, check, { ttl: 1 }), /unknown option ttl/],
    [() => reserveRateLimit(env, check, { onExpiry: "keep" }), /onExpiry must be one of release, charge/],
    [async () => new Reservation(env, ID).commit(-1), /cost/],
    [async () => new Reservation(env, ID).extend(86_400_001), /ttlMs/],
    [async () => new Reservation({}, ID), /env has no RATE_LIMITER/],
    [() => reserveRateLimit({ RATE_LIMITER: foreign }, check), /of durableObjects/],
  ]) {
    await assert.rejects(call(), { name: "TypeError", message });
  }
});

/** Returns the billed total of each limit. It reads pages of one period, so that it needs the cursor. */
async function readTotals(env, identifier, type) {
  const totals = {};
  let cursor;
  do {
    const page = await queryUsage(env, { type, identifier, limit: 1, cursor });
    for (const { limit, total } of page.periods) totals[limit] = (totals[limit] ?? 0) + total;
    cursor = page.cursor;
  } while (cursor !== undefined);
  return totals;
}

test("credits are granted once, used, listed and revoked, and a reset keeps the bill", async () => {
  await cluster.run("policy", "put", "prepaid", "tokens=0/year,metered", "burst=1/1h");
  const url = await cluster.createToken(["check", "billing"], "--connection-string");
  const env = durableObjects({ url, timeoutMs: 60_000 });
  const customer = [env, "a +&\n", "prepaid"];
  const use = (tokens) => checkRateLimit(...customer, undefined, { tokens });
  const grant = { id: "payment", limit: "tokens", amount: 100 };
  assert.deepEqual(await grantCredits(...customer, grant), await grantCredits(...customer, grant));
  await assert.rejects(grantCredits(...customer, { ...grant, amount: 1 }), { code: "grant_exists" });
  assert.equal((await use(30)).balance, 70);
  await assert.rejects(resetRateLimit(...customer, "tokens"), { status: 400 });
  assert.equal((await use(30)).allowed, false);
  await resetRateLimit(...customer, "burst");
  await chargeRateLimit(...customer, undefined, { tokens: 5 }, Date.now());
  assert.equal((await use(30)).balance, 35);
  assert.equal((await listGrants(...customer)).grants[0].balance, 35);
  const { amount, removed, balance } = await revokeGrant(...customer, "payment", 90);
  assert.deepEqual([amount, removed, balance], [90, 10, 25]);
  assert.equal((await revokeGrant(...customer, "payment")).state, "revoked");
  const { metered } = await refundRateLimit(...customer, { tokens: 4 }, Date.now());
  assert.deepEqual(metered, { tokens: { allowance: 0, credits: 4, overage: 0 } });
  assert.deepEqual(await listGrants(...customer), { grants: [], returned: { tokens: 4 } });
  assert.deepEqual(await readTotals(...customer), { tokens: 61 });
  const anchorTime = (Math.floor(Date.now() / 1000) + 3_600) * 1000;
  assert.equal((await checkRateLimit(...customer, { requests: 1, period: "year", anchorTime })).resetTime, anchorTime);
});

test("a billing token changes terms, and reads the usage log", async () => {
  await cluster.run("policy", "put", "sold", "tokens=10/year,metered");
  await cluster.run("plans", "put", "sold", "pro", "tokens=50");
  const url = await cluster.createToken(["billing"], "--connection-string");
  const customer = [durableObjects({ url, timeoutMs: 60_000 }), "a +&", "sold"];
  const terms = await changeTerms(...customer, { plan: "pro", pendingPlan: {} });
  assert.deepEqual([terms.plan, terms.pendingPlan.atPeriodEnd, terms.limits[0].requests], ["pro", true, 50]);
  assert.deepEqual(await getTerms(...customer), terms);
  assert.equal((await changeTerms(...customer, { remove: ["pendingPlan"] })).pendingPlan, null);
  const logs = durableObjects({
    url,
    timeoutMs: 60_000,
    bindings: { "tallykeep.usage": { className: "AuditLogger" } },
  });
  const { entries } = await queryAudit({ AUDIT_LOGGER: logs["tallykeep.usage"] }, { type: "sold", order: "asc" });
  assert.deepEqual(
    entries.map(({ action, details }) => [action, details.before.plan]),
    [
      ["terms", null],
      ["terms", "pro"],
    ],
  );
});

test("a billing token follows the usage log", async () => {
  await cluster.run("policy", "put", "followed", "tokens=10/year,metered");
  const options = { url: await cluster.createToken(["billing"], "--connection-string"), timeoutMs: 60_000 };
  const logs = durableObjects({ ...options, bindings: { "tallykeep.usage": { className: "AuditLogger" } } });
  let cursor;
  for (const name of ["first", "second"]) {
    const [page] = await Promise.all([
      readFeed({ AUDIT_LOGGER: logs["tallykeep.usage"] }, { type: "followed", cursor, waitMs: 30_000 }),
      grantCredits(durableObjects(options), name, "followed", { id: "payment", limit: "tokens", amount: 1 }),
    ]);
    const events = page.entries.map(({ entry }) => [entry.action, entry.userId]);
    assert.deepEqual(events, [["grant", name]]);
    cursor = page.cursor;
  }
});

test("a long poll outlasts the timeout, and is not hedged", async (t) => {
  const silent = [await fakeNode(t, () => {}), await fakeNode(t, () => {})];
  const env = durableObjects({ endpoints: silent.map(({ endpoint }) => endpoint), timeoutMs: 100 });
  const startMs = performance.now();
  await assert.rejects(readFeed(env, { waitMs: 2_200 }), { retryable: true });
  assert.ok(performance.now() - startMs >= 2_200);
  assert.deepEqual([silent[0].requests.length, silent[1].requests.length], [1, 0]);
});

test("the statement includes what the fallback served while all nodes were down", async (t) => {
  errorLines(t);
  await cluster.run("policy", "put", "plan", "small=20/year,metered", "large=100/year,metered");
  await cluster.run("plans", "put", "plan", "payg", "small=soft");
  await cluster.run("terms", "plan", "plan", "b", "payg");
  const env = durableObjects({ url: cluster.url, timeoutMs: 60_000 });
  await checkRateLimit(env, "b", "plan", undefined, 0);
  const use = async (cost) => (await checkRateLimit(env, "a", "plan", undefined, cost)).allowed;
  const reserve = async (cost, from = env) =>
    (await reserveRateLimit(from, { identifier: "a", type: "plan", cost })).reservation;
  await use(1);
  const { id } = await reserve({ large: 30 });
  await cluster.signal(1, "SIGKILL");
  const running = new Reservation(durableObjects({ url: cluster.url, timeoutMs: 1_000 }), id);
  await assert.rejects(running.commit({ large: 1_000 }));
  // The first check may be written to a connection that is already closed.
  await use(0);
  const repeated = await reserve(4);
  await repeated.commit({ large: 2 });
  await repeated.commit({ large: 2 });
  const partial = await reserve({ large: 50 });
  await assert.rejects(partial.commit({ small: 1 }), { code: "unknown_limit" });
  await partial.commit(7);
  const parts = [
    { identifier: "b", type: "plan", cost: { small: 0, large: 1 } },
    { identifier: "c", type: "plan", cost: { large: 1 } },
  ];
  await (await reserveRateLimit(env, parts)).reservation.commit(3);
  await (await reserveRateLimit(env, parts)).reservation.commit({ small: 2 });
  assert.equal((await checkRateLimit(env, "b", "plan", undefined, { small: 500 })).allowed, true);
  await (await reserve(3)).release();
  const admitted = [];
  for (const cost of [
    { small: 8 },
    { small: 8 },
    { small: 1 },
    { small: 0 },
    { large: 5 },
    { small: 0, large: 5 },
    101,
  ]) {
    admitted.push(await use(cost));
  }
  assert.deepEqual(admitted, [true, true, false, false, true, true, false]);
  await assert.rejects(resetRateLimit(env, "a", "plan"));
  assert.equal(await use({ small: 1 }), false);
  await checkRateLimit(env, "a", "plan", CONFIG);
  await reserve({ large: 9 });
  // This client has never seen the policy.
  const fresh = durableObjects({ url: cluster.url, timeoutMs: 60_000, fallback: "allow" });
  await (await reserve(undefined, fresh)).commit({ large: 300 });
  await cluster.start(1);
  await waitFor("reports arrive without further checks", async () => (await readTotals(env, "a", "plan")).small > 2);
  await waitFor("the commit is resent", async () => (await readTotals(env, "a", "plan")).large > 1_000);
  await Promise.all([flushUsage(env), flushUsage(fresh)]);
  assert.deepEqual(await readTotals(env, "a", "plan"), { small: 1 + 4 + 16 + 1, large: 1 + 2 + 7 + 10 + 300 + 1_000 });
  assert.deepEqual(await readTotals(env, "b", "plan"), { small: 3 + 2 + 500, large: 3 + 1 });
  assert.deepEqual(await readTotals(env, "c", "plan"), { large: 3 + 1 });
});
