/** Tests the cancellation of checks that the cluster may have billed without a response. */

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { readFile } from "node:fs/promises";
import test from "node:test";
import { promisify } from "node:util";

import { Client } from "tallykeep-client";

import { createFetch } from "#transport";

import { stopClock } from "./support/clock.js";
import { captureErrors } from "./support/console.js";
import { ALLOWED, json, problem, startFakeNode } from "./support/fake.js";
import { installCluster } from "./support/installed.js";
import { waitFor } from "./support/wait.js";

const CHECK = { identifier: "acme", type: "api", cost: 5 };
const RATE = { name: "rate", requests: 100, windowMs: 60_000 };
const POLICIES = [
  { type: "api", limits: [RATE, { name: "calls", requests: 100, period: "month", metered: true }] },
  { type: "free", limits: [RATE] },
];

/** Responds with a 503. `Retry-After` exceeds the client's timeout, so the call ends at once. */
const fail = (response, code) => problem(response, 503, code, { "Retry-After": "600" });
/** Returns a handler that gives each item of a cancellation this result. */
const respondWith = (result) => (response) =>
  json(response, 200, { results: Array(9).fill({ status: 200, ...result }) });

/** Creates a client that has cached `POLICIES`. Its later checks fail with `code`, and `cancel` gets the cancellations. */
async function setUp(t, { cancel = respondWith({ found: true }), code = "unknown_outcome", ...options } = {}) {
  const lines = captureErrors(t);
  const { endpoint, requests } = await startFakeNode(t, ({ url }, response) => {
    if (requests.length === 1) json(response, 200, { results: [{ status: 200, ...ALLOWED }], policies: POLICIES });
    else if (url.startsWith("/check/batch/cancel?")) cancel(response);
    else if (url.startsWith("/check/batch?")) fail(response, code);
    else respondWith(ALLOWED)(response);
  });
  const client = new Client({ endpoints: [endpoint], timeoutMs: 60_000, token: "first", ...options });
  await client.check(CHECK);
  const listLogged = (text) =>
    lines().flatMap((line) =>
      line
        .split(`tallykeep: ${text}: `)
        .slice(1)
        .map((one) => JSON.parse(one)),
    );
  return {
    client,
    requests,
    lines,
    listLogged,
    listCancellations: () => requests.filter(({ path }) => path.includes("/cancel")),
    listCharged: () => requests.flatMap(({ body }) => JSON.parse(body).charges ?? []).map(({ cost }) => cost),
    listDenials: () => listLogged("a denied check may be billed"),
    listCharges: () => listLogged("gave up a charge, which may be billed already"),
  };
}

for (const fallback of ["local", "deny"]) {
  test(`${fallback}: one request cancels the denied checks of a batch that may be metered`, async (t) => {
    const { client, requests, listCancellations, listCharged, listDenials } = await setUp(t, { fallback });
    const results = await Promise.all([
      client.check(CHECK),
      client.check({ ...CHECK, type: "free" }),
      client.check({ ...CHECK, type: "own", limits: RATE }),
      client.check({ ...CHECK, type: "uncached", waitMs: 1 }),
      client.check({ ...CHECK, cost: 0 }),
      client.check({ ...CHECK, type: "uncached", cost: 0 }),
      client.check({ ...CHECK, cost: { rate: 1 } }),
      client.check({ ...CHECK, cost: undefined }),
    ]);
    client.setToken("second");
    await client.close();
    assert.equal(results[0].allowed, false);
    const path = "/check/batch/cancel?binding=RATE_LIMITER&items=0,3,7";
    assert.deepEqual(listCancellations(), [{ ...requests[1], path }]);
    assert.deepEqual([listDenials(), listCharged()], [[], []]);
  });
}

test("an atomic check is cancelled whole, and only its metered checks are logged", async (t) => {
  const cancel = (response) => problem(response, 404, "not_found");
  const { client, requests, listCancellations, listDenials } = await setUp(t, { cancel });
  await client.checkAll({ checks: [{ ...CHECK, type: "free" }, CHECK, { identifier: "team", type: "api" }] });
  await client.close();
  assert.deepEqual(listCancellations(), [{ ...requests[1], path: "/check/batch/cancel?binding=RATE_LIMITER" }]);
  assert.deepEqual(
    listDenials().map(({ identifier, cost }) => `${identifier} ${cost}`),
    ["acme 5", "team 1"],
  );
});

test("a check is not cancelled if it was not applied, or if the caller chose the idempotency key", async (t) => {
  for (const [code, idempotencyKey] of [["no_leader"], ["unknown_outcome", "own"]]) {
    const { client, listCancellations, listDenials } = await setUp(t, { code });
    await Promise.all([client.check(CHECK, { idempotencyKey }), client.checkAll({ checks: [CHECK], idempotencyKey })]);
    await client.close();
    assert.deepEqual([listCancellations(), listDenials()], [[], []]);
  }
});

test("a check that the cluster denies in a retry is not cancelled", async (t) => {
  const denial = { ...ALLOWED, allowed: false };
  const { endpoint, requests } = await startFakeNode(t, ({ socket }, response) => {
    if (requests.length === 1) socket.destroy();
    else json(response, 429, { ...denial, results: [{ status: 429, ...denial }] });
  });
  const client = new Client({ endpoints: [endpoint], timeoutMs: 60_000 });
  assert.equal((await client.checkAll({ checks: [CHECK] })).counted, true);
  await client.close();
  assert.equal(requests.length, 2);
});

test("an allowed check is charged once its cancellation is acknowledged, which is retried", async (t) => {
  const cancel = (response) => {
    assert.deepEqual(listCharged(), []);
    if (listCancellations().length === 1) fail(response, "no_leader");
    else respondWith({ found: false })(response);
  };
  const { client, listCancellations, listCharged, listCharges } = await setUp(t, { cancel, fallback: "allow" });
  await client.check(CHECK);
  await client.close();
  assert.deepEqual([listCancellations().length, listCharged(), listCharges()], [2, [5], []]);
});

for (const [name, cancel] of Object.entries({
  "an older node": (response) => problem(response, 404, "not_found"),
  not_yet_supported: (response) => problem(response, 503, "not_yet_supported"),
  not_cancellable: (response) => problem(response, 400, "not_cancellable"),
  "an item's problem": respondWith({ status: 403, code: "scope_missing" }),
  "an incomplete refund": respondWith({ found: true, unrefunded: 2 }),
})) {
  test(`after ${name}, each check in doubt is logged, and not charged`, async (t) => {
    for (const fallback of ["local", "allow"]) {
      const { client, listCancellations, listCharged, listDenials, listCharges } = await setUp(t, { cancel, fallback });
      const startTime = Date.now();
      await Promise.all([client.check(CHECK), client.check(CHECK)]);
      await client.close();
      const [logged, other] = fallback === "allow" ? [listCharges(), listDenials()] : [listDenials(), listCharges()];
      assert.deepEqual(
        logged.map(({ time, ...check }) => [check, time >= startTime && time <= Date.now()]),
        Array(2).fill([CHECK, true]),
      );
      assert.deepEqual([listCancellations().length, listCharged(), other], [1, [], []]);
    }
  });
}

for (const [clock, stop] of Object.entries({
  monotonic: stopClock,
  wall(t) {
    let nowMs = Date.now();
    t.mock.method(Date, "now", () => nowMs);
    return (durationMs) => (nowMs += durationMs);
  },
})) {
  for (const [found, leftMs, logged] of [
    [false, 10_001, 0],
    [false, 10_000, 1],
    [true, 0, 0],
  ]) {
    test(`found: ${found}, received ${leftMs} ms before the key expires by the ${clock} clock`, async (t) => {
      const advance = stop(t);
      const cancel = (response) => {
        advance(1000 * /ttl=(\d+)/.exec(requests[1].headers["idempotency-key"])[1] - leftMs);
        respondWith({ found })(response);
      };
      const { client, requests, listDenials } = await setUp(t, { cancel });
      // A flush would give up when the clock jumps. The promise for `ctx` ends with the cancellation.
      const background = [];
      await client.check(CHECK, { ctx: { waitUntil: (promise) => background.push(promise) } });
      await Promise.all(background);
      assert.equal(listDenials().length, logged);
    });
  }
}

test("a denied check is logged if the outage outlasts its key", async (t) => {
  const advance = stopClock(t);
  const cancel = (response) => {
    advance(120_000);
    fail(response, "no_leader");
  };
  const { client, listCancellations, listDenials } = await setUp(t, { cancel });
  await client.check(CHECK);
  await waitFor("the check is logged", () => listDenials().length === 1);
  assert.equal(listCancellations().length, 1);
});

for (const [fallback, singular, plural] of [
  ["local", "cancellation", "cancellations"],
  ["allow", "charge", "charges"],
]) {
  test(`${fallback}: a check is a pending ${singular} until it is cancelled, in case the process is killed`, async (t) => {
    const waiting = [];
    const { client, listLogged, lines } = await setUp(t, { fallback, cancel: (response) => waiting.push(response) });
    await client.check(CHECK);
    await waitFor("the check is marked", () => waiting.length > 0 && listLogged(`pending ${singular}`).length > 0);
    assert.equal(listLogged(`pending ${singular}`)[0].identifier, "acme");
    waiting.forEach(respondWith({ found: true }));
    await client.close();
    assert.ok(lines().includes(`tallykeep: no ${plural} are pending`), lines().join("\n"));
  });
}

test("a program that ends logs the denied checks that it has not cancelled", async (t) => {
  const { endpoint } = await startFakeNode(t, (_, response) => fail(response, "unknown_outcome"));
  const program = `
    import { Client } from "tallykeep-client";
    await new Client({ endpoints: ["${endpoint}"] }).check(${JSON.stringify(CHECK)});`;
  const options = { cwd: new URL(".", import.meta.url), timeout: 60_000 };
  const { stderr } = await promisify(execFile)(process.execPath, ["--input-type=module", "-e", program], options);
  assert.match(
    stderr,
    /^tallykeep: a denied check may be billed: {"type":"api","identifier":"acme","cost":5,"time":\d+}$/m,
  );
});

test("with the usual token, a node bills only the checks that the fallback allowed after their responses were lost", async (t) => {
  const lines = captureErrors(t);
  const cluster = await installCluster(t);
  await cluster.run("policy", "put", "api", "calls=100/year,metered");
  const send = createFetch(await readFile(cluster.ca, "utf8"));
  const loseDecisions = async (url, init) => {
    const response = await send(url, init);
    if (!url.includes("/check/batch?")) return response;
    await response.text();
    return Response.json({ code: "unknown_outcome" }, { status: 503, headers: { "Retry-After": "600" } });
  };
  for (const [fallback, billed] of Object.entries({ local: 0, allow: 10 })) {
    const client = new Client({ url: cluster.url, fetch: loseDecisions, timeoutMs: 60_000, fallback });
    const check = { ...CHECK, identifier: fallback };
    await Promise.all([client.check({ ...check, cost: 0 }), client.check(check), client.checkAll({ checks: [check] })]);
    await client.close();
    const { periods } = await client.queryUsage({ identifier: fallback, type: "api" });
    assert.deepEqual([periods[0].refunded, periods[0].total], [10, billed]);
  }
  assert.doesNotMatch(lines().join(), /may be billed/);
  const refund = new Client({ url: cluster.url }).refund({ identifier: "allow", type: "api", amount: 1 });
  await assert.rejects(refund, { status: 403, code: "scope_missing" });
});
