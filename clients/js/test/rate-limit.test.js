/** Tests checks, charges, refunds, response headers, `checkRateLimit` and `rateLimitBinding`. */

import assert from "node:assert/strict";
import test from "node:test";

import { checkRateLimit, Client, durableObjects, rateLimitBinding, rateLimitHeaders } from "tallykeep-client";

import { captureErrors } from "./support/console.js";
import { ALLOWED, COUNTED, startCheckNode, deadEndpoint, startFakeNode, json, problem } from "./support/fake.js";
import { installCluster } from "./support/installed.js";

const cluster = await installCluster(test);

const LIMIT = { requests: 2, windowMs: 60_000 };

test("a check with several limits returns a result for each limit", async (t) => {
  const denied = { allowed: false, remaining: 2, resetTime: 1634567890000, retryAfter: 1, retryAfterMs: 250 };
  const results = [
    { name: null, limit: 5, ...ALLOWED },
    { name: "tokens", limit: 20, ...denied },
  ];
  const node = await startCheckNode(t, () => ({ ...denied, limits: results }));
  const client = new Client({ endpoints: [node.endpoint] });
  const limits = [LIMIT, { ...LIMIT, algorithm: "token-bucket", burst: 20, name: "tokens" }];
  assert.deepEqual(await client.check({ identifier: "a", type: "login", limits, cost: { tokens: 18 } }), {
    ...denied,
    reason: "rate_limited",
    limits: results,
    counted: true,
  });
  await client.check({ identifier: "a", type: "login", cost: 0 });
  assert.deepEqual(
    node.requests.map(({ body }) => JSON.parse(body)),
    [
      { checks: [{ identifier: "a", type: "login", config: limits, cost: { tokens: 18 }, strict: true }] },
      { checks: [{ identifier: "a", type: "login", cost: 0 }] },
    ],
  );
});

test("charge returns the remaining count and reset time, and refund returns the refunded amount", async (t) => {
  const node = await startFakeNode(t, (request, response) => {
    json(
      response,
      200,
      request.url.startsWith("/refund") ? { refunded: 2 } : { results: [{ status: 200, ...ALLOWED }] },
    );
  });
  const client = new Client({ endpoints: [node.endpoint] });
  const tokens = { ...LIMIT, name: "tokens" };
  assert.deepEqual(
    await client.charge({ identifier: "a", type: "login", limits: tokens, cost: { tokens: 17.5 } }),
    COUNTED,
  );
  await client.charge({ identifier: "a\n", type: "login" });
  assert.deepEqual(await client.refund({ identifier: "a", type: "login", amount: 3 }), { refunded: 2 });
  await client.refund({ identifier: "b", type: "login", amount: { tokens: 18 }, time: 7 });
  assert.deepEqual(
    node.requests.map(({ path, body }) => [path, JSON.parse(body)]),
    [
      [
        "/charge/batch?binding=RATE_LIMITER",
        { charges: [{ type: "login", identifier: "a", config: tokens, cost: { tokens: 18 } }] },
      ],
      ["/charge/batch?binding=RATE_LIMITER", { charges: [{ type: "login", identifier: "a\\u000a" }] }],
      ["/refund?binding=RATE_LIMITER", { type: "login", identifier: "a", amount: 3 }],
      ["/refund?binding=RATE_LIMITER", { type: "login", identifier: "b", amount: { tokens: 18 }, time: 7 }],
    ],
  );
  assert.equal(new Set(node.requests.map(({ headers }) => headers["idempotency-key"])).size, 4);
});

test("charge, refund and reset throw if the cluster rejects them or is unavailable", async (t) => {
  const lines = captureErrors(t);
  const calls = [
    ["charge", (client) => client.charge({ identifier: "a", type: "login", limits: LIMIT })],
    ["refund", (client) => client.refund({ identifier: "a", type: "login", amount: 1 })],
    ["reset", (client) => client.reset({ identifier: "a", type: "login" })],
  ];
  for (const [name, call] of calls) {
    const withNode = async (handler) => {
      const node = await startFakeNode(t, handler);
      return call(new Client({ endpoints: [node.endpoint] }));
    };
    const rejected = withNode((_, response) => problem(response, 400, "unknown_limit"));
    await assert.rejects(rejected, {
      message: `the ${name} failed: 400 detail of unknown_limit`,
      code: "unknown_limit",
    });
    const foreign = withNode((_, response) => json(response, 200, {}));
    await assert.rejects(foreign, { name: "TallykeepError", message: /is the endpoint a tallykeep node/ });
    const unavailable = withNode((_, response) => problem(response, 503, "no_leader", { "Retry-After": "9" }));
    await assert.rejects(unavailable, { name: "TallykeepError", status: 503, code: "no_leader", retryable: true });
    const dead = call(new Client({ endpoints: [await deadEndpoint()] }));
    await assert.rejects(dead, { name: "TallykeepError", status: undefined, retryable: true });
  }
  assert.deepEqual(lines(), []);
});

test("a check that specifies no limits uses the policy that the cluster stores for its type", async (t) => {
  const client = new Client({ url: cluster.url });
  await assert.rejects(client.check({ identifier: "1.2.3.4", type: "login" }), {
    name: "TallykeepError",
    message: /no policy is stored for the type "login"/,
    status: 400,
    code: "no_policy",
  });
  const stored = await cluster.fetch("/admin/policies/login", {
    method: "PUT",
    headers: { "Content-Type": "application/json" },
    body: JSON.stringify({ limits: { requests: 1, windowMs: 60_000 } }),
  });
  assert.equal(stored.status, 200);
  const results = [];
  for (let call = 0; call < 2; call++) results.push(await client.check({ identifier: "1.2.3.4", type: "login" }));
  assert.deepEqual(
    results.map(({ allowed, remaining }) => [allowed, remaining]),
    [
      [true, 0],
      [false, 0],
    ],
  );
  assert.equal(rateLimitHeaders(results[0])["X-RateLimit-Limit"], "1");
  // A check with explicit limits shares its count with the checks that used the stored policy.
  assert.equal((await client.check({ identifier: "1.2.3.4", type: "login", limits: LIMIT })).remaining, 0);
});

test("a check with a malformed identifier or cost neither throws nor affects other checks in its batch", async (t) => {
  const client = new Client({ url: cluster.url, timeoutMs: 60_000 });
  let deep = [];
  for (let level = 0; level < 100_000; level++) deep = [deep];
  for (const [index, identifier] of [
    null,
    7,
    true,
    ["a"],
    {},
    { toString: 1 },
    { then: 1 },
    [{ toString: 1 }],
    deep,
  ].entries()) {
    const results = await Promise.all(
      [0, 1, 2].map(() => client.check({ identifier, type: `odd${index}`, limits: LIMIT })),
    );
    assert.deepEqual(
      results.map(({ allowed }) => allowed),
      [true, true, false],
      `${index}`,
    );
  }
  const many = Object.fromEntries(Array.from({ length: 100_000 }, (_, index) => [`name${index}`, 1]));
  const invalidCosts = [null, { "\ud800": 1 }, { ["x".repeat(2_000_000)]: 1 }, many, { tokens: { a: 1 } }];
  const results = await Promise.all([
    ...invalidCosts.map((cost) =>
      client.check({ identifier: "a", type: "costs", limits: { ...LIMIT, name: "tokens" }, cost }),
    ),
    client.check({ identifier: "a", type: "costs", limits: LIMIT, cost: { toString: 1 } }),
    client.check({ identifier: "a", type: "costs", limits: LIMIT }),
  ]);
  assert.deepEqual(
    results.map(({ allowed }) => allowed),
    [...invalidCosts.map(() => false), false, true],
  );
});

test("a check throws on a configuration error instead of failing open", async (t) => {
  const withNode = async (handler) => {
    const node = await startFakeNode(t, handler);
    return new Client({ endpoints: [node.endpoint] });
  };
  const lines = captureErrors(t);
  for (const env of [undefined, null, {}, { RATE_LIMITER: undefined }, process.env, { RATE_LIMITER: {} }]) {
    await assert.rejects(checkRateLimit(env, "a", "login", LIMIT), {
      name: "TypeError",
      message: /env has no RATE_LIMITER/,
    });
  }
  for (const [status, code] of [
    [400, "no_policy"],
    [401, "unauthenticated"],
    [403, "scope_missing"],
    [404, "not_found"],
  ]) {
    const client = await withNode((_, response) => problem(response, status, code));
    await assert.rejects(client.check({ identifier: "a", type: "login", limits: LIMIT }), {
      name: "TallykeepError",
      message: `the check failed: ${status} detail of ${code}`,
      status,
      code,
      retryable: false,
    });
  }
  // Simulate a client whose URL points at something other than the tallykeep API.
  for (const handler of [
    (_, response) => response.end("<h1>"),
    (_, response) => json(response, 200, { ok: true }),
    (_, response) => json(response, 200, null),
    (_, response) => response.writeHead(404).end("Not Found"),
    (_, response) => response.writeHead(308, { Location: "https://elsewhere/" }).end(),
  ]) {
    const client = await withNode(handler);
    await assert.rejects(client.check({ identifier: "a", type: "login", limits: LIMIT }), {
      name: "TallykeepError",
      message: /is the endpoint a tallykeep node/,
    });
    const limiter = rateLimitBinding(client, { namespaceId: "1001", simple: { limit: 1, period: 60 } });
    await assert.rejects(limiter.limit({ key: "a" }), { name: "TallykeepError" });
  }
  assert.deepEqual(lines(), []);
});

test("an invalid limit, cost, identifier or type throws a TypeError", async () => {
  const client = new Client({ endpoints: ["http://127.0.0.1:1"] });
  const configs = [
    [null, /requests/],
    [{}, /requests/],
    [{ requests: -1, windowMs: 1 }, /requests/],
    [{ requests: 1.5, windowMs: 1 }, /requests/],
    [{ requests: 2 ** 53, windowMs: 1 }, /requests/],
    [{ requests: "1", windowMs: 1 }, /requests/],
    [{ requests: 1 }, /windowMs/],
    [{ requests: 1, windowMs: 0 }, /windowMs/],
    [{ requests: 1, windowMs: 34_560_000_001 }, /windowMs/],
    [{ requests: 1, window: "1s" }, /windowMs/],
    [{ requests: 1, period: "decade" }, /period must be one of day, week, month/],
    [{ requests: 1, period: "week", anchorDay: 8 }, /anchorDay must be an integer from 1 to 7/],
    [{ requests: 1, period: "day", anchorDay: 1 }, /anchorDay is only for a week or a month/],
    [{ ...LIMIT, algorithm: "leaky-bucket" }, /algorithm/],
    [{ ...LIMIT, burst: 1 }, /burst/],
    [{ ...LIMIT, name: "" }, /name/],
    [{ ...LIMIT, name: "é".repeat(33) }, /name must be a string of 1 to 64 bytes/],
    [{ ...LIMIT, algorithm: "token-bucket", burst: 0 }, /burst/],
    [[LIMIT, {}], /requests/],
    [[], /1 to 8 limits/],
    [Array(9).fill(LIMIT), /1 to 8 limits/],
    [[LIMIT, LIMIT], /different names/],
  ];
  for (const [limits, message] of configs) {
    await assert.rejects(client.check({ identifier: "a", type: "login", limits }), { name: "TypeError", message });
  }
  for (const cost of [null, -1, NaN, "1", { tokens: "1" }]) {
    await assert.rejects(client.charge({ identifier: "a", type: "login", limits: LIMIT, cost }), {
      name: "TypeError",
      message: /cost/,
    });
    await assert.rejects(client.refund({ identifier: "a", type: "login", amount: cost }), {
      name: "TypeError",
      message: /amount/,
    });
  }
  for (const unresolved of [Promise.resolve(1), { then() {} }, () => 1]) {
    await assert.rejects(client.check({ identifier: unresolved, type: "login", limits: LIMIT }), {
      name: "TypeError",
      message: /^identifier/,
    });
    await assert.rejects(client.check({ identifier: "a", type: "login", limits: LIMIT, cost: unresolved }), {
      name: "TypeError",
      message: /^cost/,
    });
  }
  for (const type of ["", null, "x".repeat(513), "a\n", "a\ud800"]) {
    await assert.rejects(client.check({ identifier: "a", type, limits: LIMIT }), {
      name: "TypeError",
      message: /type/,
    });
  }
});

test("checkRateLimit returns allowed, remaining and resetTime, and adds retryAfter to every denial", async (t) => {
  captureErrors(t);
  const resetTime = Date.now() + 3_600_000;
  t.mock.method(Date, "now", () => resetTime - 44_500);
  const denied = { allowed: false, remaining: 0, resetTime };
  const responses = {
    allowed: { ...ALLOWED, limit: 2 },
    denied: { ...denied, retryAfter: 3, retryAfterMs: 2_500 },
    never: denied,
    full: { status: 507, code: "objects_full" },
  };
  const node = await startCheckNode(t, ({ identifier }) => responses[identifier]);
  const client = new Client({ endpoints: [node.endpoint], limiterBinding: "LIMITS", timeoutMs: 60_000 });
  const env = durableObjects({ client });
  const [, ...results] = await Promise.all([
    client.check({ identifier: "full", type: "api", limits: LIMIT }),
    ...Object.keys(responses).map((identifier) => checkRateLimit(env, identifier, "api", LIMIT)),
  ]);
  assert.deepEqual(results, [
    ALLOWED,
    { ...denied, retryAfter: 3 },
    { ...denied, retryAfter: 45 },
    { allowed: true, remaining: 0, resetTime: Date.now() + LIMIT.windowMs, counted: false },
  ]);
  assert.deepEqual(
    node.requests.map(({ path }) => path),
    ["/check/batch?binding=LIMITS"],
  );
});

test("checks without a type are counted by their identifier alone", async () => {
  const client = new Client({ url: cluster.url, timeoutMs: 60_000 });
  const check = async () => (await client.check({ identifier: "untyped", limits: LIMIT })).remaining;
  assert.deepEqual([await check(), await check()], [1, 0]);
  await client.reset({ identifier: "untyped" });
  assert.equal(await check(), 1);
});

test("rateLimitHeaders returns the X-RateLimit and Retry-After headers", () => {
  const denied = { allowed: false, remaining: 0, resetTime: 1634567890000, retryAfter: 45 };
  const reset = "2021-10-18T14:38:10.000Z";
  assert.deepEqual(rateLimitHeaders(ALLOWED), { "X-RateLimit-Remaining": "95", "X-RateLimit-Reset": reset });
  assert.deepEqual(rateLimitHeaders(denied), {
    "X-RateLimit-Remaining": "0",
    "X-RateLimit-Reset": reset,
    "Retry-After": "45",
  });
  assert.equal(rateLimitHeaders({ ...denied, retryAfter: undefined })["Retry-After"], undefined);
  assert.equal(rateLimitHeaders(ALLOWED, LIMIT)["X-RateLimit-Limit"], "2");
  const limits = [
    { name: null, limit: 5, ...ALLOWED },
    { name: "tokens", limit: 20, ...denied },
  ];
  assert.equal(rateLimitHeaders({ ...denied, limits })["X-RateLimit-Limit"], "20");
});

test("rateLimitHeaders reveals neither skipped limits nor the name of a policy's only limit", () => {
  const build = (limits) =>
    rateLimitHeaders({ ...ALLOWED, limits }, undefined, { standardHeaders: "draft-12", type: "api" });
  const tokens = { name: "tokens", limit: 100, held: 3, ...ALLOWED };
  const calls = { name: "calls", limit: 200, ...ALLOWED };
  const skipped = { ...tokens, name: "images", skipped: true };
  for (const limits of [[tokens], [tokens, skipped], [skipped]]) assert.deepEqual(build(limits), build(undefined));
  assert.deepEqual(build([calls, tokens, skipped]), build([calls, tokens]));
  assert.deepEqual(build([{ ...tokens, soft: true }, skipped]), {});
});

test("the IETF draft headers report each limit's name, remaining quota and reset time", async (t) => {
  const now = 1634567890000;
  t.mock.method(Date, "now", () => now);
  const standard = (result, limits, type = "api") => {
    const headers = rateLimitHeaders(result, limits, { standardHeaders: "draft-12", type });
    assert.equal(headers["X-RateLimit-Remaining"], String(result.remaining));
    return [headers["RateLimit-Policy"], headers.RateLimit];
  };
  const allowed = { allowed: true, remaining: 99, resetTime: now + 41_001 };
  const denied = { allowed: false, remaining: 0, resetTime: now + 60_000, retryAfter: 1 };
  const LIMIT = { requests: 100, windowMs: 60_000 };
  assert.deepEqual(standard(allowed, LIMIT), ['"api";q=100;w=60', '"api";a=99;w=42']);
  assert.deepEqual(standard(allowed, { requests: 100, window: 60_000 }), standard(allowed, LIMIT));
  assert.deepEqual(standard(denied, { ...LIMIT, name: "burst" }), ['"burst";q=100;w=60', '"burst";a=0;w=1']);
  // If the caller passes no limits, the `RateLimit-Policy` header is omitted.
  assert.deepEqual(standard(allowed), [undefined, '"api";a=99;w=42']);
  const limits = [
    { name: null, limit: 100, ...allowed },
    { name: "tokens", limit: 20, ...denied },
  ];
  const [unnamed] = standard(allowed, [LIMIT, { requests: 900, windowMs: 3_600_000 }]);
  assert.equal(unnamed, '"api";q=100;w=60, "api-2";q=900;w=3600');
  const bucket = { requests: 9_000, windowMs: 60_000, algorithm: "token-bucket", burst: 20, name: "tokens" };
  assert.deepEqual(standard({ ...denied, limits }, [LIMIT, bucket]), [
    '"api";q=100;w=60, "tokens";q=9000;w=60',
    '"api";a=99;w=42, "tokens";a=0;w=1',
  ]);

  // Extreme values must be adjusted to fit the header syntax:
  // - Windows are rounded up to at least one second.
  // - Integers are capped at 15 digits.
  // - Names are escaped to ASCII.
  const all = { ...allowed, remaining: Number.MAX_SAFE_INTEGER, resetTime: now };
  const most = { requests: Number.MAX_SAFE_INTEGER, windowMs: 1 };
  assert.deepEqual(standard(all, most, 'a"\\é€'), [
    String.raw`"a\"\\%C3%A9%E2%82%AC";q=999999999999999;w=1`,
    String.raw`"a\"\\%C3%A9%E2%82%AC";a=999999999999999;w=1`,
  ]);
  // Calendar and concurrency limits have no fixed window length, so the header omits the `w` parameter.
  assert.equal(standard(allowed, { requests: 5, period: "month" })[0], '"api";q=5');
  assert.equal(standard(allowed, { requests: 4, algorithm: "concurrency" })[0], '"api";q=4;qu="concurrent-requests"');

  assert.deepEqual(
    Object.keys(rateLimitHeaders(allowed, LIMIT, { type: "api" })).filter((name) => !name.startsWith("X-")),
    [],
  );
  const draft8 = { standardHeaders: "draft-8", type: "api" };
  assert.throws(() => rateLimitHeaders(allowed, LIMIT, draft8), {
    name: "TypeError",
    message: /standardHeaders must be one of draft-12/,
  });
});

test("rateLimitBinding counts requests per namespace and key", async (t) => {
  const client = new Client({ url: cluster.url });
  const options = { namespaceId: "1001", simple: { limit: 2, period: 60 } };
  const env = { MY_LIMITER: rateLimitBinding(client, options), SAME: rateLimitBinding(client, options) };
  const other = rateLimitBinding(client, { ...options, namespaceId: "1002" });
  assert.deepEqual(await env.MY_LIMITER.limit({ key: "user" }), { success: true });
  assert.deepEqual(await env.SAME.limit({ key: "user", delta: 1 }), { success: true });
  assert.deepEqual(await env.MY_LIMITER.limit({ key: "user" }), { success: false });
  assert.deepEqual(await env.MY_LIMITER.limit({ key: "another" }), { success: true });
  assert.deepEqual(await other.limit({ key: "user" }), { success: true });
  for (const keys of [
    [7, "7", 7],
    [undefined, null, ""],
  ]) {
    for (const [index, key] of keys.entries()) assert.deepEqual(await other.limit({ key }), { success: index < 2 });
  }
  await assert.rejects(env.MY_LIMITER.limit({ key: "user", delta: 2 }), { name: "TypeError", message: /delta/ });
});
