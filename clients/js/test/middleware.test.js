/** The Express and Hono middlewares, in real servers. */

import assert from "node:assert/strict";
import test from "node:test";

import express from "express";
import { Hono } from "hono";
import { durableObjects } from "tallykeep-client";
import { rateLimit as expressLimit } from "tallykeep-client/express";
import { rateLimit as honoLimit } from "tallykeep-client/hono";

import { errorLines } from "./support/console.js";
import { checkingNode, deadEndpoint, fakeNode, problem } from "./support/fake.js";
import { installCluster } from "./support/installed.js";
import { serve } from "./support/serve.js";

const cluster = await installCluster(test);

const CONFIG = { requests: 2, windowMs: 60_000 };

/** The guide's answers to two requests that are allowed and one that is not. */
async function assertLimited(get) {
  for (const remaining of ["1", "0"]) {
    const answer = await get();
    assert.equal(answer.status, 200);
    assert.equal(await answer.text(), "hello");
    assert.equal(answer.headers.get("x-ratelimit-limit"), "2");
    assert.equal(answer.headers.get("x-ratelimit-remaining"), remaining);
    assert.ok(Date.parse(answer.headers.get("x-ratelimit-reset")) > Date.now());
    assert.equal(answer.headers.get("retry-after"), null);
  }
  const denied = await get();
  assert.equal(denied.status, 429);
  assert.equal(await denied.text(), "Rate limit exceeded");
  assert.equal(denied.headers.get("x-ratelimit-remaining"), "0");
  assert.ok(Number(denied.headers.get("retry-after")) >= 1);
}

test("Express", async (t) => {
  const env = durableObjects({ url: cluster.url });
  const app = express();
  app.get("/ip", expressLimit({ env, type: "ip", config: CONFIG }), (_, response) => response.send("hello"));
  const byKey = expressLimit({ env, type: "key", config: CONFIG, identifier: (request) => request.get("X-Api-Key") });
  app.get("/key", byKey, (_, response) => response.send("hello"));
  const broken = expressLimit({
    env,
    type: "key",
    config: CONFIG,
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
  // All requests without a key share one count.
  await assertLimited(() => fetch(`${url}/key`));
  const answer = await fetch(`${url}/broken`);
  assert.deepEqual([answer.status, await answer.text()], [500, "mine"]);
});

test("Express counts an IPv6 network as one client, and each IPv4 address by itself", async (t) => {
  const env = durableObjects({ url: cluster.url });
  const app = express().set("trust proxy", "loopback");
  app.use(expressLimit({ env, type: "ip", config: CONFIG }), (_, response) => response.send("hello"));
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

test("Express 4, which does not look at promises, is told of errors", async () => {
  const env = durableObjects({ endpoints: ["http://127.0.0.1:1"] });
  const error = new Error("mine");
  const limit = expressLimit({
    env,
    type: "a",
    config: CONFIG,
    identifier: () => {
      throw error;
    },
  });
  const told = [];
  await limit({}, {}, (given) => told.push(given));
  assert.deepEqual(told, [error]);
});

/** Both middlewares, each in front of a handler that says hello. The returned function sends a request with a plan. */
const servers = {
  Express: async (t, options) => {
    const app = express();
    app.get("/", expressLimit(options), (_, response) => response.send("hello"));
    // Express's own handler takes the status from the error too.
    app.use((error, request, response, next) =>
      response.status(error.status ?? error.statusCode ?? 500).send(`${error.name}: ${error.message}`),
    );
    const url = await serve(t, app);
    return (plan = "free") => fetch(url, { headers: { "X-Plan": plan } });
  },
  Hono: async (t, { bindings, ...options }) => {
    const app = new Hono();
    app.use(honoLimit({ identifier: () => "a", ...options }));
    app.get("/", (c) => c.text("hello"));
    app.onError((error, c) => c.text(`${error.name}: ${error.message}`, 500));
    return async (plan = "free") => app.request("/", { headers: { "X-Plan": plan } }, bindings);
  },
};
const planOf = { Express: (request) => request.get("X-Plan"), Hono: (c) => c.req.header("X-Plan") };

for (const [name, start] of Object.entries(servers)) {
  test(`${name}: an identifier that is looked up has its own count`, async (t) => {
    const identifier = async (request) => planOf[name](request);
    const env = durableObjects({ url: cluster.url });
    const get = await start(t, { env, type: name, config: CONFIG, identifier });
    for (const plan of ["free", "gold"]) await assertLimited(() => get(plan));
  });

  test(`${name}: in an outage the fallback decides, and a denial says when to come back`, async (t) => {
    errorLines(t);
    const endpoints = [await deadEndpoint()];
    for (const [fallback, statuses] of [
      ["local", [200, 200, 429]],
      ["allow", [200, 200, 200]],
      ["deny", [429, 429, 429]],
    ]) {
      const get = await start(t, { env: durableObjects({ endpoints, fallback }), type: "api", config: CONFIG });
      for (const status of statuses) {
        const { status: seen, headers } = await get();
        assert.deepEqual([seen, headers.has("retry-after")], [status, status === 429], fallback);
        assert.deepEqual(
          [...headers.keys()].filter((header) => header.includes("ratelimit")),
          [],
        );
      }
    }
  });

  test(`${name}: the application's own mistake is a 500 for its users`, async (t) => {
    for (const [status, code] of [
      [400, "no_policy"],
      [401, "unauthenticated"],
      [403, "scope_missing"],
    ]) {
      const node = await fakeNode(t, (_, response) => problem(response, status, code));
      const get = await start(t, { env: durableObjects({ endpoints: [node.endpoint] }), type: "api" });
      const answer = await get();
      assert.equal(answer.status, 500);
      assert.equal(await answer.text(), `TallykeepError: the check failed: ${status} detail of ${code}`);
    }
  });

  test(`${name}: the headers of the IETF's draft are added on request`, async (t) => {
    const env = durableObjects({ url: cluster.url });
    const config = [CONFIG, { requests: 9, windowMs: 3_600_000, name: "hour" }];
    const get = await start(t, { env, type: "api", config, identifier: () => name, standardHeaders: "draft-12" });
    for (const [status, left] of [
      [200, 1],
      [200, 0],
      [429, 0],
    ]) {
      const { status: seen, headers } = await get();
      assert.equal(seen, status);
      assert.equal(headers.get("ratelimit-policy"), '"api";q=2;w=60, "hour";q=9;w=3600');
      assert.match(
        headers.get("ratelimit"),
        new RegExp(`^"api";a=${left};w=(60|5\\d), "hour";a=${7 + left};w=3\\d{3}$`),
      );
      assert.equal(headers.get("x-ratelimit-limit"), "2");
    }
  });

  test(`${name}: a denied request gets a body of one's own, and a skipped one is not counted`, async (t) => {
    const denied = { allowed: false, remaining: 0, resetTime: 1634567890000, retryAfter: 45 };
    const node = await checkingNode(t, () => denied);
    const env = durableObjects({ endpoints: [node.endpoint] });
    const skip = async (request) => planOf[name](request) === "gold";
    const message = async ({ retryAfter }, request) => ({ plan: planOf[name](request), retryAfter });
    const get = await start(t, { env, type: "api", config: CONFIG, skip, message });
    const refused = await get();
    assert.deepEqual([refused.status, await refused.json()], [429, { plan: "free", retryAfter: 45 }]);
    assert.match(refused.headers.get("content-type"), /^application\/json/);
    assert.equal(refused.headers.get("retry-after"), "45");
    const skipped = await get("gold");
    assert.deepEqual(
      [skipped.status, await skipped.text(), skipped.headers.get("x-ratelimit-limit")],
      [200, "hello", null],
    );
    assert.equal(node.requests.length, 1);

    const getText = await start(t, { env, type: "api", config: CONFIG, message: "Slow down" });
    assert.equal(await (await getText()).text(), "Slow down");
  });

  test(`${name}: the limit may be the request's own, or the policy of the type`, async (t) => {
    const node = await checkingNode(t, () => ({ allowed: true, remaining: 4, resetTime: 1634567890000 }));
    const config = async (request) => (planOf[name](request) === "gold" ? CONFIG : undefined);
    const cost = async (request) => (planOf[name](request) === "gold" ? undefined : 5);
    const get = await start(t, { env: durableObjects({ endpoints: [node.endpoint] }), type: "api", config, cost });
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
    assert.deepEqual([first.config, first.type, second.config, second.type], [CONFIG, "api", undefined, "api"]);
    assert.deepEqual([first.cost, second.cost], [undefined, 5]);
  });
}

test("Hono", async (t) => {
  const env = durableObjects({ url: cluster.url });
  const identifier = (c) => c.req.header("CF-Connecting-IP");
  const app = new Hono();
  app.use("/own/*", honoLimit({ type: "own", config: CONFIG, identifier }));
  app.use("/given/*", honoLimit({ env, type: "given", config: CONFIG, identifier }));
  app.get("/own/text", (c) => c.text("hello"));
  // A response that the handler made itself, and one whose headers cannot be changed.
  app.get("/given/response", () => new Response("hello"));
  app.get("/given/fixed", () => fetch("data:text/plain,hello"));

  const get = (path, ip, bindings) => async () => app.request(path, { headers: { "CF-Connecting-IP": ip } }, bindings);
  await assertLimited(get("/own/text", "1.1.1.1", env));
  await assertLimited(get("/given/response", "1.1.1.1"));
  await assertLimited(get("/given/fixed", "2.2.2.2"));
});

test("Hono without the binding in the context's env is an error", async (t) => {
  const get = await servers.Hono(t, { type: "api", config: CONFIG, bindings: {} });
  const answer = await get();
  assert.equal(answer.status, 500);
  assert.match(await answer.text(), /^TypeError: env has no RATE_LIMITER/);
});

test("options out of bounds are TypeErrors at the start", () => {
  const env = durableObjects({ endpoints: ["http://127.0.0.1:1"] });
  for (const options of [
    { env, type: "", config: CONFIG },
    { env, type: "a", config: { requests: 1 } },
    { env: null, type: "a", config: CONFIG },
    { env: {}, type: "a", config: CONFIG },
    { env, type: "a", config: CONFIG, failOpen: false },
    { env, type: "a", config: CONFIG, identifier: "ip" },
    { env, type: "a", config: CONFIG, cost: 5 },
    { env, type: "a", config: CONFIG, skip: true },
    { env, type: "a", config: CONFIG, message: 7 },
    { env, type: "a", config: CONFIG, standardHeaders: true },
  ]) {
    assert.throws(() => expressLimit(options), TypeError);
  }
  assert.throws(() => honoLimit({ type: "a", config: CONFIG }), { name: "TypeError", message: /identifier/ });
  assert.throws(() => honoLimit({ type: "a", config: {}, identifier: () => "a" }), TypeError);
});
