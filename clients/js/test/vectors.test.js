/**
 * Runs the test cases of tests/data/vectors.json. The server and the other clients run the same cases, which keeps
 * their behaviour consistent.
 */

import assert from "node:assert/strict";
import { readFile } from "node:fs/promises";
import test from "node:test";

import { Client, networkOf } from "tallykeep-client";

import { mayHaveBeenApplied } from "../dist/error.js";
import { retryAfterMs } from "../dist/transport/retry-after.js";
import { captureErrors } from "./support/console.js";
import { ALLOWED, startCheckNode, deadEndpoint, startFakeNode, json, problem } from "./support/fake.js";
import { installCluster } from "./support/installed.js";

const cluster = await installCluster(test);

/**
 * vectors.json uses placeholders for very large values and for values that JSON cannot represent. These functions build
 * the real values.
 */
const EXPANSIONS = {
  $text: (parts) =>
    parts
      .map((part) => {
        if (typeof part === "number") return String.fromCharCode(part);
        return Array.isArray(part) ? part[0].repeat(part[1]) : part;
      })
      .join(""),
  $array: ([value, length]) => Array(length).fill(value),
  $object: ([value, length]) =>
    Object.fromEntries(Array.from({ length }, (_, at) => [`m${`${at}`.padStart(6, "0")}`, value])),
  $number: Number,
};
const vectors = JSON.parse(
  await readFile(new URL("../../../tests/data/vectors.json", import.meta.url), "utf8"),
  (_, value) => {
    const [name] = Object.keys(value ?? {});
    return name?.startsWith("$") ? EXPANSIONS[name](value[name]) : value;
  },
);

test("every section of vectors.json has a test", () => {
  const parts = [
    "about",
    "names",
    "stored_entries",
    "shortened_entries",
    "networks",
    "retry_after",
    "may_have_been_applied",
    "newer_cluster",
    "costs",
    "fallback",
  ];
  assert.deepEqual(Object.keys(vectors), parts);
});

test("the client escapes control characters in identifiers, and shortens long identifiers", async (t) => {
  const node = await startCheckNode(t, () => ALLOWED);
  const client = new Client({ endpoints: [node.endpoint] });
  for (const { text, identifier } of vectors.names.cases) {
    await client.check({ identifier: text, type: "login" });
    assert.equal(JSON.parse(node.requests.at(-1).body).checks[0].identifier, identifier);
  }
});

test("audit entries with invalid fields are stored with the replacement values in vectors.json", async (t) => {
  const client = new Client({ url: cluster.url, timeoutMs: 60_000 });
  const { cases } = vectors.stored_entries;
  const results = await Promise.all(cases.map(({ sent }) => client.logInBackground(sent)));
  const { entries } = await client.query();
  for (const [index, { name, stored }] of cases.entries()) {
    const { id, timestamp, writtenBy, ...found } = entries.find(({ id }) => id === results[index].id);
    assert.deepEqual(found, stored, name);
  }
});

test("the client truncates the largest values of an oversized audit entry before sending it", async (t) => {
  const node = await startFakeNode(t, (_, response) => json(response, 200, { results: [{ status: 200, id: "a" }] }));
  const client = new Client({ endpoints: [node.endpoint], timeoutMs: 60_000 });
  for (const { name, entry, sent } of vectors.shortened_entries.cases) {
    await client.logInBackground(entry);
    assert.deepEqual(JSON.parse(node.requests.at(-1).body), { entries: [sent] }, name);
  }
});

test("networkOf maps IPv6 addresses to their /64 network, and IPv4 addresses to themselves", () => {
  for (const { network, addresses } of vectors.networks.cases) {
    for (const address of addresses) assert.equal(networkOf(address), network, address);
  }
});

test("retryAfterMs converts both seconds and dates in Retry-After to a delay in milliseconds", () => {
  const { now_ms, cases } = vectors.retry_after;
  for (const { header, wait_ms } of cases) assert.equal(retryAfterMs(header, now_ms) ?? null, wait_ms, header);
});

test("a request may have been applied after any 5xx whose code does not rule that out", () => {
  for (const { status, code, may_have_been_applied } of vectors.may_have_been_applied.cases) {
    assert.equal(mayHaveBeenApplied(status, code ?? undefined), may_have_been_applied, `${status} ${code}`);
  }
});

for (const { name, limit, allowed } of vectors.newer_cluster.cases) {
  test(`the client accepts the decisions and policies of a newer cluster: ${name}`, async (t) => {
    captureErrors(t);
    const policies = [{ type: "api", limits: [limit], future: true }];
    const node = await startFakeNode(t, (_, response) => {
      if (node.requests.length > 1) problem(response, 507, "future_code");
      else json(response, 200, { results: [vectors.newer_cluster.denial], policies, future: true });
    });
    const client = new Client({ endpoints: [node.endpoint], timeoutMs: 60_000 });
    const denial = await client.check({ identifier: "a", type: "api" });
    assert.deepEqual([denial.allowed, denial.counted, denial.reason], [false, true, "future_reason"]);
    for (const expected of allowed) {
      const result = await client.check({ identifier: "a", type: "api" });
      assert.deepEqual([result.allowed, result.counted], [expected, false]);
    }
  });
}

test("fractional costs are rounded up and invalid costs are denied, with or without an outage", async (t) => {
  captureErrors(t);
  const { limit, cases } = vectors.costs;
  const [live, dead] = [{ url: cluster.url }, { endpoints: [await deadEndpoint()] }];
  for (const [connection, fallback] of [
    [live, "deny"],
    [dead, "local"],
    [dead, "allow"],
  ]) {
    const client = new Client({ ...connection, fallback, timeoutMs: 60_000 });
    for (const [index, { cost, counts }] of cases.entries()) {
      const description = `${fallback}: ${JSON.stringify(cost)}`;
      const amount = cost.tokens ?? cost;
      const exceedsLimit = typeof amount === "number" && amount > limit.requests && amount <= Number.MAX_SAFE_INTEGER;
      assert.equal(
        (await client.check({ identifier: `${index}`, type: "api", limits: limit, cost })).allowed,
        counts !== null || (fallback === "allow" && exceedsLimit),
        description,
      );
      const { remaining } = await client.check({ identifier: `${index}`, type: "api", limits: limit, cost: 0 });
      if (fallback !== "allow") assert.equal(remaining, limit.requests - (counts ?? 0), description);
    }
  }
});

/**
 * Returns the retry delay and reset time to expect for a denied check. vectors.json gives the time until the limit has
 * capacity again. During an outage, the client caps that time at one second, because the cluster may soon recover.
 */
function adjustForOutage({ allowed, time_ms, reset_ms }, limits) {
  if (allowed || reset_ms === undefined) return {};
  if (limits.some(({ requests }) => requests === 0)) return { reset_ms: time_ms, retry_after_s: null };
  return { reset_ms: Math.min(reset_ms, time_ms + 1_000), retry_after_s: 1 };
}

for (const { name, limits, steps } of vectors.fallback.cases) {
  test(`when the client limits requests locally during an outage, ${name}`, async (t) => {
    captureErrors(t);
    const client = new Client({ endpoints: [await deadEndpoint()] });
    const startMs = 1_800_000_000_000;
    for (const step of steps) {
      t.mock.method(Date, "now", () => startMs + step.time_ms);
      const result = await client.check({
        identifier: step.identifier,
        type: "api",
        limits: step.limits ?? limits,
        cost: step.cost,
      });
      Date.now.mock.restore();
      const { allowed, remaining, resetTime, retryAfter = null, counted } = result;
      assert.equal(result.reason, allowed ? undefined : "outage");
      const state = "remaining" in step ? { remaining, reset_ms: resetTime - startMs, retry_after_s: retryAfter } : {};
      assert.deepEqual(
        { ...step, allowed, ...state, counted },
        { ...step, ...adjustForOutage(step, step.limits ?? limits), counted: false },
      );
    }
  });
}
