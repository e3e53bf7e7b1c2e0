/** Runs a short conformance comparison with workerd, and tests that the comparison detects differences. */

import assert from "node:assert/strict";
import test from "node:test";

import { check, get, limiter, log, logger, post, query } from "../conformance/calls.js";
import { conformance, findUnmatchedRows } from "../conformance/conformance.js";
import { Memory } from "../conformance/memory.js";
import { explain, Report } from "../conformance/report.js";
import { RULES } from "../conformance/rules.js";
import { Runner } from "../conformance/runner.js";
import { SEED } from "./support/seed.js";

test("tallykeep and workerd respond identically to 300 random calls, except for documented differences", async (t) => {
  const report = await conformance(t, { seed: SEED, calls: 300 });
  assert.ok(report.calls >= 300);
  assert.deepEqual(report.unexplained.map(explain), []);
});

test("the conformance rules match the differences listed in docs/reference/compatibility.md", async () => {
  assert.deepEqual(await findUnmatchedRows(), []);
});

/**
 * Compares canned responses of workerd (`original`) and tallykeep (`ours`). Returns the location of each unexpected
 * difference, such as `body.remaining`.
 */
async function differences(calls, original, ours) {
  const sideOf = (responses) => ({ memory: new Memory(), send: async () => responses.shift() });
  const report = new Report(RULES);
  const run = new Runner({ original: sideOf([...original]), ours: sideOf([...ours]) }, report, "a test");
  for (const call of calls) await run.call(call);
  return report.unexplained.flatMap(({ differences }) => differences.map(({ where }) => where));
}

const json = (status, value, headers = {}) => ({
  id: "0",
  status,
  headers: { "content-type": "application/json", ...headers },
  body: typeof value === "string" ? value : JSON.stringify(value),
});
const withHeaders = (response, headers) => ({ ...response, headers: { ...response.headers, ...headers } });
const without = (response, name) => ({
  ...response,
  headers: Object.fromEntries(Object.entries(response.headers).filter(([own]) => own !== name)),
});

test("the conformance comparison detects a changed status, header or body in a rate limit response", async (t) => {
  // Freeze the clock, so that the window does not move while the test runs.
  const nowMs = Date.now();
  t.mock.method(Date, "now", () => nowMs);
  const resetTime = nowMs + 60_000;
  const limits = { "x-ratelimit-remaining": "9", "x-ratelimit-reset": new Date(resetTime).toISOString() };
  const good = json(200, { allowed: true, remaining: 9, resetTime }, limits);
  const ours = withHeaders(good, { date: "today", "x-ratelimit-limit": "10" });
  const reported = (altered) => differences([check(limiter("a"), "i", 10, 60_000)], [good], [altered]);
  assert.deepEqual(await reported(ours), []);

  const body = (value) => ({ ...ours, body: JSON.stringify(value) });
  const altered = {
    "a different id": [{ ...ours, id: "1" }, ["id"]],
    "a different status": [{ ...ours, status: 201 }, ["body.resetTime", "header x-ratelimit-reset", "status"]],
    "a thrown error": [{ threw: "TallykeepError: 503" }, ["thrown"]],
    "a different header": [withHeaders(ours, { "x-ratelimit-remaining": "8" }), ["header x-ratelimit-remaining"]],
    "a different content type": [
      withHeaders(ours, { "content-type": "application/json; charset=utf-8" }),
      ["header content-type"],
    ],
    "a header that is missing": [without(ours, "x-ratelimit-reset"), ["header x-ratelimit-reset"]],
    "a header that is new": [withHeaders(ours, { server: "x" }), ["header server"]],
    "a different time in the X-RateLimit-Reset header": [
      withHeaders(ours, { "x-ratelimit-reset": new Date(resetTime + 1).toISOString() }),
      ["header x-ratelimit-reset"],
    ],
    "a different remaining count": [body({ allowed: true, remaining: 8, resetTime }), ["body.remaining"]],
    "a number that is sent as a string": [body({ allowed: true, remaining: "9", resetTime }), ["body.remaining"]],
    "a number that is written as 9.0 instead of 9": [
      { ...ours, body: ours.body.replace(":9,", ":9.0,") },
      ["body.remaining"],
    ],
    "a different reset time": [
      withHeaders(body({ allowed: true, remaining: 9, resetTime: resetTime + 2_000 }), {
        "x-ratelimit-reset": new Date(resetTime + 2_000).toISOString(),
      }),
      ["body.resetTime"],
    ],
    "an extra field": [body({ allowed: true, remaining: 9, resetTime, limit: 10 }), ["body.limit"]],
    "a missing field": [body({ allowed: true, resetTime }), ["body.remaining"]],
    "a different order of JSON fields": [body({ remaining: 9, allowed: true, resetTime }), ["body order"]],
    "a body that is not JSON": [{ ...ours, body: "OK" }, ["body", "header x-ratelimit-reset"]],
  };
  for (const [name, [response, where]] of Object.entries(altered)) {
    await t.test(`the conformance comparison of two rate limit responses detects ${name}`, async () =>
      assert.deepEqual((await reported(response)).sort(), where),
    );
  }
});

test("the conformance comparison detects a reset time that changes within a window", async (t) => {
  const nowMs = Date.now();
  t.mock.method(Date, "now", () => nowMs);
  const response = (resetTime, remaining) =>
    json(
      200,
      { allowed: true, remaining, resetTime },
      { "x-ratelimit-remaining": `${remaining}`, "x-ratelimit-reset": new Date(resetTime).toISOString() },
    );
  const calls = [check(limiter("a"), "i", 10, 60_000), check(limiter("a"), "i", 10, 60_000)];
  const first = response(Date.now() + 60_000, 9);
  const resetTime = JSON.parse(first.body).resetTime;
  assert.deepEqual(await differences(calls, [first, response(resetTime, 8)], [first, response(resetTime, 8)]), []);
  assert.deepEqual(await differences(calls, [first, response(resetTime, 8)], [first, response(resetTime - 500, 8)]), [
    "body.resetTime",
  ]);
});

test("the conformance comparison detects changed, missing and duplicate entries in an audit export", async (t) => {
  const ids = ["0".repeat(32), "01a21a24-1a3e-7000-8000-bbe8cacb8fcd"];
  const calls = () => [
    log(logger("a"), { type: "t", action: "a" }),
    query(logger("a"), {}),
    get(logger("a"), "/export"),
  ];
  // Freeze the clock, so that the timestamp in the canned responses equals the time at which the entry is logged.
  const timestamp = Date.now();
  t.mock.method(Date, "now", () => timestamp);
  const page = (...entries) => json(200, { entries, count: entries.length });
  const entry = { id: ids[0], timestamp, type: "t", action: "a", details: { n: 1, e: "é" } };
  const ours = { ...entry, id: ids[1] };
  const original = [json(200, { success: true, id: ids[0] }), page(entry), page(entry)];
  const reported = async (...pages) =>
    differences(calls(), original, [json(200, { success: true, id: ids[1] }), ...pages]);
  assert.deepEqual(await reported(page(ours), page(ours)), []);

  const altered = {
    "a different id": [page({ ...ours, id: "x" }), ["body.entries[0].id", "body.entries[0].timestamp"]],
    "a different time": [page({ ...ours, timestamp: timestamp + 1 }), ["body.entries[0].timestamp"]],
    "a different action": [page({ ...ours, action: "b" }), ["body.entries[0].action"]],
    "a different field of details": [page({ ...ours, details: { n: 2, e: "é" } }), ["body.entries[0].details.n"]],
    "a character that is written as a Unicode escape": [
      { ...page(ours), body: page(ours).body.replace("é", "\\u00e9") },
      ["body.entries[0].details.e"],
    ],
    "a missing entry": [page(), ["body.entries", "body.count"]],
    "a duplicate entry": [page(ours, ours), ["body.entries", "body.count"]],
    "a different count": [{ ...page(ours), body: page(ours).body.replace('"count":1', '"count":2') }, ["body.count"]],
  };
  for (const [name, [response, where]] of Object.entries(altered)) {
    await t.test(`the conformance comparison of two audit exports detects ${name}`, async () =>
      assert.deepEqual(await reported(page(ours), response), where),
    );
  }
});

test("a conformance rule permits a difference only for the documented request, status and error code", async () => {
  const problem = (status, code, requestId = "0".repeat(32)) =>
    json(
      status,
      { type: "about:blank", title: "Bad Request", status, detail: "x", code, error: "Bad Request", requestId },
      { "content-type": "application/problem+json", "x-request-id": "0".repeat(32) },
    );
  const bad = (tag) => [post(limiter("a"), "/check", "{}", { tag })];
  const accepted = json(200, { allowed: true, remaining: null, resetTime: 1 });
  const count = async (...args) => (await differences(...args)).length;
  assert.equal(await count(bad("requests missing"), [accepted], [problem(400, "invalid_field")]), 0);
  assert.ok((await count(bad("requests missing"), [accepted], [problem(400, "malformed_json")])) > 0);
  assert.ok((await count(bad("requests missing"), [accepted], [problem(500, "invalid_field")])) > 0);
  assert.ok((await count(bad("requests missing"), [accepted], [problem(400, "invalid_field", "another")])) > 0);
  assert.ok((await count(bad("requests missing"), [json(500, {})], [problem(400, "invalid_field")])) > 0);
  assert.ok((await count(bad("long name"), [accepted], [problem(400, "invalid_field")])) > 0);
  assert.ok((await count(bad(undefined), [accepted], [problem(400, "invalid_field")])) > 0);
});

test("the conformance report lists rules that never matched", () => {
  assert.equal(new Report(RULES).unusedRules.length, RULES.length);
});
