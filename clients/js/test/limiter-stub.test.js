/** Workers that call methods of a Durable Object, with the cluster in its place. */

import assert from "node:assert/strict";
import test from "node:test";

import { durableObjects, LimiterStub } from "tallykeep-client";

import { deadEndpoint } from "./support/fake.js";
import { installCluster } from "./support/installed.js";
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
      return { allowed: hits < limit, remaining: Math.max(0, limit - hits - 1) };
    }
    hit(limit, windowMs) { return this.#count(limit).allowed; }
    checkLimit(limit, windowMs) { return this.#count(limit); }
    limit(limit, period) { return { success: this.#count(limit).allowed }; }
    consume(capacity, refillPerSecond) { return this.#count(capacity); }
    attempt(key) { return { ok: this.#count(2, key).allowed }; }
  }

  class Limiter extends LimiterStub {
    async attempt(key) {
      return { ok: (await this.count({ requests: 2, windowMs: 60_000 }, { key })).allowed };
    }
  }

  async function ask(env) {
    const results = {};
    for (const [method, ...args] of [
      ["hit", 2, 60_000], ["checkLimit", 2, 60_000], ["limit", 2, 60], ["consume", 2, 0.001], ["attempt", "a"], ["attempt", "b"],
    ]) {
      const stub = env.RATE_LIMITER.getByName(method);
      results[[method, ...args]] = [await stub[method](...args), await stub[method](...args), await stub[method](...args)];
    }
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
  assert.deepEqual(own["hit,2,60000"], [true, true, false]);
  assert.deepEqual(own["attempt,b"], [{ ok: true }, { ok: true }, { ok: false }]);
  const ours = await ask({ url: cluster.url });
  assert.deepEqual(Object.keys(ours), Object.keys(own));
  // The cluster's results also say when to come back.
  const pick = (result, { ...members }) => Object.fromEntries(Object.keys(members).map((name) => [name, result[name]]));
  for (const [call, results] of Object.entries(own)) {
    const same = ours[call].map((result, index) =>
      typeof result === "boolean" ? result : pick(result, results[index]),
    );
    assert.deepEqual(same, results, call);
  }
});

test("requests are counted by object, by key and by cost, and the limits are checked", async (t) => {
  const { RATE_LIMITER } = durableObjects({ url: cluster.url, scriptName: "tallykeep" });
  const config = { requests: 10, windowMs: 60_000 };
  const left = async (stub, options) => (await stub.count(config, options)).remaining;
  const stub = RATE_LIMITER.getByName("a");
  assert.deepEqual([await left(stub), await left(stub, { cost: 5 }), await left(stub, { key: "b" })], [9, 4, 9]);
  // The same object by its id, and another one.
  assert.equal(await left(RATE_LIMITER.get(RATE_LIMITER.idFromString(`${stub.id}`))), 3);
  assert.equal(await left(RATE_LIMITER.getByName("b")), 9);
  const refused = await stub.checkLimit(1, 60_000);
  assert.deepEqual([refused.allowed, refused.remaining], [false, 0]);
  assert.ok(refused.retryAfter > 0 && refused.retryAfter <= 60);
  await assert.rejects(stub.hit("a", 1, 60_000), { name: "TypeError", message: /config.requests must be an integer/ });
  await assert.rejects(stub.consume(10, 0), { name: "TypeError", message: /config.windowMs must be an integer/ });
});

test("in an outage, methods throw as those of a Durable Object do", async () => {
  const { RATE_LIMITER } = durableObjects({ endpoints: [await deadEndpoint()] });
  await assert.rejects(RATE_LIMITER.getByName("a").hit(1, 60_000), { name: "TallykeepError", retryable: true });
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
