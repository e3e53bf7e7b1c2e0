/** Workers that call methods of a Durable Object, with the cluster in its place. */

import assert from "node:assert/strict";
import test from "node:test";

import { durableObjects, LimiterStub } from "tallykeep-client";

import { errorLines } from "./support/console.js";
import { deadEndpoint } from "./support/fake.js";
import { installCluster } from "./support/installed.js";
import { waitFor } from "./support/wait.js";
import { startWorker } from "./support/workerd.js";

const cluster = await installCluster(test);

/** A Worker with a class of its own. Each request says whether that is used, or the cluster. */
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

  async function ask(env) {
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
      return Response.json(await ask(url ? durableObjects({ url, bindings }) : env));
    },
  };`;

test("a Worker gets the same results from its own class and from the cluster", async (t) => {
  const worker = await startWorker(t, { "worker.js": WORKER }, { objects: true, ca: cluster.ca });
  const ask = async (body) => {
    const answer = await fetch(worker.url, { method: "POST", body: JSON.stringify(body) });
    assert.equal(answer.status, 200, worker.output());
    return answer.json();
  };
  const own = await ask({});
  assert.deepEqual(own["hit,2,60"], [true, true, false]);
  assert.deepEqual(own["attempt,b"], [{ ok: true }, { ok: true }, { ok: false }]);
  assert.deepEqual(await ask({ url: cluster.url }), own);
  await waitFor("the unknown method is logged", () => /configuration error: .*"consume"/.test(worker.output()));
});

test("requests are counted by object, by key and by cost, and a denial says when to retry", async () => {
  const { RATE_LIMITER } = durableObjects({ url: cluster.url, scriptName: "tallykeep" });
  const config = { requests: 10, windowMs: 60_000 };
  const left = async (stub, options) => (await stub.count(config, options)).remaining;
  const stub = RATE_LIMITER.getByName("a");
  assert.deepEqual([await left(stub), await left(stub, { cost: 5 }), await left(stub, { key: "b" })], [9, 4, 9]);
  // The same object by its id, and another one.
  assert.equal(await left(RATE_LIMITER.get(RATE_LIMITER.idFromString(`${stub.id}`))), 3);
  assert.equal(await left(RATE_LIMITER.getByName("b")), 9);
  const denied = await stub.count({ requests: 1, windowMs: 60_000 });
  assert.deepEqual([denied.allowed, denied.remaining], [false, 0]);
  assert.ok(denied.retryAfter > 0 && denied.retryAfter <= 60);
});

test("a call that the node does not understand is logged, and its response is unchanged", async (t) => {
  const post = (body) => ({ method: "POST", body });
  const lines = errorLines(t);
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
    const known = lines().length;
    // The second call is not logged, because it follows within 10 s.
    for (const _ of [1, 2]) {
      const response = await stub.fetch(`https://any${path}`, init);
      assert.deepEqual([response.status, (await response.json()).status], [status, status]);
    }
    assert.equal(lines().length, known + 1, path);
    assert.match(lines().at(-1), new RegExp(`configuration error: the call \\w+ ${path} failed: ${status} `));
  }
});

test("a denial and a missing entry are no configuration errors", async (t) => {
  const lines = errorLines(t);
  const { RATE_LIMITER, AUDIT_LOGGER } = durableObjects({ url: cluster.url, timeoutMs: 60_000 });
  assert.equal((await RATE_LIMITER.getByName("none").count({ requests: 0, windowMs: 60_000 })).allowed, false);
  const proof = await AUDIT_LOGGER.getByName("empty").fetch("https://any/proof?id=a&timestamp=1");
  assert.equal((await proof.json()).code, "unknown_entry");
  assert.deepEqual(lines(), []);
});

test("a call of an unknown method, or with other arguments, is rejected and logged", async (t) => {
  const lines = errorLines(t);
  for (const [binding, method, message] of [
    ...["hit", "checkLimit", "limit", "consume"].map((name) => ["RATE_LIMITER", name, `the method "${name}"`]),
    ["RATE_LIMITER", "count", "must be"],
    ["AUDIT_LOGGER", "count", 'the method "count"'],
  ]) {
    const stub = await durableObjects({ url: cluster.url })[binding].getByName("a");
    const known = lines().length;
    await assert.rejects(stub[method](3, 60), { name: "TypeError", message: new RegExp(message) });
    assert.match(lines()[known], new RegExp(`configuration error: .*${message}`));
  }
});

test("in an outage, methods throw as those of a Durable Object do", async (t) => {
  errorLines(t);
  const { RATE_LIMITER } = durableObjects({ endpoints: [await deadEndpoint()] });
  const counted = RATE_LIMITER.getByName("a").count({ requests: 1, windowMs: 60_000 });
  await assert.rejects(counted, { name: "TallykeepError", retryable: true });
});

test("only a RateLimiter can have a stub of its own, which extends LimiterStub", () => {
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
