/** Tests checks that wait for capacity with `waitMs`, and their cancellation. */

import assert from "node:assert/strict";
import { getEventListeners } from "node:events";
import { readFileSync } from "node:fs";
import { createInterface } from "node:readline";
import test from "node:test";

import { createFetch } from "#transport";
import { Client } from "tallykeep-client";

import { ALLOWED, startCheckNode, startFakeNode, json } from "./support/fake.js";
import { installCluster } from "./support/installed.js";
import { start, stop } from "./support/processes.js";
import { waitFor } from "./support/wait.js";
import { startWorker } from "./support/workerd.js";

const CHECK = { identifier: "a", type: "api" };
const DENIED = { ...ALLOWED, allowed: false, reason: "rate_limited", remaining: 0 };
const denyFor = (retryAfterMs) => ({ ...DENIED, retryAfter: Math.ceil(retryAfterMs / 1000), retryAfterMs });

test("with waitMs, a denied check is retried after its retry delay with a new idempotency key", async (t) => {
  const timesMs = [];
  const node = await startCheckNode(t, () => (timesMs.push(performance.now()) < 3 ? denyFor(50) : ALLOWED));
  const client = new Client({ endpoints: [node.endpoint], timeoutMs: 60_000 });
  const { signal } = new AbortController();
  assert.equal((await client.check({ ...CHECK, waitMs: 60_000, signal })).allowed, true);
  // Each of the two timers may fire a millisecond early, so accept 98 ms instead of 100.
  assert.ok(timesMs[2] - timesMs[0] >= 98);
  assert.equal(new Set(node.requests.map(({ headers }) => headers["idempotency-key"])).size, 3);
  assert.deepEqual(getEventListeners(signal, "abort"), []);
});

test("with waitMs, a denial is returned immediately if no retry could succeed in time", async (t) => {
  for (const denial of [DENIED, denyFor(3_600_001)]) {
    const node = await startCheckNode(t, () => denial);
    const client = new Client({ endpoints: [node.endpoint], timeoutMs: 60_000 });
    assert.deepEqual(await client.check({ ...CHECK, waitMs: 3_600_000 }), { ...denial, counted: true });
    assert.equal(node.requests.length, 1);
  }
});

test("an abort signal cancels a call before it is sent, in flight, and while it waits to retry", async (t) => {
  const reason = new RangeError("mine");
  const held = [];
  const silent = await startFakeNode(t, (_, response) => held.push(response));
  const unanswered = new Client({ endpoints: [silent.endpoint], timeoutMs: 60_000 });
  await assert.rejects(unanswered.reserve({ ...CHECK, signal: AbortSignal.abort(reason) }), reason);
  const inFlight = new AbortController();
  const sent = unanswered.checkAll({ checks: [CHECK], signal: inFlight.signal });
  await waitFor("the check has arrived", () => silent.requests.length > 0);
  inFlight.abort(reason);
  await assert.rejects(sent, reason);
  assert.deepEqual(
    silent.requests.map(({ path }) => path),
    ["/check/batch?binding=RATE_LIMITER"],
  );
  json(held[0], 200, ALLOWED);

  const node = await startCheckNode(t, () => denyFor(3_000_000));
  const client = new Client({ endpoints: [node.endpoint], timeoutMs: 60_000 });
  const asleep = new AbortController();
  const waiting = client.check({ ...CHECK, waitMs: 3_600_000, signal: asleep.signal });
  // Both checks are sent in one batch. So once this check returns, the `waiting` check has been denied too.
  await client.check(CHECK);
  await new Promise(setImmediate);
  asleep.abort(reason);
  await assert.rejects(waiting, reason);
});

/** Returns a client, and the bodies of the requests that it sends. */
function connectCounting({ url, ca }) {
  const bodies = [];
  const send = createFetch(readFileSync(ca, "utf8"));
  const fetch = (target, init) => {
    bodies.push(String(init.body));
    return send(target, init);
  };
  return { client: new Client({ url, timeoutMs: 60_000, fetch }), bodies };
}

test("300 waiting callers send at most 3 checks each, and proceed together if there is room", async (t) => {
  const cluster = await installCluster(t);
  const bucket = { requests: 200, windowMs: 1_000, algorithm: "token-bucket", burst: 1 };
  const window = { requests: 1_000, windowMs: 500, name: "tokens" };
  const cases = {
    bucket: { limits: bucket },
    window: { limits: window, cost: { tokens: 10 } },
    several: { limits: [window, { requests: 400, windowMs: 60_000 }], cost: { tokens: 10 } },
  };
  for (const [identifier, check] of Object.entries(cases)) {
    const { client, bodies } = connectCounting(cluster);
    const calls = Array.from({ length: 300 }, () => client.check({ ...check, identifier, waitMs: 120_000 }));
    assert.ok((await Promise.all(calls)).every(({ allowed, counted }) => allowed && counted));
    const checks = bodies.flatMap((body) => JSON.parse(body).checks).length;
    assert.ok(checks <= 900, `${identifier}: ${checks} checks`);
    if (identifier !== "bucket") assert.ok(bodies.length < 100, `${identifier}: ${bodies.length} requests`);
  }
});

test("a queued caller keeps its own deadline and cancellation, and other calls do not queue", async (t) => {
  let count = 0;
  let isOpen = false;
  let respond;
  const node = await startCheckNode(t, ({ cost }) => {
    // Hold the first caller's retry, so that it stays at the front.
    if (++count === 2) return new Promise((resolve) => (respond = resolve));
    return isOpen || (cost === 2 && count > 7) ? ALLOWED : { ...denyFor(1), resetTime: count };
  });
  const client = new Client({ endpoints: [node.endpoint], timeoutMs: 60_000 });
  const [first, second] = [new AbortController(), new AbortController()];
  const front = client.check({ ...CHECK, waitMs: 60_000, signal: first.signal });
  await waitFor("the first caller retries", () => count === 2);
  const join = async (options) => {
    const before = count;
    const result = client.check({ ...CHECK, ...options });
    await waitFor("the first check has arrived", () => count > before);
    return { result };
  };
  const { result: hurried } = await join({ waitMs: 3_000 });
  const { result: cancelled } = await join({ waitMs: 60_000, signal: second.signal });
  const { result: patient } = await join({ waitMs: 60_000 });
  assert.deepEqual(await hurried, { ...denyFor(1), resetTime: 5, counted: true });
  second.abort();
  await assert.rejects(cancelled, { name: "AbortError" });
  assert.equal(count, 5);
  assert.equal((await client.check(CHECK)).resetTime, 6);
  assert.equal((await client.check({ ...CHECK, cost: 2, waitMs: 60_000 })).allowed, true);
  isOpen = true;
  first.abort();
  await assert.rejects(front, { name: "AbortError" });
  assert.equal((await patient).allowed, true);
  respond(ALLOWED);
});

test("a settlement wakes the first caller, also if its denial is still in flight", async (t) => {
  for (const action of ["commit", "release"]) {
    // The second denial goes to a caller that is certain to be in the queue.
    const waitsMs = [undefined, 1, 3_000_000];
    let count = 0;
    let sendDenial;
    const node = await startFakeNode(t, (request, response) => {
      const reply = (result) => json(response, 200, { results: [result] });
      if (request.url.startsWith("/settle")) return reply({ status: 200, state: "committed" });
      const waitMs = waitsMs[count++];
      if (waitMs === undefined) return reply({ status: 200, ...ALLOWED, reservation: `r-${count}` });
      sendDenial = () => reply({ status: 429, ...denyFor(waitMs) });
      if (count === 2 || action === "commit") sendDenial();
    });
    const client = new Client({ endpoints: [node.endpoint], timeoutMs: 60_000 });
    const { reservation } = await client.reserve(CHECK);
    const waiting = client.reserve({ ...CHECK, waitMs: 3_600_000, signal: AbortSignal.timeout(60_000) });
    await waitFor("the caller has retried", () => count === 3);
    await reservation[action]();
    if (action === "release") sendDenial();
    assert.equal((await waiting).reservation.id, "r-4");
  }
});

test("in a Worker, the calls of one request never wait for those of another", async (t) => {
  let count = 0;
  // The first request's calls sleep for an hour. A queue behind them would never be served.
  const node = await startCheckNode(t, () => (++count <= 3 ? denyFor(count < 3 ? 3_600_000 : 1) : ALLOWED));
  const main = `
    import { Client } from "tallykeep-client";
    const client = new Client({ endpoints: ["${node.endpoint}"], timeoutMs: 60_000 });
    export default {
      async fetch(request, env, ctx) {
        if (request.method === "OPTIONS") return new Response();
        const { calls, hasContext } = await request.json();
        const check = () => client.check({ ...${JSON.stringify(CHECK)}, waitMs: 7_200_000, ...(hasContext && { ctx }) });
        return Response.json(await Promise.all(Array.from({ length: calls }, check)));
      },
    };`;
  const worker = await startWorker(t, { "main.js": main });
  for (const hasContext of [true, false]) {
    count = 0;
    const send = (calls, signal) =>
      fetch(worker.url, { method: "POST", body: JSON.stringify({ calls, hasContext }), signal });
    const sleeper = new AbortController();
    const asleep = send(2, sleeper.signal);
    await waitFor("the first request is denied", () => count === 2);
    assert.deepEqual(await (await send(1, AbortSignal.timeout(30_000))).json(), [{ ...ALLOWED, counted: true }]);
    sleeper.abort();
    await assert.rejects(asleep, { name: "AbortError" });
  }
});

test("three processes that wait on one token bucket use most of its tokens, and none of them starves", async (t) => {
  // `totalMin` is the minimum number of tokens for all processes together, and `eachMin` is the minimum per process.
  // The default 4 s run is too short to measure fairness, so its minimums are low.
  const [seconds, totalMin, eachMin] = process.env.LONG_TESTS ? [30, 270, 50] : [4, 24, 1];
  const cluster = await installCluster(t);
  const limits = { requests: 10, windowMs: 1_000, algorithm: "token-bucket", burst: 2 };
  const program = `
    import { once } from "node:events";
    import { Client } from "tallykeep-client";
    const client = new Client({ timeoutMs: 60_000, fallback: "deny" });
    const check = { identifier: "shared", limits: ${JSON.stringify(limits)} };
    await client.check({ ...check, cost: 0 });
    console.log("ready");
    const endMs = Number((await once(process.stdin, "data"))[0]);
    let turns = 0;
    while (Date.now() < endMs && (await client.check({ ...check, waitMs: Math.max(0, endMs - Date.now()) })).allowed) turns++;
    console.log(turns);`;
  const options = { cwd: new URL(".", import.meta.url), env: { ...process.env, TALLYKEEP_URL: cluster.url } };
  const children = [1, 2, 3].map(() => {
    const child = start(process.execPath, ["--input-type=module", "-e", program], options);
    t.after(() => stop(child));
    child.stderr.pipe(process.stderr);
    return { child, lines: createInterface({ input: child.stdout })[Symbol.asyncIterator]() };
  });
  const readLines = () => Promise.all(children.map(async ({ lines }) => (await lines.next()).value));
  assert.deepEqual(await readLines(), ["ready", "ready", "ready"]);
  const endMs = Date.now() + seconds * 1000;
  for (const { child } of children) child.stdin.end(`${endMs}`);
  const turns = (await readLines()).map(Number);
  t.diagnostic(`turns: ${turns}`);
  assert.ok(turns[0] + turns[1] + turns[2] >= totalMin && Math.min(...turns) >= eachMin, `${turns}`);
});
