/** Tests checks that wait for capacity with `waitMs`, and their cancellation. */

import assert from "node:assert/strict";
import { getEventListeners } from "node:events";
import { createInterface } from "node:readline";
import test from "node:test";

import { Client } from "tallykeep-client";

import { ALLOWED, startCheckNode, startFakeNode, json } from "./support/fake.js";
import { installCluster } from "./support/installed.js";
import { start, stop } from "./support/processes.js";
import { waitFor } from "./support/wait.js";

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
