import assert from "node:assert/strict";
import test from "node:test";

import { Client, durableObjects, rateLimitBinding } from "tallykeep-client";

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
