/** Tests tallykeep's stores for third-party rate limiting libraries. Each library runs in a real web server. */

import "reflect-metadata";

import assert from "node:assert/strict";
import test from "node:test";

import fastifyRateLimit from "@fastify/rate-limit";
import { Controller, Get, Module } from "@nestjs/common";
import { APP_GUARD, NestFactory } from "@nestjs/core";
import { ThrottlerGuard, ThrottlerModule } from "@nestjs/throttler";
import express from "express";
import { rateLimit } from "express-rate-limit";
import fastify from "fastify";
import { Hono } from "hono";
import { rateLimiter } from "hono-rate-limiter";
import { Client } from "tallykeep-client";
import { TallykeepStore } from "tallykeep-client/express";
import { tallykeepStore } from "tallykeep-client/fastify";
import { TallykeepStore as HonoStore } from "tallykeep-client/hono";
import { TallykeepStorage } from "tallykeep-client/nestjs";

import { captureErrors } from "./support/console.js";
import { startCheckNode, deadEndpoint, startFakeNode, problem } from "./support/fake.js";
import { installCluster } from "./support/installed.js";
import { serve } from "./support/serve.js";
import { waitFor } from "./support/wait.js";

const cluster = await installCluster(test, 3);

/**
 * Maps each rate limiting library to a function that starts a server allowing `limit` requests per `windowMs`. That
 * function returns `get(path)`, which sends a request. The Express and Hono servers respond to `/fail` with a 500.
 */
const servers = {
  "express-rate-limit": async (t, options, { limit, windowMs }, libraryOptions = {}) => {
    const app = express();
    const limiter = rateLimit({ limit, windowMs, store: new TallykeepStore(options), ...libraryOptions });
    app.use(limiter);
    app.get("/", (_, response) => response.send("hello"));
    app.get("/fail", (_, response) => response.status(500).send("failed"));
    app.use((error, request, response, next) => response.status(error.status ?? 500).send(error.message));
    const url = await serve(t, app);
    return Object.assign((path = "/") => fetch(url + path), { limiter });
  },
  "hono-rate-limiter": async (t, options, { limit, windowMs }, libraryOptions = {}) => {
    const app = new Hono();
    app.use(
      rateLimiter({ limit, windowMs, store: new HonoStore(options), keyGenerator: () => "a", ...libraryOptions }),
    );
    app.get("/", (c) => c.text("hello"));
    app.get("/fail", (c) => c.text("failed", 500));
    app.onError((error, c) => c.text(error.message, 500));
    return async (path = "/") => app.request(path);
  },
  "@fastify/rate-limit": async (t, options, { limit, windowMs }, libraryOptions = {}) => {
    const app = fastify();
    await app.register(fastifyRateLimit, {
      max: limit,
      timeWindow: windowMs,
      store: tallykeepStore(options),
      ...libraryOptions,
    });
    app.get("/", async () => "hello");
    t.after(() => app.close());
    const url = await app.listen({ host: "127.0.0.1", port: 0 });
    return (path = "/") => fetch(url + path);
  },
  "@nestjs/throttler": async (t, options, { limit, windowMs }, libraryOptions = {}) => {
    const throttlers = [{ limit, ttl: windowMs, ...libraryOptions }];
    class HelloController {
      hello() {
        return "hello";
      }
    }
    class AppModule {}
    // Apply the decorators by hand, as compiled TypeScript does.
    const { prototype } = HelloController;
    Get()(prototype, "hello", Object.getOwnPropertyDescriptor(prototype, "hello"));
    Controller()(HelloController);
    Module({
      imports: [ThrottlerModule.forRoot({ throttlers, storage: new TallykeepStorage(options) })],
      controllers: [HelloController],
      providers: [{ provide: APP_GUARD, useClass: ThrottlerGuard }],
    })(AppModule);
    const app = await NestFactory.create(AppModule, { logger: false });
    t.after(() => app.close());
    await app.listen(0, "127.0.0.1");
    const url = await app.getUrl();
    return (path = "/") => fetch(url + path);
  },
};

/** Sends `count` requests, one after the other. Returns the statuses. */
async function collectStatuses(get, count, path) {
  const all = [];
  for (let index = 0; index < count; index += 1) {
    const response = await get(path);
    await response.text();
    all.push(response.status);
  }
  return all;
}

test("two web servers together allow exactly their shared limit, even if the cluster's leader is killed", async (t) => {
  const [limit, requests] = [150, 200];
  const leader = await cluster.leader();
  const limiters = [];
  for (const [name, start] of Object.entries(servers)) {
    // Two clients with separate connections simulate two processes.
    const gets = await Promise.all(
      [0, 1].map(() => {
        const client = new Client({ url: cluster.url, timeoutMs: 30_000 });
        return start(t, { client, type: name }, { limit, windowMs: 600_000 });
      }),
    );
    limiters.push({ name, gets, counts: { 200: 0, 429: 0 } });
  }
  let sent = 0;
  let killed;
  // Rotate through the rate limiting libraries, so that each has requests in flight when the leader is killed.
  const sendRequests = async (_, index) => {
    while (sent < requests * limiters.length) {
      const { gets, counts } = limiters[sent++ % limiters.length];
      const response = await gets[index % gets.length]();
      await response.text();
      counts[response.status] = (counts[response.status] ?? 0) + 1;
      if (counts[200] >= limit / 3) killed ??= cluster.signal(leader, "SIGKILL");
    }
  };
  await Promise.all(Array.from({ length: 32 }, sendRequests));
  await killed;
  await cluster.start(leader);
  for (const { name, counts } of limiters) assert.deepEqual(counts, { 200: limit, 429: requests - limit }, name);
});

test("third-party rate limiting libraries can count, refund and reset requests through tallykeep stores", async (t) => {
  const client = new Client({ url: cluster.url });
  const two = { limit: 2, windowMs: 60_000 };

  await t.test("express-rate-limit: the store passes validation without warnings", async (t) => {
    const warnings = [];
    const logger = { warn: (...all) => warnings.push(all), error: (...all) => warnings.push(all) };
    const get = await servers["express-rate-limit"](t, { client, type: "valid" }, two, {
      logger,
      standardHeaders: "draft-8",
    });
    // Pass each request through two limiters. The library must not warn about double counting.
    const both = express().use(get.limiter);
    both.use(rateLimit({ logger, store: new TallykeepStore({ client, type: "valid too" }) }));
    both.use((_, response) => response.send("hello"));
    const url = await serve(t, both);
    const response = await fetch(url);
    assert.match(response.headers.get("ratelimit"), /^"2-in-1min"; r=1; t=\d\d$/);
    assert.deepEqual(await collectStatuses(get, 2), [200, 429]);
    assert.deepEqual(warnings, []);
  });

  await t.test("express-rate-limit: a key can be read and reset", async (t) => {
    const get = await servers["express-rate-limit"](t, { client, type: "key" }, two);
    const key = "127.0.0.1";
    assert.equal(await get.limiter.getKey(key), undefined);
    assert.deepEqual(await collectStatuses(get, 3), [200, 200, 429]);
    const { totalHits, resetTime } = await get.limiter.getKey(key);
    assert.equal(totalHits, 3);
    assert.ok(resetTime > new Date() && resetTime <= new Date(Date.now() + 60_000));
    await get.limiter.resetKey(key);
    assert.deepEqual(await collectStatuses(get, 3), [200, 200, 429]);
  });

  await t.test("express-rate-limit: failed requests are refunded, including denied ones", async (t) => {
    const get = await servers["express-rate-limit"](t, { client, type: "skip" }, two, { skipFailedRequests: true });
    const hits = async () => (await get.limiter.getKey("127.0.0.1"))?.totalHits ?? 0;
    for (const _ of [1, 2, 3]) {
      assert.deepEqual(await collectStatuses(get, 1, "/fail"), [500]);
      await waitFor("the failed request is refunded", async () => (await hits()) === 0);
    }
    assert.deepEqual(await collectStatuses(get, 3), [200, 200, 429]);
    await waitFor("the denied request is refunded", async () => (await hits()) === 2);
    assert.deepEqual(await collectStatuses(get, 1), [429]);
  });

  await t.test("hono-rate-limiter: failed requests are refunded", async (t) => {
    const get = await servers["hono-rate-limiter"](t, { client, type: "hono" }, two, { skipFailedRequests: true });
    assert.deepEqual(await collectStatuses(get, 3, "/fail"), [500, 500, 500]);
    assert.deepEqual(await collectStatuses(get, 4), [200, 200, 429, 429]);
  });

  for (const [name, start] of Object.entries(servers)) {
    await t.test(`${name}: the store rounds fractional limits and windows, and clamps out-of-range ones`, async (t) => {
      // Mute the warning that express-rate-limit prints for a limit of 0.
      t.mock.method(console, "warn", () => {});
      // The Infinity cases also pass with @fastify/rate-limit, although that library replaces Infinity with a default.
      for (const [limit, windowMs, expected] of [
        [Infinity, 60_000, [200, 200]],
        [1e30, 60_000, [200, 200]],
        [1.5, 60_000.5, [200, 429]],
        [0, 60_000, [429]],
        [5, 0, [200, 200]],
        [1, 1e15, [200, 429]],
        [1, Infinity, [200, 429]],
      ]) {
        const type = `${name}: ${limit} in ${windowMs}`;
        const get = await start(t, { client, type }, { limit, windowMs });
        assert.deepEqual(await collectStatuses(get, expected.length), expected, type);
      }
    });

    await t.test(`${name}: requests pass again when the window ends`, async (t) => {
      const get = await start(t, { client, type: `${name} window` }, { limit: 1, windowMs: 1_000 });
      await waitFor(
        "one passes, and the next does not",
        async () => (await collectStatuses(get, 2)).join() === "200,429",
      );
      await waitFor("one passes again", async () => (await get()).status === 200);
    });
  }

  await t.test(
    "@fastify/rate-limit: routes with custom settings are counted separately unless they share a group",
    async (t) => {
      const app = fastify();
      t.after(() => app.close());
      await app.register(fastifyRateLimit, {
        max: 2,
        timeWindow: 60_000,
        ban: 1,
        store: tallykeepStore({ client, type: "routes" }),
      });
      const hello = async () => "hello";
      const own = { max: 1, timeWindow: 60_000 };
      app.get("/a", hello);
      app.get("/b", hello);
      app.get("/own", { config: { rateLimit: own } }, hello);
      app.get("/too", { config: { rateLimit: own } }, hello);
      app.get("/send", { config: { rateLimit: { ...own, groupId: "code" } } }, hello);
      app.get("/resend", { config: { rateLimit: { ...own, groupId: "code" } } }, hello);
      const get = async (path) => (await app.inject(path)).statusCode;
      const paths = ["/a", "/b", "/own", "/too", "/send", "/resend", "/a", "/b"];
      const all = [];
      for (const path of paths) all.push(await get(path));
      // The last request exceeds the `ban` threshold, and gets a 403.
      assert.deepEqual(all, [200, 200, 200, 200, 200, 429, 429, 403]);
    },
  );

  await t.test(
    "@fastify/rate-limit: a request can be refunded, and the count can be read without incrementing it",
    async (t) => {
      const app = fastify();
      t.after(() => app.close());
      await app.register(fastifyRateLimit, { global: false, store: tallykeepStore({ client, type: "manual" }) });
      const limit = app.createRateLimit({ max: 2, timeWindow: 60_000 });
      app.get("/", async (request) => {
        const all = [];
        assert.equal((await limit(request, { increment: false })).ttl, 0, "a key that is not used has no window");
        for (const options of [{}, {}, { increment: false }, {}, { refund: true }, { refund: true }, {}]) {
          const { remaining, isExceeded, ttl } = await limit(request, options);
          assert.ok(ttl > 0 && ttl <= 60_000);
          all.push([remaining, isExceeded]);
        }
        return all;
      });
      const response = await app.inject("/");
      assert.deepEqual(response.json(), [
        [1, false],
        [0, false],
        [0, true],
        [0, true],
        [0, false],
        [1, false],
        [0, false],
      ]);
    },
  );

  await t.test(
    "@fastify/rate-limit: the store rejects the continueExceeding and exponentialBackoff settings",
    async () => {
      for (const setting of ["continueExceeding", "exponentialBackoff"]) {
        const options = { [setting]: true, store: tallykeepStore({ client, type: "refused" }) };
        await assert.rejects(async () => fastify().register(fastifyRateLimit, options), {
          name: "TypeError",
          message: /continueExceeding/,
        });
      }
    },
  );

  await t.test("@nestjs/throttler: a key is blocked for blockDuration, and not longer", async () => {
    const storage = new TallykeepStorage({ client, type: "block" });
    // `block` uses a limit of 0, so it always exceeds the limit and gets the key blocked. `hit` stays within its limit
    // of 5, so it is denied only while the key is blocked.
    const block = (key, blockDuration) => storage.increment(key, 1, 0, blockDuration, "default");
    const hit = (key, blockDuration, name = "default") => storage.increment(key, 60_000, 5, blockDuration, name);
    const { isBlocked, totalHits, timeToBlockExpire } = await block("a", 60_000);
    assert.deepEqual([isBlocked, totalHits, timeToBlockExpire], [true, 1, 60]);
    assert.equal((await hit("a", 60_000)).isBlocked, true);
    assert.equal((await hit("b", 60_000)).isBlocked, false);
    assert.equal((await hit("a", 60_000, "long")).isBlocked, false);

    const startMs = performance.now();
    await block("c", 500);
    await waitFor("the block has expired", async () => !(await hit("c", 500)).isBlocked);
    assert.ok(performance.now() - startMs >= 499);
  });

  await t.test("@nestjs/throttler: a limit of 0 returns a retry delay of one full window", async () => {
    const storage = new TallykeepStorage({ client, type: "closed" });
    assert.equal((await storage.increment("a", 60_000, 0, 0, "default")).timeToBlockExpire, 60);
  });

  await t.test("decrement undoes an increment even if the key is an empty string", async () => {
    const store = new TallykeepStore({ client, type: "empty" });
    await store.increment("");
    await store.decrement("");
    assert.equal(await store.get(""), undefined);
  });

  await t.test("@nestjs/throttler: a short blockDuration does not unblock a key before its window ends", async () => {
    const storage = new TallykeepStorage({ client, type: "short block" });
    for (const blockDuration of [0, 1]) {
      const hit = () => storage.increment(`${blockDuration}`, 60_000, 1, blockDuration, "default");
      const { timeToExpire, ...first } = await hit();
      assert.deepEqual(first, { totalHits: 1, isBlocked: false, timeToBlockExpire: 0 });
      assert.ok(timeToExpire > 30 && timeToExpire <= 60);
      for (const { isBlocked, timeToBlockExpire } of [await hit(), await hit()]) {
        assert.ok(isBlocked && timeToBlockExpire > 30 && timeToBlockExpire <= 60);
      }
    }
  });
});

const LIMIT = { limit: 2, windowMs: 60_000 };

for (const [name, start] of Object.entries(servers)) {
  test(`${name}: in an outage, fallback "local" enforces the limit, "allow" returns 200, "deny" 429`, async (t) => {
    captureErrors(t);
    const endpoints = [await deadEndpoint()];
    for (const [fallback, expected] of [
      ["local", [200, 200, 429]],
      ["allow", [200, 200, 200]],
      ["deny", [429, 429, 429]],
    ]) {
      const get = await start(t, { client: new Client({ endpoints, fallback }), type: "a" }, LIMIT);
      for (const status of expected) {
        const { status: actual, headers } = await get();
        // The library computes Retry-After from the current time, so a pause of this process can reduce it from 1 to 0.
        const isRetrySoon = ["0", "1"].includes(headers.get("retry-after"));
        assert.deepEqual([actual, isRetrySoon], [status, status === 429], fallback);
      }
    }
  });

  test(`${name}: an invalid API token results in a 500 response`, async (t) => {
    const node = await startFakeNode(t, (_, response) => problem(response, 401, "unauthenticated"));
    const get = await start(t, { client: new Client({ endpoints: [node.endpoint] }), type: "a" }, LIMIT);
    assert.deepEqual(await collectStatuses(get, 1), [500]);
  });
}

test("during an outage, the Express store returns the end of the window as an allowed request's reset time", async (t) => {
  captureErrors(t);
  const store = new TallykeepStore({ client: new Client({ endpoints: [await deadEndpoint()] }), type: "a" });
  rateLimit({ store, ...LIMIT });
  assert.ok((await store.increment("a")).resetTime > Date.now() + 30_000);
});

test("a request counted locally during an outage is refunded locally, not in the cluster", async (t) => {
  captureErrors(t);
  const node = await startCheckNode(t, () => ({ status: 507, code: "objects_full" }));
  for (const [fallback, totalHits] of [
    ["local", 1],
    ["allow", 1],
    ["deny", Number.MAX_SAFE_INTEGER],
  ]) {
    const store = new TallykeepStore({ client: new Client({ endpoints: [node.endpoint], fallback }), type: "a" });
    for (const _ of [1, 2]) {
      assert.equal((await store.increment("a")).totalHits, totalHits);
      await store.decrement("a");
    }
  }
  assert.deepEqual(
    node.requests.filter(({ path }) => !path.startsWith("/check/batch")),
    [],
  );
});

test("creating a store with invalid options throws a TypeError", () => {
  const client = new Client({ endpoints: ["http://127.0.0.1:1"] });
  const factories = [(o) => new TallykeepStore(o), (o) => tallykeepStore(o), (o) => new TallykeepStorage(o)];
  for (const create of factories) {
    for (const invalid of [
      { client },
      { type: "a" },
      { client: {}, type: "a" },
      { client, type: "" },
      { client, type: "a", prefix: "b" },
    ]) {
      assert.throws(() => create(invalid), TypeError);
    }
  }
});
