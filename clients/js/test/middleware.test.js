/** Tests the Express and Hono middlewares in real servers. */

import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import test from "node:test";

import express from "express";
import { Hono } from "hono";
import { Client, networkOf } from "tallykeep-client";
import { rateLimit as expressLimit } from "tallykeep-client/express";
import { rateLimit as honoLimit } from "tallykeep-client/hono";

import { captureErrors } from "./support/console.js";
import { startCheckNode, deadEndpoint, startFakeNode, problem } from "./support/fake.js";
import { installCluster } from "./support/installed.js";
import { serve } from "./support/serve.js";

const cluster = await installCluster(test);
await cluster.run("policy", "put", "model", "tokens=1000/year,metered");
await cluster.run("policy", "put", "prepaid", "tokens=0/year,metered");
const admin = new Client({ url: await cluster.createToken(["admin", "billing"], "--connection-string") });

const LIMIT = { requests: 2, windowMs: 60_000 };

/** Asserts that two requests are allowed and the third is denied, each with the correct headers. */
async function assertLimited(get) {
  for (const remaining of ["1", "0"]) {
    const response = await get();
    assert.equal(response.status, 200);
    assert.equal(await response.text(), "hello");
    assert.equal(response.headers.get("x-ratelimit-limit"), "2");
    assert.equal(response.headers.get("x-ratelimit-remaining"), remaining);
    assert.ok(Date.parse(response.headers.get("x-ratelimit-reset")) > Date.now());
    assert.equal(response.headers.get("retry-after"), null);
  }
  const denied = await get();
  assert.equal(denied.status, 429);
  assert.equal(await denied.text(), "Rate limit exceeded");
  assert.equal(denied.headers.get("x-ratelimit-remaining"), "0");
  assert.ok(Number(denied.headers.get("retry-after")) >= 1);
}

test("the Express middleware limits requests per IP address unless it is given an identifier", async (t) => {
  const client = new Client({ url: cluster.url });
  const app = express();
  app.get("/ip", expressLimit({ client, type: "ip", limits: LIMIT }), (_, response) => response.send("hello"));
  const byKey = expressLimit({ client, type: "key", limits: LIMIT, identifier: (request) => request.get("X-Api-Key") });
  app.get("/key", byKey, (_, response) => response.send("hello"));
  const broken = expressLimit({
    client,
    type: "key",
    limits: LIMIT,
    identifier: () => {
      throw new Error("mine");
    },
  });
  app.get("/broken", broken, (_, response) => response.send("hello"));
  // eslint-disable-next-line no-unused-vars
  app.use((error, request, response, next) => response.status(500).send(error.message));
  const url = await serve(t, app);

  await assertLimited(() => fetch(`${url}/ip`));
  await assertLimited(() => fetch(`${url}/key`, { headers: { "X-Api-Key": "one" } }));
  await assertLimited(() => fetch(`${url}/key`, { headers: { "X-Api-Key": "two" } }));
  // Requests without an X-Api-Key header have no identifier, so they all share one count.
  await assertLimited(() => fetch(`${url}/key`));
  const response = await fetch(`${url}/broken`);
  assert.deepEqual([response.status, await response.text()], [500, "mine"]);
});

test("Express counts an IPv6 network as one user, and each IPv4 address separately", async (t) => {
  const client = new Client({ url: cluster.url });
  const app = express().set("trust proxy", "loopback");
  app.use(expressLimit({ client, type: "ip", limits: LIMIT }), (_, response) => response.send("hello"));
  const url = await serve(t, app);
  const clients = [
    ["2001:db8::1", "2001:db8::2", "2001:db8:0:0:a:b:c:d"],
    ["2001:db8:0:1::1", "2001:db8:0:1::2", "2001:db8:0:1::3"],
    ["1.2.3.4", "::ffff:1.2.3.4", "1.2.3.4:5678"],
    ["::ffff:1.2.3.5", "::ffff:102:305", "9.9.9.9, 1.2.3.5"],
  ];
  for (const addresses of clients) {
    await assertLimited(() =>
      fetch(`${url}/?${addresses.length}`, { headers: { "X-Forwarded-For": addresses.pop() } }),
    );
  }
});

test("networkOf maps an IPv6 address to its network for a custom prefix length", () => {
  for (const [prefixLength, network] of [
    [64, "2001:db8:1:2ff::/64"],
    [63, "2001:db8:1:2fe::/63"],
    [56, "2001:db8:1:200::/56"],
    [48, "2001:db8:1:0::/48"],
    [20, "2001:0:0:0::/20"],
    [1, "0:0:0:0::/1"],
  ]) {
    assert.equal(networkOf("2001:db8:1:2ff:a:b:c:d", { prefixLength }), network);
    assert.equal(networkOf("::ffff:1.2.3.4", { prefixLength }), "1.2.3.4");
  }
  for (const prefixLength of [0, 65, 56.5, "56"])
    assert.throws(() => networkOf("1.2.3.4", { prefixLength }), TypeError);
});

test("the middleware passes errors to next(), because Express 4 ignores rejected promises", async () => {
  const client = new Client({ endpoints: ["http://127.0.0.1:1"] });
  const error = new Error("mine");
  const limit = expressLimit({
    client,
    type: "a",
    limits: LIMIT,
    identifier: () => {
      throw error;
    },
  });
  const forwarded = [];
  await limit({}, {}, (thrown) => forwarded.push(thrown));
  assert.deepEqual(forwarded, [error]);
});

/**
 * Starts a test application for each framework. Each item of `all` configures one rate limit middleware. The result is
 * a function that sends a request to the application.
 */
const servers = {
  Express: async (t, ...all) => {
    const app = express();
    app.get("/", ...all.map(expressLimit), (_, response) => response.send("hello"));
    // Take the status from the error, to behave like Express's default error handler.
    app.use((error, request, response, next) =>
      response.status(error.status ?? error.statusCode ?? 500).send(`${error.name}: ${error.message}`),
    );
    const url = await serve(t, app);
    return (plan = "free") => fetch(url, { headers: { "X-Plan": plan } });
  },
  Hono: async (t, ...all) => {
    const app = new Hono();
    for (const options of all) app.use(honoLimit({ identifier: () => "a", ...options }));
    app.get("/", (c) => c.text("hello"));
    app.onError((error, c) => c.text(`${error.name}: ${error.message}`, 500));
    return async (plan = "free") => app.request("/", { headers: { "X-Plan": plan } });
  },
};

/** Returns a response's status and rate limit headers. */
function summarize({ status, headers }) {
  return { status, ...Object.fromEntries([...headers].filter(([name]) => /ratelimit|retry/.test(name))) };
}

/**
 * Returns middleware options that enable the IETF draft's RateLimit headers. The identifier is random, so that the
 * middleware shares its count with no other middleware.
 */
function createOptions(client, type, requests, windowMs = 600_000) {
  const identifier = randomUUID();
  return { client, type, limits: { requests, windowMs }, identifier: () => identifier, standardHeaders: "draft-12" };
}

const planOf = { Express: (request) => request.get("X-Plan"), Hono: (c) => c.req.header("X-Plan") };

for (const [name, start] of Object.entries(servers)) {
  test(`${name}: each identifier returned by an async function has its own count`, async (t) => {
    const identifier = async (request) => planOf[name](request);
    const client = new Client({ url: cluster.url });
    const get = await start(t, { client, type: name, limits: LIMIT, identifier });
    for (const plan of ["free", "gold"]) await assertLimited(() => get(plan));
  });

  test(`${name}: in an outage, fallback "local" enforces the limit, "allow" returns 200, "deny" 429`, async (t) => {
    captureErrors(t);
    const endpoints = [await deadEndpoint()];
    for (const [fallback, statuses] of [
      ["local", [200, 200, 429]],
      ["allow", [200, 200, 200]],
      ["deny", [429, 429, 429]],
    ]) {
      const get = await start(t, { client: new Client({ endpoints, fallback }), type: "api", limits: LIMIT });
      for (const status of statuses) {
        assert.deepEqual(summarize(await get()), { status, ...(status === 429 && { "retry-after": "1" }) }, fallback);
      }
    }
  });

  test(`${name}: the status and the default body say why a request is denied`, async (t) => {
    captureErrors(t);
    const client = new Client({ url: cluster.url });
    const offline = new Client({ endpoints: [await deadEndpoint()] });
    const identifier = () => `blocked in ${name}`;
    await admin.changeTerms({ identifier: identifier(), type: "model", block: {} });
    await admin.changeTerms({ identifier: identifier(), type: "own", block: {} });
    for (const [options, status, body] of [
      [{ client, type: "prepaid" }, 402, "Insufficient credits"],
      [{ client, type: "model", identifier }, 403, "Access blocked"],
      [{ client, type: "own", identifier, limits: LIMIT }, 403, "Access blocked"],
      [{ client: offline, type: "model" }, 429, "Rate limiter outage, try again shortly"],
      [{ client, type: "prepaid", message: "Mine" }, 402, "Mine"],
      [{ client, type: "model", identifier, message: ({ reason }) => ({ reason }) }, 403, '{"reason":"blocked"}'],
    ]) {
      const response = await (await start(t, createOptions(client, "api", 9), options))();
      assert.deepEqual([response.status, await response.text()], [status, body]);
    }
  });

  test(`${name}: a block is a 403 even if an earlier middleware's limit makes the caller wait longer`, async (t) => {
    const client = new Client({ url: cluster.url });
    const account = { identifier: `suspended in ${name}`, type: "model" };
    await admin.changeTerms({ ...account, block: { expiresTime: Date.now() + 600_000 } });
    const blocked = { client, type: "model", identifier: () => account.identifier };
    const response = await (await start(t, createOptions(client, "api", 1, 3_600_000), blocked))();
    assert.deepEqual([response.status, await response.text()], [403, "Access blocked"]);
    assert.ok(Number(response.headers.get("retry-after")) > 3_000);
  });

  test(`${name}: a denial has no Retry-After header if a retry could never succeed`, async (t) => {
    captureErrors(t);
    const [live, dead] = [new Client({ url: cluster.url }), new Client({ endpoints: [await deadEndpoint()] })];
    for (const client of [live, dead]) {
      for (const cost of [3, -1, { unknown: 1 }]) {
        const get = await start(t, { ...createOptions(client, "api", 2), cost: () => cost });
        assert.deepEqual(summarize(await get()), { status: 429 });
      }
      const closed = summarize(await (await start(t, createOptions(client, "api", 0)))());
      assert.deepEqual([closed.status, closed["retry-after"]], [429, undefined]);
    }
    const get = await start(t, { client: live, type: "model", identifier: () => "a", cost: () => ({ tokens: 1_001 }) });
    const denied = summarize(await get());
    assert.deepEqual([denied.status, denied["retry-after"], denied["x-ratelimit-remaining"]], [402, undefined, "1000"]);
  });

  test(`${name}: Retry-After is one second if a request is denied only because of an open reservation`, async (t) => {
    const client = new Client({ url: cluster.url });
    const { reservation } = await client.reserve({ identifier: name, type: "model", cost: { tokens: 900 } });
    const options = { client, type: "model", identifier: () => name, standardHeaders: "draft-12" };
    const get = await start(t, { ...options, cost: () => ({ tokens: 200 }) });
    const denied = summarize(await get());
    assert.deepEqual([denied.status, denied["retry-after"]], [429, "1"]);
    assert.match(denied.ratelimit, /;a=100;w=1$/);
    await reservation.release();
    assert.equal((await get()).status, 200);
  });

  test(`${name}: with several middlewares, the X-RateLimit headers describe the strictest limit`, async (t) => {
    const client = new Client({ url: cluster.url });
    for (const order of [(all) => all, (all) => all.reverse()]) {
      const soft = { ...createOptions(client, "soft"), limits: { requests: 1, windowMs: 600_000, soft: true } };
      const get = await start(t, ...order([createOptions(client, "api", 9), soft, createOptions(client, "login", 1)]));
      const allowed = summarize(await get());
      assert.deepEqual(
        [allowed.status, allowed["x-ratelimit-limit"], allowed["x-ratelimit-remaining"]],
        [200, "1", "0"],
      );
      assert.equal(allowed["ratelimit-policy"], order(['"api";q=9;w=600', '"login";q=1;w=600']).join(", "));
      assert.equal(allowed.ratelimit.replace(/;w=\d+/g, ""), order(['"api";a=8', '"login";a=0']).join(", "));
      const denied = summarize(await get());
      assert.deepEqual([denied.status, denied["x-ratelimit-limit"], denied["x-ratelimit-remaining"]], [429, "1", "0"]);
      assert.match(denied.ratelimit, new RegExp(`"login";a=0;w=${denied["retry-after"]}$`));
    }
  });

  test(`${name}: two limits of one type both hold, and the standard headers list the stricter one`, async (t) => {
    const hourly = createOptions(new Client({ url: cluster.url }), "api", 2, 3_600_000);
    const get = await start(t, hourly, { ...hourly, limits: { requests: 100, windowMs: 60_000 } });
    for (const [status, remaining] of [
      [200, 1],
      [200, 0],
      [429, 0],
    ]) {
      const response = summarize(await get());
      assert.deepEqual([response.status, response["ratelimit-policy"]], [status, '"api";q=2;w=3600']);
      assert.match(response.ratelimit, new RegExp(`^"api";a=${remaining};w=3\\d{3}$`));
    }
  });

  test(`${name}: a middleware with no quota to report removes an earlier one's rate limit headers`, async (t) => {
    captureErrors(t);
    const client = new Client({ url: cluster.url });
    const endpoints = [await deadEndpoint()];
    for (const [later, expected] of [
      [createOptions(new Client({ endpoints, fallback: "deny" }), "login", 1), { status: 429, "retry-after": "1" }],
      [createOptions(new Client({ endpoints }), "login", 1), { status: 200 }],
      [{ ...createOptions(client, "login", 1), cost: () => 2 }, { status: 429 }],
    ]) {
      const get = await start(t, createOptions(client, "api", 9), later);
      assert.deepEqual(summarize(await get()), expected);
    }
    const unlisted = { ...createOptions(client, "login", 1), standardHeaders: undefined };
    const get = await start(t, createOptions(client, "api", 9), unlisted);
    assert.match(summarize(await get()).ratelimit, /^"api";a=8;w=\d+$/);
    const denied = summarize(await get());
    assert.deepEqual([denied.status, denied["x-ratelimit-remaining"], denied.ratelimit], [429, "0", undefined]);
  });

  test(`${name}: with two middlewares, Retry-After is long enough for both exhausted limits to recover`, async (t) => {
    const client = new Client({ url: cluster.url });
    // The bucket gains one token per hour, so Retry-After must be one hour, although the window is two hours long.
    const limits = { requests: 2, windowMs: 7_200_000, algorithm: "token-bucket" };
    const login = { ...createOptions(client, "login", 1), message: ({ retryAfter }) => `${retryAfter}` };
    const get = await start(t, { ...createOptions(client, "api"), limits }, login);
    assert.equal((await get()).status, 200);
    const response = await get();
    const { status, "retry-after": waitS, "x-ratelimit-limit": limit } = summarize(response);
    assert.deepEqual([status, limit, await response.text()], [429, "2", waitS]);
    assert.ok(Number(waitS) > 3_000 && Number(waitS) <= 3_600, waitS);
  });

  test(`${name}: Retry-After is extended if an earlier middleware has too little quota left to allow a retry`, async (t) => {
    const client = new Client({ url: cluster.url });
    const hourly = { ...createOptions(client, "api"), limits: { requests: 13, windowMs: 3_600_000 }, cost: () => 5 };
    const get = await start(t, hourly, createOptions(client, "login", 1));
    assert.equal((await get()).status, 200);
    const { status, "retry-after": waitS, "x-ratelimit-limit": limit } = summarize(await get());
    assert.deepEqual([status, limit], [429, "13"]);
    assert.ok(Number(waitS) > 3_000 && Number(waitS) <= 3_601, waitS);
  });

  test(`${name}: a configuration error results in a 500 response`, async (t) => {
    for (const [status, code] of [
      [400, "no_policy"],
      [401, "unauthenticated"],
      [403, "scope_missing"],
    ]) {
      const node = await startFakeNode(t, (_, response) => problem(response, status, code));
      const get = await start(t, { client: new Client({ endpoints: [node.endpoint] }), type: "api" });
      const response = await get();
      assert.equal(response.status, 500);
      assert.equal(await response.text(), `TallykeepError: the check failed: ${status} detail of ${code}`);
    }
  });

  test(`${name}: the standardHeaders option adds the RateLimit and RateLimit-Policy headers`, async (t) => {
    const client = new Client({ url: cluster.url });
    const limits = [LIMIT, { requests: 9, windowMs: 3_600_000, name: "hour" }];
    const get = await start(t, { client, type: "api", limits, identifier: () => name, standardHeaders: "draft-12" });
    for (const [status, remaining] of [
      [200, 1],
      [200, 0],
      [429, 0],
    ]) {
      const { status: actual, headers } = await get();
      assert.equal(actual, status);
      assert.equal(headers.get("ratelimit-policy"), '"api";q=2;w=60, "hour";q=9;w=3600');
      assert.match(
        headers.get("ratelimit"),
        new RegExp(`^"api";a=${remaining};w=(60|5\\d), "hour";a=${7 + remaining};w=3\\d{3}$`),
      );
      assert.equal(headers.get("x-ratelimit-limit"), "2");
    }
  });

  test(`${name}: a denied request gets the custom message, and a skipped request is not counted`, async (t) => {
    const denied = { allowed: false, remaining: 0, resetTime: 1634567890000, retryAfter: 45 };
    const node = await startCheckNode(t, () => denied);
    const client = new Client({ endpoints: [node.endpoint] });
    const skip = async (request) => planOf[name](request) === "gold";
    const message = async ({ retryAfter }, request) => ({ plan: planOf[name](request), retryAfter });
    const get = await start(t, { client, type: "api", limits: LIMIT, skip, message });
    const deniedResponse = await get();
    assert.deepEqual([deniedResponse.status, await deniedResponse.json()], [429, { plan: "free", retryAfter: 45 }]);
    assert.match(deniedResponse.headers.get("content-type"), /^application\/json/);
    assert.equal(deniedResponse.headers.get("retry-after"), "45");
    const skipped = await get("gold");
    assert.deepEqual(
      [skipped.status, await skipped.text(), skipped.headers.get("x-ratelimit-limit")],
      [200, "hello", null],
    );
    assert.equal(node.requests.length, 1);

    const getText = await start(t, { client, type: "api", limits: LIMIT, message: "Slow down" });
    assert.equal(await (await getText()).text(), "Slow down");
  });

  test(`${name}: limits can be computed per request, and default to the stored policy`, async (t) => {
    const node = await startCheckNode(t, () => ({ allowed: true, remaining: 4, resetTime: 1634567890000 }));
    const limits = async (request) => (planOf[name](request) === "gold" ? LIMIT : undefined);
    const cost = async (request) => (planOf[name](request) === "gold" ? undefined : 5);
    const get = await start(t, { client: new Client({ endpoints: [node.endpoint] }), type: "api", limits, cost });
    const [gold, free] = [await get("gold"), await get("free")];
    assert.deepEqual(
      [gold, free].map(({ headers }) => headers.get("x-ratelimit-limit")),
      ["2", null],
    );
    assert.deepEqual(
      [gold, free].map(({ headers }) => headers.get("x-ratelimit-remaining")),
      ["4", "4"],
    );
    const [first, second] = node.requests.map(({ body }) => JSON.parse(body).checks[0]);
    assert.deepEqual([first.config, first.type, second.config, second.type], [LIMIT, "api", undefined, "api"]);
    assert.deepEqual([first.cost, second.cost], [undefined, 5]);
  });
}

test("the Hono middleware adds rate limit headers even to hand-built and immutable responses", async (t) => {
  const client = new Client({ url: cluster.url });
  const identifier = (c) => c.req.header("CF-Connecting-IP");
  const app = new Hono();
  app.use("/own/*", honoLimit({ client: (c) => c.env.client, type: "own", limits: LIMIT, identifier }));
  app.use("/given/*", honoLimit({ client, type: "given", limits: LIMIT, identifier }));
  app.get("/own/text", (c) => c.text("hello"));
  // These handlers return a hand-built response, and a response with immutable headers.
  app.get("/given/response", () => new Response("hello"));
  app.get("/given/fixed", () => fetch("data:text/plain,hello"));

  const get = (path, ip, bindings) => async () => app.request(path, { headers: { "CF-Connecting-IP": ip } }, bindings);
  await assertLimited(get("/own/text", "1.1.1.1", { client }));
  await assertLimited(get("/given/response", "1.1.1.1"));
  await assertLimited(get("/given/fixed", "2.2.2.2"));
});

test("the Hono middleware does not overwrite the headers of a denial returned by the handler", async () => {
  const app = new Hono();
  app.use(honoLimit(createOptions(new Client({ url: cluster.url }), "api", 9)));
  app.get("/:status", (c) => c.text("denied", Number(c.req.param("status")), { "X-RateLimit-Remaining": "0" }));
  for (const status of [402, 403, 429]) {
    assert.deepEqual(summarize(await app.request(`/${status}`)), { status, "x-ratelimit-remaining": "0" });
  }
});

test("creating a middleware with invalid options throws a TypeError", () => {
  const client = new Client({ endpoints: ["http://127.0.0.1:1"] });
  for (const options of [
    { client, type: "", limits: LIMIT },
    { client, type: "a", limits: { requests: 1 } },
    { client, type: "a", limits: { requests: 1, algorithm: "concurrency" } },
    { client, type: "a", limits: [LIMIT, { requests: 1, algorithm: "concurrency" }] },
    { client: null, type: "a", limits: LIMIT },
    { client: {}, type: "a", limits: LIMIT },
    { client, type: "a", limits: LIMIT, failOpen: false },
    { client, type: "a", limits: LIMIT, identifier: "ip" },
    { client, type: "a", limits: LIMIT, cost: 5 },
    { client, type: "a", limits: LIMIT, skip: true },
    { client, type: "a", limits: LIMIT, message: 7 },
    { client, type: "a", limits: LIMIT, standardHeaders: true },
  ]) {
    assert.throws(() => expressLimit(options), TypeError);
  }
  assert.throws(() => honoLimit({ client, type: "a" }), { name: "TypeError", message: /identifier/ });
  assert.throws(() => honoLimit({ type: "a", identifier: () => "a" }), { name: "TypeError", message: /client/ });
  assert.throws(() => honoLimit({ client, type: "a", limits: {}, identifier: () => "a" }), TypeError);
});

test("a denial has the reason insufficient_credits if an earlier middleware's metered limit is exhausted", async () => {
  const createLimit = (decision) => {
    const fetch = async () => Response.json({ results: [{ resetTime: Date.now() + 3_600_000, ...decision }] });
    const client = new Client({ endpoints: ["http://node"], fetch, timeoutMs: 60_000 });
    return honoLimit({ client, type: "t", identifier: () => "a", cost: () => 600, message: ({ reason }) => reason });
  };
  const tokens = { name: "tokens", allowed: true, limit: 1_000, remaining: 400, held: 0 };
  const app = new Hono().use(
    createLimit({ status: 200, allowed: true, remaining: 400, limits: [tokens] }),
    createLimit({ status: 429, allowed: false, remaining: 0, retryAfter: 1 }),
  );
  const response = await app.request("/");
  assert.deepEqual([response.status, await response.text()], [402, "insufficient_credits"]);
});
