/** Runs code samples that were written for Durable Objects, unchanged, against a real node. */

import assert from "node:assert/strict";
import test from "node:test";

import { checkRateLimit, durableObjects, logAudit } from "tallykeep-client";

import { deadEndpoint } from "./support/fake.js";
import { checkWithStub, logWithStub } from "./support/guide.js";
import { installCluster } from "./support/installed.js";
import { waitFor } from "./support/wait.js";

/** The rate limiting sample. Returns `response` if the request is allowed, and a 429 otherwise. */
async function rateLimited(env, clientIp, response) {
  // Check rate limit
  const limitResult = await checkRateLimit(env, clientIp, "wix", {
    requests: 100, // Max requests
    windowMs: 60000, // Time window (60 seconds)
  });

  if (!limitResult.allowed) {
    // Rate limit exceeded
    return new Response("Rate limit exceeded", {
      status: 429,
      headers: {
        "Retry-After": limitResult.retryAfter?.toString() || "60",
        "X-RateLimit-Remaining": "0",
        "X-RateLimit-Reset": new Date(limitResult.resetTime).toISOString(),
      },
    });
  }

  // Request allowed, add headers
  response.headers.set("X-RateLimit-Remaining", limitResult.remaining.toString());
  response.headers.set("X-RateLimit-Reset", new Date(limitResult.resetTime).toISOString());
  return response;
}

test("unmodified Durable Objects Guide samples enforce limits and log entries on tallykeep", async (t) => {
  const cluster = await installCluster(t);
  const env = { ...process.env, ...durableObjects({ url: cluster.url }) };

  await t.test("checkRateLimit allows 100 requests and denies the next", async () => {
    for (let remaining = 99; remaining >= 0; remaining--) {
      const response = await rateLimited(env, "9.9.9.9", new Response("hello"));
      assert.equal(response.status, 200);
      assert.equal(response.headers.get("X-RateLimit-Remaining"), `${remaining}`);
    }
    const response = await rateLimited(env, "9.9.9.9", new Response("hello"));
    assert.equal(response.status, 429);
    assert.match(response.headers.get("Retry-After"), /^([1-9]|[1-5]\d|60)$/);
  });

  await t.test("checkRateLimit accepts window as an alias of windowMs", async () => {
    const RATE_LIMITS = { WIX: { requests: 100, window: 60000 } };
    const { remaining, resetTime } = await checkRateLimit(env, "8.8.8.8", "wix", RATE_LIMITS.WIX);
    assert.ok(remaining === 99 && resetTime <= Date.now() + 60000);
    assert.equal((await checkRateLimit(env, "8.8.8.8", "wix", { requests: 100, windowMs: 60000 })).remaining, 98);
  });

  await t.test("a check through stub.fetch shares its count with checkRateLimit", async () => {
    const config = { requests: 1, windowMs: 60000 };
    const allowed = await checkWithStub(env, "gamma", "user-123", config);
    assert.deepEqual([allowed.allowed, allowed.remaining], [true, 0]);
    const denied = await checkWithStub(env, "gamma", "user-123", config);
    assert.deepEqual([denied.allowed, denied.remaining], [false, 0]);
    assert.equal(denied.resetTime, allowed.resetTime);
    // `checkRateLimit` and the stub share one counter. The stub has exhausted the limit, so this check is denied.
    assert.equal((await checkRateLimit(env, "user-123", "gamma", config)).allowed, false);
  });

  await t.test(
    "stub.fetch throws during an outage, so that the caller's error handler can allow the request",
    async (t) => {
      t.mock.method(console, "error", () => {});
      const dead = durableObjects({ endpoints: [await deadEndpoint()], timeoutMs: 100 });
      const { allowed, remaining } = await checkWithStub(dead, "gamma", "user-123", { requests: 1, windowMs: 60000 });
      assert.deepEqual([allowed, remaining], [true, 0]);
    },
  );

  await t.test("entries logged through logAudit and stub.fetch can be queried and exported", async () => {
    const promises = [];
    const ctx = { waitUntil: (promise) => promises.push(promise) };
    const clientIp = "1.2.3.4";
    // Log an event
    await logAudit(env, {
      type: "wix_request",
      action: "api_call",
      userId: "user-123",
      ip: clientIp,
      details: {
        path: "/api/wix/content",
        method: "POST",
        status: 200,
      },
    });
    ctx.waitUntil(
      logAudit(env, {
        type: "analytics",
        action: "page_view",
        details: { path: "/" },
      }),
    );
    await Promise.all(promises);
    const own = await logWithStub(env, { type: "own", action: "own" });
    assert.deepEqual(Object.keys(await own.json()), ["success", "id"]);

    const stub = env.AUDIT_LOGGER.getByName(new Date().toISOString().split("T")[0]);
    const query = (body) =>
      stub.fetch("https://audit-logger/query", { method: "POST", body: JSON.stringify(body) }).then((r) => r.json());
    const now = Date.now();
    const { entries, count } = await query({
      startTime: now - 60000,
      endTime: now + 60000,
      type: "wix_request",
      limit: 100,
    });
    assert.equal(count, 1);
    const { writtenBy, ...entry } = entries[0];
    assert.deepEqual(Object.keys(entry), ["id", "timestamp", "type", "action", "userId", "ip", "details"]);
    await waitFor("all three entries are stored", async () => (await query({})).count === 3);
    const csv = await (await stub.fetch("https://audit-logger/export?format=csv")).text();
    assert.equal(csv.split("\r\n")[0], "id,timestamp,type,action,userId,ip,details,other");
    assert.equal((await (await stub.fetch("https://audit-logger/export?format=json")).json()).count, 3);
  });
});
