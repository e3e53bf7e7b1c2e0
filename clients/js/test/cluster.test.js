/** Tests the client against a cluster of three real nodes. */

import assert from "node:assert/strict";
import test from "node:test";

import { Client, durableObjects } from "tallykeep-client";

import { installCluster } from "./support/installed.js";
import { waitFor } from "./support/wait.js";

const post = (body) => ({ method: "POST", body: JSON.stringify(body) });
const check = (identifier, requests, windowMs = 3_600_000) => post({ identifier, config: { requests, windowMs } });

const cluster = await installCluster(test, 3);

test("Durable Object stubs with the same object id share one rate limit count in a real cluster", async (t) => {
  // The client derives object ids from `scriptName`. These nodes derive them from the cluster's name, "tallykeep", so
  // the two names must match.
  const env = durableObjects({ url: cluster.url, scriptName: "tallykeep", timeoutMs: 30_000 });
  const { RATE_LIMITER } = env;

  await t.test("a name, its id and the id's hexadecimal string address the same object", async () => {
    const names = ["wix:a", "a/b?c#d%2e", "日本 😀", "x".repeat(1_025), " ", "%", "...", "e\u0301"];
    for (const name of names) {
      const id = RATE_LIMITER.idFromName(name);
      const stubs = [
        RATE_LIMITER.get(id),
        RATE_LIMITER.get(RATE_LIMITER.idFromString(`${id}`)),
        RATE_LIMITER.getByName(name),
      ];
      const remaining = [];
      for (const stub of stubs)
        remaining.push((await (await stub.fetch("https://any/check", check("i", 10))).json()).remaining);
      assert.deepEqual(remaining, [9, 8, 7], name);
    }
  });

  await t.test("an object addressed by newUniqueId enforces its limit", async () => {
    const stub = RATE_LIMITER.get(RATE_LIMITER.newUniqueId());
    assert.equal((await stub.fetch("https://any/check", check("i", 1))).status, 200);
    assert.equal((await stub.fetch("https://any/check", check("i", 1))).status, 429);
  });
});

/**
 * Runs `concurrency` loops at once. Each repeats `call` until `shouldStop()` is true. Returns all results, or throws
 * the first error.
 */
async function generateLoad(concurrency, shouldStop, call) {
  const results = [];
  const runLoop = async () => {
    while (!shouldStop()) results.push(await call(results.length));
  };
  await Promise.all(Array.from({ length: concurrency }, runLoop));
  return results;
}

for (const [description, signal, repair, options] of [
  ["the leader is killed, with the default timeout", "SIGKILL", (id) => cluster.start(id), {}],
  ["the leader freezes", "SIGSTOP", (id) => cluster.signal(id, "SIGCONT"), { timeoutMs: 30_000 }],
]) {
  test(`no call fails while ${description}`, async (t) => {
    const client = new Client({ url: cluster.url, ...options });
    let checks = 0;
    let entries = 0;
    let shouldStop = false;
    const failures = t.mock.method(console, "error").mock;
    const loads = [
      generateLoad(
        6,
        () => shouldStop,
        async () => {
          const { counted, remaining } = await client.check({
            identifier: signal,
            type: "wix",
            limits: {
              requests: 1_000_000,
              windowMs: 3_600_000,
            },
          });
          assert.equal(counted, true);
          checks += 1;
          return remaining;
        },
      ),
      generateLoad(
        2,
        () => shouldStop,
        async (index) => {
          const result = await client.logInBackground({ type: "load", action: `${index}` });
          assert.equal(result.success, true);
          entries += 1;
          return result.id;
        },
      ),
    ];
    try {
      await waitFor("the load runs", () => checks >= 200 && entries >= 20);
      const leader = await cluster.leader();
      await cluster.signal(leader, signal);
      t.after(() => repair(leader));
      const [checksBefore, entriesBefore] = [checks, entries];
      await waitFor(
        "the load continues after the fault",
        () => checks >= checksBefore + 500 && entries >= entriesBefore + 50,
      );
    } finally {
      shouldStop = true;
    }
    const [remaining, ids] = await Promise.all(loads);
    assert.deepEqual(
      failures.calls.map((call) => call.arguments),
      [],
    );
    // If two checks returned the same `remaining`, one of them was not counted. Audit entry ids must be unique too.
    assert.equal(new Set(remaining).size, remaining.length);
    assert.equal(new Set(ids).size, ids.length);
    // The final count must equal the number of checks, which shows that no retried check was counted twice.
    assert.equal(Math.min(...remaining), 1_000_000 - remaining.length);
  });
}

test("without a quorum, stubs throw, checks are counted locally, and audit entries are queued", async (t) => {
  const client = new Client({ url: cluster.url, timeoutMs: 1_500 });
  const limits = { requests: 5, windowMs: 60_000 };
  await cluster.signal(1, "SIGKILL");
  await cluster.signal(2, "SIGKILL");
  const logged = client.logInBackground({ type: "outage", action: "a" });
  const stub = durableObjects({ client }).RATE_LIMITER.getByName("wix:a");
  await assert.rejects(stub.fetch("https://any/check", check("a", 5)), { name: "TallykeepError", retryable: true });
  assert.deepEqual(await logged, { success: false, pending: true });
  const error = t.mock.method(console, "error", () => {}).mock;
  const local = await client.check({ identifier: "a", type: "wix", limits });
  assert.deepEqual([local.allowed, local.remaining, local.counted], [true, 4, false]);
  assert.equal(error.calls.length, 1);
  await cluster.start(1);
  const recovered = await waitFor("checks are decided again", async () => {
    const result = await client.check({ identifier: "b", type: "wix", limits });
    return result.counted && result;
  });
  assert.equal(recovered.allowed, true);
  await client.flush();
  const { entries } = await waitFor("the log is readable", () => client.query({ type: "outage" }));
  assert.equal(entries.length, 1);
});
