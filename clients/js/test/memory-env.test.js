/** The `env` in memory: the same calls get the same answers from it and from a real cluster. */

import assert from "node:assert/strict";
import test from "node:test";

import {
  chargeRateLimit, checkRateLimit, checkRateLimits, durableObjects, exportAudit, logAudit, queryAudit, rateLimitBinding, readAudit,
  refundRateLimit, reserveRateLimit, resetRateLimit,
} from "tallykeep-client";
import { TallykeepStore } from "tallykeep-client/express";
import { memoryEnv } from "tallykeep-client/testing";

import { startCluster } from "./support/cluster.js";
import { errorLines } from "./support/console.js";
import { waitFor } from "./support/wait.js";

const HOUR_MS = 3_600_000;
const HOURLY = { requests: 3, windowMs: HOUR_MS };
const MINUTELY = { requests: 5, windowMs: 60_000, name: "minute" };
const TOKENS = { requests: 100, windowMs: 2 * HOUR_MS, name: "tokens" };

/** Checks that are sent as Workers send them. */
const post = (stub, path, body, headers) => stub.fetch(`https://any${path}`, { method: "POST", body: JSON.stringify(body), headers });
const times = async (count, call) => {
  const results = [];
  for (let index = 0; index < count; index++) results.push(await call(index));
  return results;
};

/** Calls whose results are compared. `pass` lets time pass until then. */
const calls = {
  "a window": (env) => times(4, () => checkRateLimit(env, "a", "window", HOURLY)),
  "other identifiers, types and names": (env) =>
    times(3, (index) => checkRateLimit(env, "ab"[index % 2], `other${index % 2}`, index === 2 ? { ...HOURLY, name: "x" } : HOURLY)),
  "a limit of 0": (env) => times(2, () => checkRateLimit(env, "a", "zero", { ...HOURLY, requests: 0 })),
  "a cost": (env) => times(4, (index) => checkRateLimit(env, "a", "cost", HOURLY, [2, 2, 0, 1][index])),
  "a look at nothing": (env) => times(2, () => checkRateLimit(env, "a", "look", HOURLY, 0)),
  "limits without names": async (env) => [
    ...(await times(4, () => checkRateLimit(env, "a", "unnamed", [HOURLY, { requests: 5, windowMs: 2 * HOUR_MS }]))),
    await checkRateLimit(env, "a", "unnamed", { requests: 5, windowMs: 2 * HOUR_MS }),
    await checkRateLimit(env, "a", "unnamed", { requests: 5, windowMs: 3 * HOUR_MS }),
  ],
  "a cost that no window admits": (env) => checkRateLimit(env, "a", "cost", HOURLY, 4),
  "several limits": (env) =>
    times(4, () => checkRateLimit(env, "a", "several", [HOURLY, MINUTELY, TOKENS], { tokens: 40 })),
  "a cost of no limit": (env) => checkRateLimit(env, "a", "several", HOURLY, { tokens: 1 }),
  "another config": (env) =>
    times(4, (index) => {
      const config = [HOURLY, { ...HOURLY, requests: 9 }, { ...HOURLY, windowMs: 5 * HOUR_MS }, { ...HOURLY, requests: 1 }][index];
      return checkRateLimit(env, "a", "changed", config);
    }),
  "charges and refunds": async (env) => [
    await checkRateLimit(env, "a", "charge", [HOURLY, TOKENS]),
    await chargeRateLimit(env, "a", "charge", [HOURLY, TOKENS], { tokens: 500 }),
    await checkRateLimit(env, "a", "charge", [HOURLY, TOKENS], 0),
    await refundRateLimit(env, "a", "charge", { tokens: 450 }),
    await checkRateLimit(env, "a", "charge", [HOURLY, TOKENS]),
    await refundRateLimit(env, "a", "charge", 1_000),
    await refundRateLimit(env, "b", "charge", 1),
    await chargeRateLimit(env, "b", "charge", HOURLY, 7),
  ],
  "a reset": async (env) => [
    await times(4, () => checkRateLimit(env, "a", "reset", HOURLY)),
    await resetRateLimit(env, "a", "reset"),
    await checkRateLimit(env, "a", "reset", HOURLY),
  ],
  "a window that ends": async (env, pass) => {
    const config = { requests: 1, windowMs: 300 };
    const results = [];
    for (let window = 0; window < 2; window++) {
      const { allowed, resetTime } = await checkRateLimit(env, "a", "short", config);
      await pass(resetTime);
      results.push(allowed);
    }
    return results;
  },
  "a longer window after the end that was told": async (env, pass) => {
    const { resetTime } = await checkRateLimit(env, "a", "longer", { requests: 1, windowMs: 300 });
    await pass(resetTime);
    return checkRateLimit(env, "a", "longer", { requests: 1, windowMs: HOUR_MS });
  },
  "a type without a policy": (env) => checkRateLimit(env, "a", "nothing"),
  "a policy": (env) => times(3, () => checkRateLimit(env, "a", "stored")),
  "many at once": async (env) => {
    const results = await Promise.all(Array.from({ length: 500 }, () => checkRateLimit(env, "a", "many", TOKENS)));
    return results.filter(({ allowed }) => allowed).length;
  },
  "Cloudflare's binding": (env) => {
    const binding = rateLimitBinding(env.RATE_LIMITER, { namespaceId: "1", simple: { limit: 1, period: 3_600 } });
    return times(2, () => binding.limit({ key: "a" }));
  },
  "a store of express-rate-limit": async (env) => {
    const store = new TallykeepStore({ env, type: "store" });
    store.init({ windowMs: HOUR_MS });
    const before = await store.get("a");
    const hits = await times(2, () => store.increment("a"));
    await store.decrement("a");
    return [before, ...hits, await store.get("a")].map((one) => one?.totalHits);
  },
  "a Worker's own calls": async (env) => {
    const stub = env.RATE_LIMITER.getByName("own");
    const same = env.RATE_LIMITER.get(env.RATE_LIMITER.idFromString(stub.id.toString()));
    const answers = await times(4, (index) => post([stub, same][index % 2], "/check", { identifier: "a", config: HOURLY }));
    const bad = await times(4, (index) => post(stub, "/check", [{ identifier: "a" }, { identifier: "a", config: {} }, [], "a"][index]));
    return [
      await stub.hit(1, HOUR_MS),
      await Promise.all(answers.map(async (answer) => [answer.status, answer.headers.get("x-ratelimit-remaining"), await answer.json()])),
      bad.map(({ status }) => status),
    ];
  },
  "a request that is sent again": async (env) => {
    const stub = env.RATE_LIMITER.getByName("again");
    const send = (requests, key) => post(stub, "/check", { identifier: "a", config: { requests, windowMs: HOUR_MS } }, { "Idempotency-Key": key });
    const answers = [await send(9, '"one"'), await send(9, '"one"'), await send(9, '"two"'), await send(8, '"one"')];
    return Promise.all(answers.map(async (answer) => [answer.status, (await answer.json()).remaining]));
  },
  "entries": async (env) => {
    const entries = [
      { type: "login", action: "failed", userId: "alice", ip: "1.2.3.4", details: { status: 401 }, tenant: 7 },
      { type: "login", action: "worked", userId: "alice", ip: null },
      { type: "payment", action: "captured", details: { amount: 10.5, items: [1, { a: null }] } },
    ];
    const logged = await times(6, (index) => logAudit(env, entries[index % 3]));
    const pages = [];
    let cursor;
    do {
      const page = await queryAudit(env, { limit: 2, cursor });
      pages.push(page.entries);
      cursor = page.cursor;
    } while (cursor !== undefined);
    const filters = [{ type: "login" }, { action: "failed" }, { userId: "alice" }, { ip: "1.2.3.4", order: "asc" }, { userId: "bob" }];
    const found = await times(filters.length, async (index) => {
      const list = [];
      for await (const entry of readAudit(env, filters[index])) list.push(entry);
      return list;
    });
    const { timestamp } = pages[0][0];
    const inTime = await times(3, async (index) => {
      const filter = [{ startTime: timestamp }, { startTime: timestamp + 1 }, { endTime: timestamp }][index];
      return (await queryAudit(env, filter)).entries.length > 0;
    });
    const json = await new Response(await exportAudit(env, "json", { type: "payment" })).json();
    const lines = await new Response(await exportAudit(env, "ndjson", { endTime: timestamp, order: "asc" })).text();
    return { logged, pages, found, inTime, json, lines: lines.split("\n").map((line) => line && JSON.parse(line)) };
  },
  "a cursor of another query": async (env) => {
    const { cursor } = await queryAudit(env, { limit: 1 });
    return queryAudit(env, { limit: 1, cursor, type: "login" });
  },
  "a page of nothing": (env) => queryAudit(env, { limit: 0 }),
  "a filter that there is not": (env) => queryAudit(env, { user: "alice" }),
  "the log of one day": async (env) => {
    const stub = env.AUDIT_LOGGER.getByName("a day");
    const logged = await post(stub, "/log", { type: "a", action: "b" });
    const refused = await post(stub, "/log", { type: "", action: "b" });
    const { entries, count } = await (await post(stub, "/query", {})).json();
    return [logged.status, refused.status, entries, count];
  },
};

/** The calls that are refused. */
const REFUSED = [
  "a cost that no window admits", "a cost of no limit", "a type without a policy", "a cursor of another query",
  "a filter that there is not",
];

/** Results without what differs between two runs: ids get numbers, and times become minutes from now. */
function comparable(value, nowMs) {
  const ids = new Map();
  const replace = (name, member) => {
    if (name === "resetTime") return Math.round((member - nowMs) / 60_000);
    if (name === "retryAfter") return Math.round(member / 60);
    if (name === "timestamp") return Math.abs(member - nowMs) < 60_000;
    if (name === "id") return ids.set(member, ids.get(member) ?? ids.size).get(member);
    return member;
  };
  return JSON.parse(JSON.stringify(value ?? null, replace));
}

test("the same calls have the same results in memory and in a cluster", async (t) => {
  const cluster = await startCluster(t);
  const stored = await fetch(`${cluster.endpoints[0]}/admin/policies/stored`, {
    method: "PUT",
    headers: { "Content-Type": "application/json" },
    body: JSON.stringify({ limits: { ...HOURLY, requests: 2 } }),
  });
  assert.equal(stored.status, 200);
  const real = durableObjects({ endpoints: cluster.endpoints });
  const { env, clock } = memoryEnv({ policies: { stored: { ...HOURLY, requests: 2 } } });
  const inCluster = (timeMs) => waitFor("the time has passed", () => Date.now() > timeMs);
  const inMemory = (timeMs) => (clock.nowMs = timeMs);

  for (const [name, call] of Object.entries(calls)) {
    await t.test(name, async () => {
      const seen = [];
      for (const [own, pass, now] of [[env, inMemory, () => clock.nowMs], [real, inCluster, Date.now]]) {
        const result = await call(own, pass).catch(({ name, status, code }) => ({ error: { name, status, code } }));
        seen.push(comparable(result, now()));
      }
      assert.deepEqual(seen[0], seen[1]);
      assert.equal(seen[0]?.error !== undefined, REFUSED.includes(name));
    });
  }
});

test("the clock stands still until the test moves it", async () => {
  const { env, clock } = memoryEnv();
  clock.nowMs = 1_000;
  const config = { requests: 1, windowMs: 60_000 };
  assert.deepEqual(await checkRateLimit(env, "a", "b", config), { allowed: true, remaining: 0, resetTime: 61_000 });
  clock.nowMs += 59_999;
  assert.deepEqual(await checkRateLimit(env, "a", "b", config), { allowed: false, remaining: 0, resetTime: 61_000, retryAfter: 1 });
  clock.nowMs += 1;
  assert.equal((await checkRateLimit(env, "a", "b", config)).allowed, true);
  await logAudit(env, { type: "a", action: "b" });
  assert.equal((await queryAudit(env)).entries[0].timestamp, 61_000);
});

test("what is not in memory is an error that says so, and lets no request through", async (t) => {
  const { env } = memoryEnv();
  const check = { identifier: "a", type: "b", config: HOURLY };
  const cases = [
    [() => checkRateLimit(env, "a", "b", { ...HOURLY, algorithm: "token-bucket" }), "the algorithm token-bucket"],
    [() => checkRateLimit(env, "a", "b", { requests: 1, period: "day" }), "a period"],
    [() => checkRateLimits(env, [check, { ...check, identifier: "c" }]), "checks of several identifiers"],
    [() => reserveRateLimit(env, check), "POST /reserve"],
    [() => exportAudit(env, "csv"), "exports as csv"],
  ];
  for (const [call, what] of cases) {
    await assert.rejects(call, (error) => error.code === "not_in_memory" && error.message.endsWith(`does not support ${what}`), what);
  }
  // `logAudit` never rejects.
  const lines = errorLines(t);
  t.mock.method(console, "log", () => {});
  assert.deepEqual(await logAudit(env, { type: "a", action: "b", userId: "mallory\n" }), { success: false });
  assert.match(lines()[0], /the env in memory does not support an entry that a cluster alters/);
});
