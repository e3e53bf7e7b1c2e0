/** Tests atomic checks, reservations and billing. */

import assert from "node:assert/strict";
import test from "node:test";

import { checkRateLimit, Client, durableObjects, rateLimitHeaders } from "tallykeep-client";

import { ALLOWED, COUNTED, deadEndpoint, startFakeNode, json } from "./support/fake.js";
import { installCluster } from "./support/installed.js";

const cluster = await installCluster(test);

const LIMIT = { requests: 2, windowMs: 60_000 };
const ID = "01a1e4f2-6c11-7000-8000-5d2f8a3b9c04";
const HELD = { reservation: ID, state: "open", expiresTime: 1634567890000, expiresInMs: 7_000 };

test("a node extends a reservation, and rejects an unknown id", async () => {
  const client = new Client({ url: cluster.url });
  const { reservation } = await client.reserve({ identifier: "a", type: "chat", limits: LIMIT });
  await reservation.extend(120_000);
  await assert.rejects(client.reservation(ID).commit(), { status: 404, code: "unknown_reservation" });
  await assert.rejects(client.reservation(ID).run(assert.fail), { reason: "unknown" });
});

test("an exceeded soft limit allows the request and reports wouldDeny", async () => {
  const client = new Client({ url: cluster.url });
  const trial = { requests: 1, windowMs: 1_000_000, soft: true };
  const check = async (limits) => {
    const result = await client.check({ identifier: "a", type: "new", limits });
    const headers = rateLimitHeaders(result, limits, { standardHeaders: "draft-12", type: "new" });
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

test("checkAll posts to /check/batch, reserve to /reserve/batch, and commit to /settle/batch", async (t) => {
  const results = [{ status: 200, ...ALLOWED }];
  const node = await startFakeNode(t, ({ url }, response) => {
    const held = { ...HELD, results: [{ status: 200, ...ALLOWED, ...HELD }] };
    json(response, 200, url.startsWith("/check") ? { results: [{ status: 200, ...ALLOWED, results }] } : held);
  });
  const client = new Client({ endpoints: [node.endpoint] });
  assert.deepEqual(await client.checkAll({ checks: [{ identifier: "a\n", type: "login", cost: 2 }] }), {
    ...COUNTED,
    results,
  });
  const check = { identifier: "a", type: "login", limits: LIMIT };
  const { reservation, ...decision } = await client.reserve({ ...check, ttlMs: 5_000, onExpiry: "charge" });
  assert.deepEqual([decision, reservation.id], [COUNTED, ID]);
  await client.reserveAll({ checks: [check] });
  await reservation.commit();
  await reservation.commit(3);
  await reservation.release();
  await reservation.extend(7_000);
  const sent = { identifier: "a", type: "login", config: LIMIT };
  assert.deepEqual(
    node.requests.map(({ path, body }) => [/^(.*)\?binding=RATE_LIMITER$/.exec(path)[1], JSON.parse(body)]),
    [
      ["/check/batch", { checks: [{ checks: [{ identifier: "a\\u000a", type: "login", cost: 2 }], atomic: true }] }],
      ["/reserve/batch", { reservations: [{ ...sent, ttlMs: 5_000, onExpiry: "charge" }] }],
      ["/reserve/batch", { reservations: [{ checks: [sent], ttlMs: 60_000 }] }],
      ["/settle/batch", { settlements: [{ reservation: ID, action: "commit" }] }],
      ["/settle/batch", { settlements: [{ reservation: ID, action: "commit", cost: 3 }] }],
      ["/settle/batch", { settlements: [{ reservation: ID, action: "release" }] }],
      [`/reservations/${ID}/extend`, { ttlMs: 7_000 }],
    ],
  );
});

test("a commit and a release are retried even if all nodes refuse the connection", async () => {
  const dead = await deadEndpoint();
  for (const settle of ["commit", "release"]) {
    let attempts = 0;
    const settled = { results: [{ status: 200, ...HELD }] };
    const send = async (url, init) => (attempts++ < 3 ? fetch(url, init) : Response.json(settled));
    const client = new Client({ endpoints: [dead], timeoutMs: 60_000, fetch: send });
    await client.reservation(ID)[settle]();
    // Unlike commit and release, extend fails as soon as all nodes have refused the connection.
    attempts = 0;
    await assert.rejects(client.reservation(ID).extend(1_000), { name: "TallykeepError", message: /ECONNREFUSED/ });
  }
});

test("client methods throw a TypeError for invalid arguments", async () => {
  const endpoints = ["http://127.0.0.1:1"];
  const client = new Client({ endpoints });
  const check = { identifier: "a", type: "login", limits: LIMIT };
  for (const [call, message] of [
    [() => client.checkAll({ checks: [] }), /1 to 16 checks/],
    [() => client.checkAll({ checks: check }), /1 to 16 checks/],
    [() => client.reserveAll({ checks: Array(17).fill(check) }), /1 to 16 checks/],
    [() => client.reserve({ ...check, type: "" }), /type/],
    [() => client.reserve({ ...check, ttlMs: 0 }), /ttlMs/],
    [() => client.reserve({ ...check, ttl: 1 }), /unknown option ttl/],
    [() => client.reserve({ ...check, onExpiry: "keep" }), /onExpiry must be one of release, charge/],
    [async () => client.reservation(ID).commit(-1), /cost/],
    [async () => client.reservation(ID).extend(86_400_001), /ttlMs/],
    [async () => client.reservation(ID).record(), /cost/],
    [async () => client.reservation(undefined), /id must be/],
    [() => client.check({ identifier: "a" }), /needs a type, or limits/],
    [() => client.check({ identifier: "a", type: "login", config: LIMIT }), /unknown option config/],
    [() => client.checkAll({ checks: [{ ...check, waitMs: 1 }] }), /unknown option waitMs/],
    [() => client.check("a"), /must be an object/],
    [() => client.check({ ...check, waitMs: -1 }), /waitMs must be/],
    [() => client.reserve({ ...check, waitMs: 1, idempotencyKey: "a" }), /cannot be combined/],
    [() => client.check({ ...check, idempotencyKey: "é" }), /idempotencyKey must be/],
    [() => client.checkAll({ checks: [check], idempotencyKey: "" }), /idempotencyKey must be/],
    [() => client.charge({ ...check, time: 1 }), /must not have limits/],
    ...["grant", "revokeGrant", "listGrants", "getTerms", "changeTerms", "refund", "queryUsage"].flatMap((name) =>
      ["", null, undefined].map((identifier) => [() => client[name]({ identifier, type: "a" }), /must not be empty/]),
    ),
  ]) {
    await assert.rejects(call(), { name: "TypeError", message });
  }
});

/** Returns the total billed usage for each limit. Reads one billing period per page, to exercise pagination. */
async function readTotals(client, identifier, type) {
  const totals = {};
  let cursor;
  do {
    const page = await client.queryUsage({ type, identifier, limit: 1, cursor });
    for (const { limit, total } of page.periods) totals[limit] = (totals[limit] ?? 0) + total;
    cursor = page.cursor;
  } while (cursor !== undefined);
  return totals;
}

test("the client can grant, spend, list and revoke prepaid credits", async () => {
  await cluster.run("policy", "put", "prepaid", "tokens=0/year,metered", "burst=1/1h");
  const url = await cluster.createToken(["check", "billing"], "--connection-string");
  const client = new Client({ url, timeoutMs: 60_000 });
  const customer = { identifier: "a +&\n", type: "prepaid" };
  const use = (tokens) => client.check({ ...customer, cost: { tokens } });
  const grant = { id: "payment", limit: "tokens", amount: 100 };
  assert.deepEqual(await client.grant({ ...customer, ...grant }), await client.grant({ ...customer, ...grant }));
  await assert.rejects(client.grant({ ...customer, ...grant, amount: 1 }), { code: "grant_exists" });
  assert.equal((await use(30)).balance, 70);
  await assert.rejects(client.reset({ ...customer, limit: "tokens" }), { status: 400 });
  assert.equal((await use(30)).allowed, false);
  assert.equal(await client.reset({ ...customer, limit: "burst" }), true);
  assert.equal(await client.reset(customer), false);
  await client.charge({ ...customer, cost: { tokens: 5 }, time: Date.now() });
  assert.equal((await use(30)).balance, 35);
  assert.equal((await client.listGrants(customer)).grants[0].balance, 35);
  const { amount, removed, balance } = await client.revokeGrant({ ...customer, id: "payment", amount: 90 });
  assert.deepEqual([amount, removed, balance], [90, 10, 25]);
  assert.equal((await client.revokeGrant({ ...customer, id: "payment" })).state, "revoked");
  const { metered } = await client.refund({ ...customer, amount: { tokens: 4 }, time: Date.now() });
  assert.deepEqual(metered, {
    tokens: { allowance: 0, credits: 4, overage: 0, expired: 0, revoked: 4, unrefunded: 0 },
  });
  assert.deepEqual(await client.listGrants(customer), { grants: [] });
  assert.deepEqual(await readTotals(client, customer.identifier, customer.type), { tokens: 61 });
  const anchorTime = (Math.floor(Date.now() / 1000) + 3_600) * 1000;
  assert.equal(
    (await client.check({ identifier: "a", limits: { requests: 1, period: "year", anchorTime } })).resetTime,
    anchorTime,
  );
});

test("a call with its own limits fails under a metered policy, except for the guide's check", async () => {
  await cluster.run("policy", "put", "paid", "tokens=0/year,metered");
  const client = new Client({ url: cluster.url, timeoutMs: 60_000, fallback: "allow" });
  const check = { identifier: "a", type: "paid", limits: LIMIT };
  await assert.rejects(client.check(check), { name: "TallykeepError", status: 400, code: "metered_policy" });
  const { allowed, counted } = await checkRateLimit(durableObjects({ client }), "a", "paid", LIMIT);
  assert.deepEqual([allowed, counted], [true, undefined]);
});

test("listGrants without an identifier pages through the credits of all customers", async () => {
  await cluster.run("policy", "put", "listed", "tokens=0/year,metered");
  const client = new Client({ url: await cluster.createToken(["billing"], "--connection-string"), timeoutMs: 60_000 });
  for (const identifier of ["a", "b"]) {
    await client.grant({ identifier, type: "listed", id: "payment", limit: "tokens", amount: 5 });
  }
  const pages = [];
  let cursor;
  do {
    const page = await client.listGrants({ type: "listed", limit: 1, cursor });
    if (page.grants.length > 0) pages.push(page.grants.map(({ identifier }) => identifier));
    cursor = page.cursor;
  } while (cursor !== undefined);
  assert.deepEqual(pages.sort(), [["a"], ["b"]]);
});

test("a billing token can change a customer's plan and read the usage log", async () => {
  await cluster.run("policy", "put", "sold", "tokens=10/year,metered");
  await cluster.run("plans", "put", "sold", "pro", "tokens=50");
  const url = await cluster.createToken(["billing"], "--connection-string");
  const client = new Client({ url, timeoutMs: 60_000, logBinding: "tallykeep.usage" });
  const customer = { identifier: "a +&", type: "sold" };
  const terms = await client.changeTerms({ ...customer, plan: "pro", pendingPlan: {} });
  assert.deepEqual([terms.plan, terms.pendingPlan.atPeriodEnd, terms.limits[0].requests], ["pro", true, 50]);
  assert.deepEqual(await client.getTerms(customer), terms);
  assert.equal((await client.changeTerms({ ...customer, remove: ["pendingPlan"] })).pendingPlan, null);
  const { entries } = await client.query({ type: "sold", action: "terms", order: "asc" });
  assert.deepEqual(
    entries.map(({ action, details }) => [action, details.before.plan]),
    [
      ["terms", null],
      ["terms", "pro"],
    ],
  );
});

test("a billing token can receive new usage log entries as they are written", async () => {
  await cluster.run("policy", "put", "followed", "tokens=10/year,metered");
  const url = await cluster.createToken(["billing"], "--connection-string");
  const client = new Client({ url, timeoutMs: 60_000, logBinding: "tallykeep.usage" });
  let cursor;
  for (const name of ["first", "second"]) {
    const [page] = await Promise.all([
      client.readFeed({ type: "followed", action: "grant", cursor, waitMs: 30_000 }),
      client.grant({ identifier: name, type: "followed", id: "payment", limit: "tokens", amount: 1 }),
    ]);
    const events = page.entries.map(({ entry }) => [entry.action, entry.userId]);
    assert.deepEqual(events, [["grant", name]]);
    cursor = page.cursor;
  }
});

test("a long poll waits on a single node for longer than the request timeout", async (t) => {
  const silent = [await startFakeNode(t, () => {}), await startFakeNode(t, () => {})];
  const client = new Client({ endpoints: silent.map(({ endpoint }) => endpoint), timeoutMs: 100 });
  const startMs = performance.now();
  await assert.rejects(client.readFeed({ waitMs: 2_200 }), { retryable: true });
  assert.ok(performance.now() - startMs >= 2_200);
  assert.deepEqual([silent[0].requests.length, silent[1].requests.length], [1, 0]);
});
