/** Tests `LimiterStub`, which replaces the RPC methods of a Durable Object class. */

import assert from "node:assert/strict";
import test from "node:test";

import { durableObjects, LimiterStub } from "tallykeep-client";

import { captureErrors } from "./support/console.js";
import { deadEndpoint } from "./support/fake.js";
import { installCluster } from "./support/installed.js";
import { waitFor } from "./support/wait.js";
import { startWorker } from "./support/workerd.js";

const cluster = await installCluster(test);

/**
 * The source of a Worker that calls rate limiter methods. By default, it calls its own Durable Object class. If the
 * request contains a `url`, it calls the tallykeep cluster at that URL through `LimiterStub` instead.
 */
const WORKER = `
  import { DurableObject } from "cloudflare:workers";
  import { durableObjects, LimiterStub } from "tallykeep-client";

  export class AuditLogger extends DurableObject {}
  export class RateLimiter extends DurableObject {
    #hits = {};
    #count(limit, key = "") {
      const hits = this.#hits[key] ?? 0;
      if (hits < limit) this.#hits[key] = hits + 1;
      return { allowed: hits < limit };
    }
    hit(limit, seconds) { return this.#count(limit).allowed; }
    attempt(key) { return { ok: this.#count(2, key).allowed }; }
  }

  class Limiter extends LimiterStub {
    async hit(limit, seconds) {
      return (await this.count({ requests: limit, windowMs: seconds * 1000 })).allowed;
    }
    async attempt(key) {
      return { ok: (await this.count({ requests: 2, windowMs: 60_000 }, { key })).allowed };
    }
  }

  async function callMethods(env) {
    const results = {};
    for (const [method, ...args] of [["hit", 2, 60], ["attempt", "a"], ["attempt", "b"]]) {
      const stub = env.RATE_LIMITER.getByName(method);
      results[[method, ...args]] = [await stub[method](...args), await stub[method](...args), await stub[method](...args)];
    }
    results.unknown = await env.RATE_LIMITER.getByName("a").consume(2).catch(String);
    return results;
  }

  export default {
    async fetch(request, env) {
      if (request.method !== "POST") return new Response("ready");
      const { url } = await request.json();
      const bindings = { RATE_LIMITER: { className: "RateLimiter", stub: Limiter } };
      return Response.json(await callMethods(url ? durableObjects({ url, bindings }) : env));
    },
  };`;

test("a Worker gets the same results from its own Durable Object class and from LimiterStub", async (t) => {
  const worker = await startWorker(t, { "worker.js": WORKER }, { objects: true, ca: cluster.ca });
  const callWorker = async (body) => {
    const response = await fetch(worker.url, { method: "POST", body: JSON.stringify(body) });
    assert.equal(response.status, 200, worker.output());
    return response.json();
  };
  const native = await callWorker({});
  assert.deepEqual(native["hit,2,60"], [true, true, false]);
  assert.deepEqual(native["attempt,b"], [{ ok: true }, { ok: true }, { ok: false }]);
  assert.deepEqual(await callWorker({ url: cluster.url }), native);
  await waitFor("the unknown method is logged", () => /configuration error: .*"consume"/.test(worker.output()));
});

test("LimiterStub counts request costs separately for each object and key", async () => {
  const { RATE_LIMITER } = durableObjects({ url: cluster.url, scriptName: "tallykeep" });
  const config = { requests: 10, windowMs: 60_000 };
  const getRemaining = async (stub, options) => (await stub.count(config, options)).remaining;
  const stub = RATE_LIMITER.getByName("a");
  assert.deepEqual(
    [await getRemaining(stub), await getRemaining(stub, { cost: 5 }), await getRemaining(stub, { key: "b" })],
    [9, 4, 9],
  );
  // A stub created from the id of object "a" shares that object's count. Object "b" has a separate count.
  assert.equal(await getRemaining(RATE_LIMITER.get(RATE_LIMITER.idFromString(`${stub.id}`))), 3);
  assert.equal(await getRemaining(RATE_LIMITER.getByName("b")), 9);
  const denied = await stub.count({ requests: 1, windowMs: 60_000 });
  assert.deepEqual([denied.allowed, denied.remaining], [false, 0]);
  assert.ok(denied.retryAfter > 0 && denied.retryAfter <= 60);
});

test("stub.fetch logs a configuration error when the node rejects a malformed request", async (t) => {
  const post = (body) => ({ method: "POST", body });
  const lines = captureErrors(t);
  for (const [binding, path, init, status] of [
    ["RATE_LIMITER", "/", post(), 404],
    ["RATE_LIMITER", "/log", post('{"type":"t","action":"a"}'), 404],
    ["RATE_LIMITER", "/check", undefined, 405],
    ["RATE_LIMITER", "/check", post("3 per minute"), 400],
    ["RATE_LIMITER", "/check", post('{"max":3,"windowSec":60}'), 400],
    ["RATE_LIMITER", "/check", post(" ".repeat(2 ** 20 + 1)), 413],
    ["AUDIT_LOGGER", "/log", post('{"event":"login"}'), 400],
  ]) {
    const stub = durableObjects({ url: cluster.url, timeoutMs: 60_000 })[binding].getByName("wrong");
    const linesBefore = lines().length;
    // Only the first call is logged, because the client suppresses repeated errors for 10 s.
    for (const _ of [1, 2]) {
      const response = await stub.fetch(`https://any${path}`, init);
      assert.deepEqual([response.status, (await response.json()).status], [status, status]);
    }
    assert.equal(lines().length, linesBefore + 1, path);
    assert.match(lines().at(-1), new RegExp(`configuration error: the call \\w+ ${path} failed: ${status} `));
  }
});

test("a stub does not log a denied check or a missing audit entry as a configuration error", async (t) => {
  const lines = captureErrors(t);
  const { RATE_LIMITER, AUDIT_LOGGER } = durableObjects({ url: cluster.url, timeoutMs: 60_000 });
  assert.equal((await RATE_LIMITER.getByName("none").count({ requests: 0, windowMs: 60_000 })).allowed, false);
  const proof = await AUDIT_LOGGER.getByName("empty").fetch("https://any/proof?id=a&timestamp=1");
  assert.equal((await proof.json()).code, "unknown_entry");
  assert.deepEqual(lines(), []);
});

test("a call of an unknown method, or with invalid arguments, is rejected and logged", async (t) => {
  const lines = captureErrors(t);
  for (const [binding, method, message] of [
    ...["hit", "checkLimit", "limit", "consume"].map((name) => ["RATE_LIMITER", name, `the method "${name}"`]),
    ["RATE_LIMITER", "count", "must be"],
    ["AUDIT_LOGGER", "count", 'the method "count"'],
  ]) {
    const stub = await durableObjects({ url: cluster.url })[binding].getByName("a");
    const linesBefore = lines().length;
    await assert.rejects(stub[method](3, 60), { name: "TypeError", message: new RegExp(message) });
    assert.match(lines()[linesBefore], new RegExp(`configuration error: .*${message}`));
  }
});

test("during an outage, LimiterStub.count throws a retryable TallykeepError", async (t) => {
  captureErrors(t);
  const { RATE_LIMITER } = durableObjects({ endpoints: [await deadEndpoint()] });
  const counted = RATE_LIMITER.getByName("a").count({ requests: 1, windowMs: 60_000 });
  await assert.rejects(counted, { name: "TallykeepError", retryable: true });
});

test("a custom stub must extend LimiterStub and belong to a RateLimiter binding", () => {
  class Limiter extends LimiterStub {}
  for (const binding of [
    { className: "AuditLogger", stub: Limiter },
    { className: "RateLimiter", stub: class {} },
    { className: "RateLimiter", stub: "Limiter" },
  ]) {
    const options = { endpoints: ["http://127.0.0.1:1"], bindings: { A: binding } };
    assert.throws(() => durableObjects(options), { name: "TypeError", message: /stub of A must be a class/ });
  }
});
