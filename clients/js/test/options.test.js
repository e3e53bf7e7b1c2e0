import assert from "node:assert/strict";
import test from "node:test";

import { checkRateLimit, Client, durableObjects, logAudit, networkOf } from "tallykeep-client";
import { rateLimitBinding, rateLimitHeaders } from "tallykeep-client";
import * as express from "tallykeep-client/express";
import { tallykeepStore } from "tallykeep-client/fastify";
import * as hono from "tallykeep-client/hono";
import { TallykeepStorage } from "tallykeep-client/nestjs";

import { captureErrors } from "./support/console.js";
import { ALLOWED, deadEndpoint, json, startFakeNode } from "./support/fake.js";

const VALID = { endpoints: ["http://127.0.0.1:7001"] };

test("durableObjects returns only RATE_LIMITER and AUDIT_LOGGER by default", () => {
  const env = { OTHER: "x", ...durableObjects(VALID) };
  assert.deepEqual(Object.keys(env), ["OTHER", "RATE_LIMITER", "AUDIT_LOGGER"]);
  // The client must derive the same id from this name as the server and workerd do.
  assert.equal(
    env.RATE_LIMITER.idFromName("wix:a").toString(),
    "e318b287ece8fa9ceb8725ac41cc8c6f64201c41d6af06be1188c03425065f4c",
  );
});

test("one object name yields different ids in bindings with a different script or class", () => {
  const { LIMITS, LOG, RATE_LIMITER } = durableObjects({
    ...VALID,
    scriptName: "gate",
    bindings: {
      LIMITS: { className: "RateLimiter" },
      LOG: { className: "AuditLogger" },
      RATE_LIMITER: { className: "RateLimiter", scriptName: "wix-gamma-integration" },
    },
  });
  const ids = [LIMITS, LOG, RATE_LIMITER].map((namespace) => namespace.idFromName("wix:a").toString());
  assert.equal(new Set(ids).size, 3);
  assert.equal(ids[2], durableObjects(VALID).RATE_LIMITER.idFromName("wix:a").toString());
});

test("an invalid option throws a TypeError that names the option", () => {
  const cases = [
    [undefined, /endpoints/],
    [{}, /either endpoints, or a connection string in url or TALLYKEEP_URL/],
    [{ ...VALID, url: "tallykeep://a:1" }, /either endpoints/],
    ...[
      "https://secret@a:1",
      "tallykeep://secret@a:1?ca=AA",
      "tallykeep+https://secret@a:1?x=1",
      "tallykeep://secret@",
      "tallykeep+https://tk_secret",
    ].map((url) => [{ url }, /^url must have the form (?!.*secret)/]),
    [{ ...VALID, renewReservations: "no" }, /renewReservations must be a boolean/],
    [{ endpoints: [] }, /endpoints must be a list of at least one URL/],
    [{ endpoints: "http://a" }, /endpoints must be a list/],
    [{ endpoints: ["a:1"] }, /endpoint a:1 must be a URL like/],
    [{ endpoints: ["ftp://a"] }, /endpoint ftp:\/\/a must be a URL like/],
    [{ endpoints: [7] }, /endpoint 7 must be a URL like/],
    [{ endpoints: ["http://u:p@a"] }, /not contain a user, query or fragment/],
    [{ endpoints: ["http://a?b"] }, /not contain a user, query or fragment/],
    [{ endpoints: ["http://a", "http://a/"] }, /an endpoint appears twice/],
    [{ ...VALID, timeout: 5 }, /unknown option timeout/],
    [{ ...VALID, timeoutMs: 0 }, /timeoutMs must be an integer from 1 to 600000/],
    [{ ...VALID, timeoutMs: "5" }, /timeoutMs must be an integer/],
    [{ ...VALID, fallback: "open" }, /fallback must be one of local, allow, deny/],
    [{ ...VALID, fallbackLimit: { requests: 1 } }, /windowMs must be an integer/],
    [{ ...VALID, token: "" }, /token must be a string of visible ASCII/],
    [{ ...VALID, token: "a\nb" }, /token must be a string of visible ASCII/],
    [{ ...VALID, fetch: 7 }, /fetch must be a function/],
    [{ ...VALID, scriptName: "" }, /scriptName must be a string/],
    [{ ...VALID, logBinding: "" }, /logBinding must be a string/],
    [{ client: {} }, /client must be a Client/],
    [{ client: new Client(VALID), fallback: "deny" }, /unknown option fallback/],
    [{ ...VALID, bindings: {} }, /bindings must be an object of at least one/],
    [{ ...VALID, bindings: { A: { className: "Counter" } } }, /className of A must be RateLimiter or AuditLogger/],
    [{ ...VALID, bindings: { A: { className: "RateLimiter", scriptName: 7 } } }, /scriptName must be/],
  ];
  for (const [options, message] of cases) {
    assert.throws(() => durableObjects(options), { name: "TypeError", message }, JSON.stringify(options));
  }
  const client = new Client(VALID);
  for (const options of [
    {},
    { namespaceId: "a" },
    { namespaceId: "", simple: { limit: 1, period: 1 } },
    { namespaceId: "a", simple: { limit: -1, period: 1 } },
    { namespaceId: "a", simple: { limit: 1, period: 0 } },
  ]) {
    assert.throws(() => rateLimitBinding(client, options), {
      name: "TypeError",
      message: /namespaceId, and simple/,
    });
  }
});

const ACCOUNT = { identifier: "a", type: "api" };
const ENTRY = { type: "order", action: "paid" };
/** The first argument of each call that takes an idempotency key. */
const KEYED = {
  check: ACCOUNT,
  checkAll: { checks: [ACCOUNT] },
  reserve: ACCOUNT,
  reserveAll: { checks: [ACCOUNT] },
  charge: ACCOUNT,
  refund: { ...ACCOUNT, amount: 1 },
  reset: ACCOUNT,
  changeTerms: { ...ACCOUNT, plan: "pro" },
  log: ENTRY,
};

test("each call takes its key in the second argument, with the same request as for a key in the first", async (t) => {
  const result = { status: 200, ...ALLOWED, reservation: "r", id: "e", refunded: 1, success: true, limits: [] };
  const { endpoint, requests } = await startFakeNode(t, (_, response) => {
    json(response, 200, { ...result, results: [result] });
  });
  const client = new Client({ endpoints: [endpoint] });
  const key = { idempotencyKey: "order-17" };
  for (const [name, first] of Object.entries(KEYED)) {
    await client[name](first, key);
    const { path, body, headers } = requests.at(-1);
    const [sentKey] = JSON.parse(body).idempotencyKeys ?? [JSON.parse(headers["idempotency-key"])];
    assert.equal(sentKey, "order-17", name);
    if (name === "log") continue;
    await client[name]({ ...first, ...key }, { idempotencyKey: undefined });
    assert.deepEqual([requests.at(-1).path, requests.at(-1).body], [path, body], name);
    assert.ok(body.includes("order-17") || requests.at(-1).headers["idempotency-key"] === '"order-17"', name);
    await assert.rejects(client[name]({ ...first, ...key }, key), /idempotencyKey must not be in both/, name);
    await assert.rejects(client[name](first, "order-17"), /the options must be an object/, name);
  }
  await client.reserve({ ...ACCOUNT, onExpiry: "charge" }, { ttlMs: 7 });
  assert.match(requests.at(-1).body, /"ttlMs":7,"onExpiry":"charge"/);
  await client.refund(KEYED.refund, { time: new Date(1.8e12) });
  assert.match(requests.at(-1).body, /"time":1800000000000/);
});

test("no call ignores an object of options", async (t) => {
  captureErrors(t);
  const client = new Client({ endpoints: [await deadEndpoint()], fallback: "allow" });
  const limits = { requests: 1, windowMs: 1 };
  const { reservation } = await client.reserve({ ...ACCOUNT, limits });
  const env = durableObjects({ client });
  const store = { client, type: "api" };
  const bindingOptions = { namespaceId: "a", simple: { limit: 1, period: 1 } };
  const grant = { ...ACCOUNT, id: "g", amount: 1 };
  const construct =
    (Class) =>
    (...args) =>
      new Class(...args);
  const bindMethods = (object, argumentsByName) => {
    const names = Object.entries(Object.getOwnPropertyDescriptors(Object.getPrototypeOf(object)))
      .filter(([name, { value }]) => name !== "constructor" && value)
      .map(([name]) => name);
    return names.map((name) => [object[name].bind(object), ...argumentsByName[name]]);
  };
  const calls = [
    ...bindMethods(client, {
      ...Object.fromEntries(Object.entries(KEYED).map(([name, first]) => [name, [first]])),
      ...{ reservation: ["r"], logInBackground: [ENTRY], setToken: ["t"], flush: [], close: [] },
      ...{ grant: [grant], revokeGrant: [grant], getTerms: [ACCOUNT] },
      ...{ queryUsage: [{}], listGrants: [{}], query: [{}], count: [{}], readFeed: [{}], export: [{}] },
    }),
    ...bindMethods(reservation, { record: [1], run: [() => {}], commit: [1], release: [], extend: [1] }),
    [construct(Client), VALID],
    [durableObjects, VALID],
    [checkRateLimit, env, "a", "api", limits],
    [(...args) => env.RATE_LIMITER.getByName("a").count(...args), limits],
    [networkOf, "::1"],
    [rateLimitHeaders, ALLOWED],
    [rateLimitHeaders, ALLOWED, limits],
    [rateLimitBinding, client, bindingOptions],
    [rateLimitBinding(client, bindingOptions).limit, { key: "a" }],
    [express.rateLimit, store],
    [hono.rateLimit, { ...store, identifier: () => "a" }],
    [construct(express.TallykeepStore), store],
    [construct(TallykeepStorage), store],
    [tallykeepStore, store],
    [logAudit, env, ENTRY, undefined],
  ];
  for (const [call, ...args] of calls) {
    for (const extra of [[{ typo: 1 }], [undefined, { typo: 1 }]]) {
      const expected = { name: "TypeError", message: /typo|pass options as the third/ };
      await assert.rejects(async () => call(...args, ...extra), expected, call.name);
    }
  }
  await client.close("SIGTERM");
});
