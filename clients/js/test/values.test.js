/** Passes every kind of value to every call that takes it. A value is honoured or rejected, and never dropped. */

import assert from "node:assert/strict";
import test from "node:test";

import {
  checkRateLimit,
  Client,
  durableObjects,
  logAudit,
  networkOf,
  rateLimitBinding,
  rateLimitHeaders,
} from "tallykeep-client";
import { rateLimit as expressLimit } from "tallykeep-client/express";
import { rateLimit as honoLimit } from "tallykeep-client/hono";

import { stopClock } from "./support/clock.js";
import { startCluster } from "./support/cluster.js";
import { captureErrors } from "./support/console.js";
import { deadEndpoint, json, startFakeNode } from "./support/fake.js";

const { endpoints } = await startCluster(test);
const client = new Client({ endpoints, timeoutMs: 60_000 });
const env = durableObjects({ client });

const DAY_MS = 86_400_000;
const LIMIT = { requests: 100, windowMs: DAY_MS };
const ENTRY = { type: "t", action: "a" };
const MINUTE = { name: "minute", requests: 60, windowMs: 60_000 };
const meter = (name) => ({ name, requests: 10_000, period: "year", metered: true });

for (const [type, limits] of Object.entries({
  api: [MINUTE, meter("tokens")],
  model: [meter("input"), meter("output")],
})) {
  const response = await fetch(`${endpoints[0]}/admin/policies/${type}`, {
    method: "PUT",
    headers: { "Content-Type": "application/json" },
    body: JSON.stringify({ limits }),
  });
  assert.ok(response.ok, await response.text());
}

/** The three ways to read the log. Each returns the entries that match a filter. */
const READERS = {
  query: async (filter) => (await client.query(filter)).entries,
  readFeed: async (filter) => (await client.readFeed(filter)).entries.map(({ entry }) => entry),
  export: async (filter) => (await new Response(await client.export(filter)).json()).entries,
};

class Key {
  bytes = [1, 2];
  toString() {
    return "key-0102";
  }
}

for (const [kind, id, text] of [
  ["a string", "acme", "acme"],
  ["an integer", 42, "42"],
  ["zero", 0, "0"],
  ["a bigint", 2n ** 63n + 1n, "9223372036854775809"],
  ["an object with toString", new Key(), "key-0102"],
  ["an ObjectId", { toString: () => "65f0c1", toJSON: () => "65f0c1" }, "65f0c1"],
]) {
  test(`every call spells an id that is ${kind} in the same way`, async () => {
    const check = { identifier: id, type: "ids", limits: LIMIT };
    const binding = rateLimitBinding(client, { namespaceId: "ids", simple: { limit: 100, period: DAY_MS / 1000 } });
    await client.check(check);
    await client.checkAll({ checks: [check] });
    await (await client.reserve(check)).reservation.commit();
    await (await client.reserveAll({ checks: [check] })).reservation.commit();
    await client.charge({ ...check, cost: 3 });
    await client.refund({ identifier: id, type: "ids", amount: 1 });
    await checkRateLimit(env, id, "ids", LIMIT);
    await binding.limit({ key: id });
    await env.RATE_LIMITER.getByName(`ids:${text}`).count(LIMIT, { key: id });
    const peek = async () => (await client.check({ ...check, identifier: text, cost: 0 })).remaining;
    assert.equal(await peek(), 91);
    await client.reset({ identifier: id, type: "ids" });
    assert.equal(await peek(), 100);

    const account = { identifier: id, type: "api" };
    assert.equal((await client.grant({ ...account, limit: "tokens", id, amount: 9 })).id, text);
    await client.revokeGrant({ ...account, id, amount: 5 });
    await client.charge(account);
    const [grant] = (await client.listGrants(account)).grants;
    assert.deepEqual([grant.identifier, grant.id, grant.amount], [text, text, 5]);
    for (const found of [
      await client.changeTerms({ ...account, overrides: { minute: { requests: 7 } } }),
      await client.getTerms(account),
      (await client.queryUsage(account)).periods[0],
      (await client.queryUsage({ identifierPrefix: id })).periods[0],
    ]) {
      assert.equal(found.identifier, text);
    }

    const entry = { type: kind, action: "a", userId: id, tenant: id };
    await client.log(entry);
    await client.logInBackground({ ...entry, details: { order: 7n } });
    for (const [name, read] of Object.entries(READERS)) {
      for (const filter of [{ userId: id }, { tenant: id }, { userId: ["other", id] }, { type: kind, contains: id }]) {
        const found = (await read(filter)).map(({ userId, tenant, altered }) => [userId, tenant, altered]);
        assert.deepEqual(found, Array(2).fill([text, text, undefined]), name);
      }
      assert.equal((await read({ type: kind, details: { order: [7n] } })).length, 1, name);
      for (const exclude of [{ userId: id }, { tenant: [id] }]) {
        assert.deepEqual(await read({ type: kind, exclude }), [], name);
      }
    }
  });
}

test("an object without its own toString is logged in full, and rejected as a filter or a grant's id", async () => {
  for (const id of [{ id: 7 }, { toString: 1 }, [{ id: 7 }], null, undefined]) {
    await client.log({ ...ENTRY, userId: id });
    const [{ userId }] = await READERS.query({ limit: 1 });
    assert.equal(userId, id ? JSON.stringify(id) : undefined);
    for (const read of Object.values(READERS)) {
      for (const filter of [{ userId: id }, { tenant: [id] }, { exclude: { userId: [id] } }]) {
        await assert.rejects(read(filter), { name: "TypeError", message: /userId|tenant/ });
      }
    }
    const grant = { identifier: "a", type: "api", id, amount: 1 };
    await assert.rejects(client.grant({ ...grant, limit: "tokens" }), /^TypeError: id must be/);
    await assert.rejects(client.revokeGrant(grant), /^TypeError: id must be/);
  }
});

const hideSecret = (json) => ({ password: "secret", toString: () => "password: secret", toJSON: () => json });

for (const [kind, id, text, fields = ["userId", "ip", "tenant"]] of [
  ["a string", hideSecret("ada"), "ada"],
  ["an integer", hideSecret(77), "77"],
  ["a time", new Date(0), "1970-01-01T00:00:00.000Z"],
  // The cluster accepts no object as a tenant.
  ["a document", hideSecret({ name: "Zoë", id: 7 }), '{"name":"Zoë","id":7}', ["userId", "ip"]],
  ["a document with a bigint", hideSecret({ id: 7n }), '{"id":"7"}', ["userId", "ip"]],
  ["bytes", Buffer.from("a"), '{"type":"Buffer","data":[97]}', ["userId", "ip"]],
]) {
  test(`an id whose toJSON returns ${kind} is logged and found as its JSON, but counted as its string`, async () => {
    const type = `toJSON ${kind}`;
    const entry = { type, action: "a", ...Object.fromEntries(fields.map((field) => [field, id])) };
    await Promise.all([client.log(entry), client.logInBackground(entry), logAudit(env, entry)]);
    for (const [name, read] of Object.entries(READERS)) {
      for (const field of fields) {
        const found = (await read({ type, [field]: id })).map((one) => one[field]);
        assert.deepEqual(found, [text, text, text], name);
        assert.deepEqual(await read({ type, exclude: { [field]: [id] } }), [], name);
      }
    }
    await client.check({ identifier: id, type, limits: LIMIT });
    assert.equal((await client.check({ identifier: String(id), type, limits: LIMIT })).remaining, 98);
  });
}

test("a value whose toJSON returns nothing is rejected as a filter", async () => {
  for (const userId of [new Date("never"), hideSecret(undefined)]) {
    for (const read of Object.values(READERS)) await assert.rejects(read({ userId }), /^TypeError: userId must/);
  }
});

test("a grant's id that has toJSON keeps the spelling that 0.4 sent", async () => {
  const grant = { identifier: "json id", type: "api", limit: "tokens", amount: 1 };
  assert.equal((await client.grant({ ...grant, id: new Date(0) })).id, "1970-01-01T00:00:00.000Z");
  await assert.rejects(client.grant({ ...grant, id: hideSecret({ id: 7 }) }), /^TypeError: id must/);
});

test("a boolean or a non-finite number is rejected as a grant's id", async () => {
  for (const id of [false, true, NaN, Infinity, -Infinity, Buffer.from([0xff])]) {
    const grant = { identifier: "a", type: "api", id, amount: 1 };
    await assert.rejects(client.grant({ ...grant, limit: "tokens" }), /^TypeError: id must/);
    await assert.rejects(client.revokeGrant(grant), /^TypeError: id must/);
  }
});

test("an anchor time is rounded down to the second", async () => {
  const secondMs = Math.floor(Date.now() / 1000) * 1000 - 1_000;
  const account = { identifier: "anchor", type: "api" };
  for (const anchorTime of [new Date(secondMs + 999), secondMs + 999.5, secondMs + 999]) {
    const terms = await client.changeTerms({ ...account, billingPeriod: { anchorTime } });
    assert.equal(terms.billingPeriod.anchorTime, secondMs);
    const { resetTime } = await client.check({
      identifier: "anchor",
      limits: { requests: 9, period: "day", anchorTime },
    });
    assert.equal(resetTime, secondMs + DAY_MS);
  }
  const expiresTime = secondMs + DAY_MS + 999;
  assert.equal((await client.changeTerms({ ...account, block: { expiresTime } })).block.expiresTime, expiresTime);
});

test("a limit whose window and windowMs differ is rejected, except by the guide's function", async () => {
  const check = { identifier: "windows", type: "windows" };
  const limits = { ...LIMIT, window: 1_000 };
  for (const call of [
    () => client.check({ ...check, limits }),
    () => client.reserveAll({ checks: [{ ...check, limits: [limits] }] }),
    () => new Client({ endpoints, fallbackLimit: limits }),
    () => expressLimit({ client, type: "api", identifier: () => "a", limits }),
    () => env.RATE_LIMITER.getByName("a").count(limits),
  ]) {
    await assert.rejects(async () => call(), /^TypeError: \S+\.window and \S+\.windowMs differ/, String(call));
  }
  assert.equal((await client.check({ ...check, limits: { ...LIMIT, window: DAY_MS } })).remaining, 99);
  assert.equal((await checkRateLimit(env, "windows", "windows", limits)).remaining, 98);
  assert.equal((await checkRateLimit(env, "windows", "windows", [limits])).remaining, 97);
});

test("changeTerms sends removeCaps, and returns the caps that remain", async (t) => {
  const caps = { output: { overage: "unlimited", expiresTime: null } };
  const node = await startFakeNode(t, (_, response) => json(response, 200, { limits: [], caps }));
  const caller = new Client({ endpoints: [node.endpoint], timeoutMs: 60_000 });
  const change = { identifier: "a", type: "model", removeCaps: ["input"] };
  assert.deepEqual((await caller.changeTerms(change)).caps, caps);
  assert.deepEqual(JSON.parse(node.requests[0].body), change);
  await assert.rejects(caller.changeTerms({ ...change, removeCaps: undefined }), /^TypeError: removeCaps must not be/);
});

test("every time is a Date or milliseconds, and nothing else", async () => {
  const nowMs = Math.floor(Date.now() / 1000) * 1000;
  const [pastMs, futureMs] = [nowMs - 1_000, nowMs + 3_600_000];
  const account = { identifier: "times", type: "api" };
  await client.log({ type: "times", action: "a" });
  let serial = 0;
  const change = (terms) => client.changeTerms({ identifier: `times ${serial++}`, type: "api", ...terms });
  const grant = (expiresTime) =>
    client.grant({ ...account, limit: "tokens", id: `${serial++}`, amount: 1, expiresTime });
  const anchor = (anchorTime) => ({ identifier: "times", limits: { requests: 99, period: "day", anchorTime } });
  const countPeriods = async (filter) => (await client.queryUsage({ ...account, ...filter })).periods.length;
  // Each row has a call, the time to pass, and what the call then returns.
  const rows = [
    [async (time) => (await client.charge({ ...account, cost: { tokens: 2 }, time })).allowed, pastMs, true],
    [async (time) => (await client.refund({ ...account, amount: { tokens: 1 }, time })).refunded, pastMs, 1],
    [async (time) => (await client.check(anchor(time))).resetTime, futureMs - DAY_MS, futureMs],
    [async (time) => (await grant(time)).expiresTime, futureMs],
    [async (time) => (await change({ block: { expiresTime: time } })).block.expiresTime, futureMs],
    [async (time) => (await change({ pendingPlan: { time } })).pendingPlan.time, futureMs],
    [async (time) => (await change({ billingPeriod: { anchorTime: time } })).billingPeriod.anchorTime, pastMs],
    [
      async (time) =>
        (await change({ overrides: { minute: { requests: 1, expiresTime: time } } })).overrides.minute.expiresTime,
      futureMs,
    ],
    [(startTime) => countPeriods({ startTime }), nowMs + 400 * DAY_MS, 0],
    [(endTime) => countPeriods({ endTime }), nowMs - 400 * DAY_MS, 0],
    ...Object.values(READERS).flatMap((read) => [
      [async (startTime) => (await read({ type: "times", startTime })).length, pastMs, 1],
      [async (endTime) => (await read({ type: "times", endTime })).length, pastMs, 0],
    ]),
  ];
  for (const [call, timeMs, expected = timeMs] of rows) {
    for (const time of [timeMs, timeMs + 0.75, new Date(timeMs)])
      assert.equal(await call(time), expected, String(call));
    for (const time of [new Date("never"), NaN, Infinity, -1, true, "2027-01-04", {}]) {
      await assert.rejects(call(time), /^TypeError: \S*[tT]ime must be a valid Date/, String(call));
    }
    for (const timeS of [timeMs / 1000, timeMs / 1000 + 0.5]) {
      await assert.rejects(call(timeS), { status: 400 }, String(call));
    }
  }
});

test("every call rejects an unknown option or field, and lists the known ones", async (t) => {
  captureErrors(t);
  const check = { identifier: "a", type: "api" };
  const cloudflare = { namespaceId: "a", simple: { limit: 1, period: 10 } };
  const middleware = { client, type: "api", identifier: () => "a" };
  const stub = env.RATE_LIMITER.getByName("a");
  const limitCalls = [
    (limits) => new Client({ endpoints, fallbackLimit: limits }),
    ...["check", "reserve", "charge"].map((name) => (limits) => client[name]({ ...check, limits })),
    ...["checkAll", "reserveAll"].map((name) => (limits) => client[name]({ checks: [{ ...check, limits: [limits] }] })),
    ...[expressLimit, honoLimit].map((create) => (limits) => create({ ...middleware, limits })),
    (limits) => stub.count(limits),
  ];
  // Each row has a known name, and a call that adds its argument to valid options.
  const rows = [
    ["timeoutMs", (extra) => new Client({ endpoints, ...extra })],
    ["bindings", (extra) => durableObjects({ endpoints, ...extra })],
    ["stub", (extra) => durableObjects({ client, bindings: { A: { className: "RateLimiter", ...extra } } })],
    ...[
      "check",
      "reserve",
      "charge",
      "refund",
      "reset",
      "getTerms",
      "changeTerms",
      "grant",
      "revokeGrant",
      "listGrants",
      "queryUsage",
    ].map((name) => ["identifier", (extra) => client[name]({ ...check, ...extra })]),
    ...["checkAll", "reserveAll"].flatMap((name) => [
      ["waitMs", (extra) => client[name]({ checks: [check], ...extra })],
      ["cost", (extra) => client[name]({ checks: [{ ...check, ...extra }] })],
    ]),
    ["expiresTime", (block) => client.changeTerms({ ...check, block })],
    ["time", (pendingPlan) => client.changeTerms({ ...check, pendingPlan })],
    ["timeZone", (billingPeriod) => client.changeTerms({ ...check, billingPeriod })],
    ["requests", (minute) => client.changeTerms({ ...check, overrides: { minute } })],
    ["ctx", (extra) => client.reservation("a", extra)],
    ["idempotencyKey", (extra) => client.log(ENTRY, extra)],
    ["ctx", (extra) => client.logInBackground(ENTRY, extra)],
    ...Object.values(READERS).flatMap((read) => [
      ["startTime", read],
      ["userId", (exclude) => read({ exclude })],
    ]),
    ["prefixLength", (extra) => networkOf("::1", extra)],
    ["standardHeaders", (extra) => rateLimitHeaders({ allowed: true, remaining: 1, resetTime: 1 }, LIMIT, extra)],
    ["simple", (extra) => rateLimitBinding(client, { ...cloudflare, ...extra })],
    ["period", (extra) => rateLimitBinding(client, { ...cloudflare, simple: { ...cloudflare.simple, ...extra } })],
    ["key", (extra) => rateLimitBinding(client, cloudflare).limit(extra)],
    ["key", (extra) => stub.count(LIMIT, extra)],
    ...[expressLimit, honoLimit].map((create) => ["skip", (extra) => create({ ...middleware, ...extra })]),
    ...limitCalls.map((call) => ["timeZone", (extra) => call({ ...LIMIT, ...extra })]),
  ];
  for (const [known, call] of rows) {
    const message = new RegExp(`^unknown \\w+ timezone\\b.*; the known \\w+ are .*\\b${known}\\b`);
    await assert.rejects(async () => call({ timezone: "Asia/Tokyo" }), { name: "TypeError", message }, String(call));
  }
});

test("an error from the node says limits instead of the HTTP field's name, config", async () => {
  const check = { identifier: "a", type: "api", limits: { requests: 1, period: "day", timeZone: "Tokyo" } };
  await assert.rejects(client.check(check), /400 limits\.timeZone/);
  await assert.rejects(client.checkAll({ checks: [check] }), /400 checks\[0\].+limits\.timeZone/);
  await assert.rejects(client.reserveAll({ checks: [check] }), /400 checks\[0\].+limits\.timeZone/);
});

test("a value that has no fields is not mistaken for an empty object", async () => {
  for (const value of [true, 600, new Date(), new Map([["userId", "a"]]), Promise.resolve({})]) {
    for (const terms of [{ block: value }, { overrides: value }, { overrides: { minute: value } }]) {
      await assert.rejects(client.changeTerms({ identifier: "a", type: "api", ...terms }), /^TypeError.* an object/);
    }
    for (const read of [...Object.values(READERS), (query) => client.queryUsage(query)]) {
      await assert.rejects(read(value), /^TypeError.* an object/);
    }
    await assert.rejects(client.query({ details: value }), /^TypeError: details must be an object/);
  }
});

test("checkRateLimit ignores unknown fields of its config, as the guide does", async () => {
  const config = { requests: 5, window: 60_000, description: "logins" };
  assert.equal((await checkRateLimit(env, "a", "guide", config)).remaining, 4);
  assert.equal((await checkRateLimit(env, "a", "guide", [config])).remaining, 3);
});

test("every check that can never be allowed is denied, and logs why at most every 10 s", async (t) => {
  const lines = captureErrors(t);
  const advance = stopClock(t);
  const offline = new Client({ endpoints: [await deadEndpoint()] });
  const calls = [
    (caller, check) => caller.check(check),
    (caller, check) => caller.check({ ...check, waitMs: 60_000 }),
    (caller, check) => caller.checkAll({ checks: [check] }),
    (caller, check) => caller.reserve(check),
    (caller, check) => caller.reserveAll({ checks: [check] }),
  ];
  for (const [cost, why, limits = MINUTE] of [
    [100, /cost 100 exceeds the limit "minute", which allows 60/],
    [{ minute: 61 }, /cost 61 exceeds the limit "minute"/],
    [-1, /must be a number .* but is -1/],
    [NaN, /but is NaN/],
    [null, /but is null/],
    [5n, /but is the bigint "5"/],
    [{ minute: "5" }, /for the limit "minute" must be a number .* but is the string "5"/],
    [{}, /must name 1 to 8 limits/],
    [{ tokns: 5 }, /unknown limit "tokns": use "minute"/],
    [{ tokns: 5 }, /"tokns"/, null],
    [{ [`\n\u009b${"x".repeat(9_000)}`]: 5 }, /no limit can be called/],
    [`\n\u009b${"x".repeat(9_000)}`, /but is the string/],
  ]) {
    const check = { identifier: "hopeless", type: limits ? "own" : "api", limits: limits ?? undefined, cost };
    for (const caller of limits ? [client, offline] : [client]) {
      for (const call of calls) {
        advance(10_001);
        const before = lines().length;
        for (const _ of [1, 2]) assert.equal((await call(caller, check)).allowed, false);
        const logged = lines()
          .slice(before)
          .filter((line) => line.includes("can never be allowed"));
        assert.equal(logged.length, 1, `${why} ${call}`);
        assert.match(logged[0], why);
        assert.match(logged[0], /^[ -~]{1,400}\(type "(own|api)"\)$/);
      }
    }
  }
});

/** Creates a client whose reservations are all allowed by its fallback, and whose other calls reach the node. */
function createFallbackClient() {
  const full = () => Response.json({ code: "reservations_full" }, { status: 507 });
  const intercept = async (url, init) => (String(url).includes("/reserve") ? full() : fetch(url, init));
  return new Client({ endpoints, fetch: intercept, fallback: "allow", timeoutMs: 60_000 });
}

test("run bills each recorded limit, even an unreserved one, and logs a name that it cannot bill", async (t) => {
  const lines = captureErrors(t);
  const printed = t.mock.method(console, "log", () => {}).mock;
  const [warm, cold] = [createFallbackClient(), createFallbackClient()];
  await warm.check({ identifier: "warm", type: "model" });
  const reserveIn = (caller) => async (check) => (await caller.reserve(check)).reservation;
  const sources = {
    cluster: reserveIn(client),
    id: async (check) => client.reservation((await client.reserve(check)).reservation.id),
    "fallback with the policy": reserveIn(warm),
    "fallback without the policy": reserveIn(cold),
  };
  const bills = [];
  for (const [source, reserve] of Object.entries(sources)) {
    for (const [recorded, hasFailed, billed, text] of [
      [{ input: 200, output: 300 }, false, 500],
      [{ input: 200 }, true, 200],
      [{ inpt: 200, output: 300 }, false, 300, /Billed: {"output":300}.* Not billed: {"inpt":200}/],
      [{ inpt: 200, output: 300 }, true, 300, /Billed: {"output":300}.* Not billed: {"inpt":200}/],
      [{ outpt: 300 }, false, 1_000, /Billed: the reserved cost\. Not billed: {"outpt":300}/],
      [{ outpt: 300 }, true, 0, /Billed: nothing, because the work failed\. Not billed: {"outpt":300}/],
    ]) {
      // A failed run of a job commits nothing.
      if (source === "id" && hasFailed) continue;
      const account = { identifier: `scope ${bills.length}`, type: "model" };
      const reservation = await reserve({ ...account, cost: { output: 1_000 } });
      const before = lines().length;
      reservation.record(recorded);
      await reservation.run(() => assert.ok(!hasFailed)).catch((error) => assert.ok(hasFailed, error));
      bills.push([account, billed, source]);
      const logged = lines()
        .slice(before)
        .filter((line) => line.includes("Not billed"));
      // Without the policy, a name is known to be wrong only when the cluster rejects its charge.
      const isRejected = text !== undefined && source !== "fallback without the policy";
      assert.equal(logged.length, isRejected ? 1 : 0, source);
      if (!isRejected) continue;
      assert.match(logged[0], text);
      assert.equal(logged[0].includes(account.identifier), source !== "id");
    }
  }
  await Promise.all([warm.flush(), cold.flush()]);
  assert.deepEqual(
    printed.calls.map((call) => JSON.parse(call.arguments[0]).cost),
    [{ inpt: 200 }, { inpt: 200 }, { outpt: 300 }, { outpt: 300 }],
  );
  for (const [account, billed, source] of bills) {
    const { periods } = await client.queryUsage(account);
    assert.equal(
      periods.reduce((sum, { total }) => sum + total, 0),
      billed,
      source,
    );
  }
});

test("an unknown name in a cost from an outage does not keep its other names from being billed", async (t) => {
  captureErrors(t);
  t.mock.method(console, "log", () => {});
  const cold = createFallbackClient();
  const account = { identifier: "split", type: "api" };
  const { reservation } = await cold.reserve({ ...account, cost: 50 });
  await reservation.run(() => reservation.record({ tokens: 300, typo: 0 }));
  await cold.flush();
  assert.equal((await client.queryUsage(account)).periods[0]?.total, 300);
});
