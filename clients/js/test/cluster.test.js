/** Three real nodes, through the package. */

import assert from "node:assert/strict";
import test from "node:test";

import { Client, durableObjects } from "tallykeep-client";

import { installCluster } from "./support/installed.js";
import { waitFor } from "./support/wait.js";

const post = (body) => ({ method: "POST", body: JSON.stringify(body) });
const check = (identifier, requests, windowMs = 3_600_000) => post({ identifier, config: { requests, windowMs } });

const cluster = await installCluster(test, 3);

test("a real cluster", async (t) => {
  // Without a wrangler file, ids are derived from the cluster's name.
  const env = durableObjects({ url: cluster.url, scriptName: "tallykeep", timeoutMs: 30_000 });
  const { RATE_LIMITER } = env;

  await t.test("a name, its id and the bare digits are one object", async () => {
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

  await t.test("an id of no name works", async () => {
    const stub = RATE_LIMITER.get(RATE_LIMITER.newUniqueId());
    assert.equal((await await stub.fetch("https://any/check", check("i", 1))).status, 200);
    assert.equal((await await stub.fetch("https://any/check", check("i", 1))).status, 429);
  });
});

/** Runs `lanes` loops of calls until `isOver`. Returns every result, or throws the first failure. */
async function load(lanes, isOver, call) {
  const results = [];
  const lane = async () => {
    while (!isOver()) results.push(await call(results.length));
  };
  await Promise.all(Array.from({ length: lanes }, lane));
  return results;
}

for (const [what, signal, repair] of [
  ["the leader is killed", "SIGKILL", (id) => cluster.start(id)],
  ["the leader freezes", "SIGSTOP", (id) => cluster.signal(id, "SIGCONT")],
]) {
  test(`no call fails while ${what}`, async (t) => {
    const client = new Client({ url: cluster.url, timeoutMs: 30_000 });
    let checks = 0;
    let entries = 0;
    let isOver = false;
    const failures = t.mock.method(console, "error").mock;
    const loads = [
      load(
        6,
        () => isOver,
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
      load(
        2,
        () => isOver,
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
      const [checksThen, entriesThen] = [checks, entries];
      await waitFor("the load goes on", () => checks >= checksThen + 500 && entries >= entriesThen + 50);
    } finally {
      isOver = true;
    }
    const [remaining, ids] = await Promise.all(loads);
    assert.deepEqual(
      failures.calls.map((call) => call.arguments),
      [],
    );
    // Every answer is a distinct grant, and every entry has a distinct id.
    assert.equal(new Set(remaining).size, remaining.length);
    assert.equal(new Set(ids).size, ids.length);
    // Each request was counted once, however often it was sent.
    assert.equal(Math.min(...remaining), 1_000_000 - remaining.length);
  });
}

test("without a majority, calls throw, checks are counted in the process, and entries wait", async (t) => {
  const client = new Client({ url: cluster.url, timeoutMs: 1_500 });
  const limits = { requests: 5, windowMs: 60_000 };
  await cluster.signal(1, "SIGKILL");
  await cluster.signal(2, "SIGKILL");
  const logged = client.logInBackground({ type: "outage", action: "a" });
  const stub = durableObjects({ client }).RATE_LIMITER.getByName("wix:a");
  await assert.rejects(stub.fetch("https://any/check", check("a", 5)), { name: "TallykeepError", retryable: true });
  assert.deepEqual(await logged, { success: false, pending: true });
  const error = t.mock.method(console, "error", () => {}).mock;
  const open = await client.check({ identifier: "a", type: "wix", limits });
  assert.deepEqual([open.allowed, open.remaining, open.counted], [true, 4, false]);
  assert.equal(error.calls.length, 1);
  await cluster.start(1);
  const back = await waitFor("checks are decided again", async () => {
    const result = await client.check({ identifier: "b", type: "wix", limits });
    return result.counted && result;
  });
  assert.equal(back.allowed, true);
  await client.flush();
  const { entries } = await waitFor("the log is readable", () => client.query({ type: "outage" }));
  assert.equal(entries.length, 1);
});
