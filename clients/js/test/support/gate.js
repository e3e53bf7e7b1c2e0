/** The Worker that migration.test.js migrates. It uses its own Durable Objects and a `ratelimit` binding. */

import { checkWithStub, logWithStub } from "./guide.js";

export { AuditLogger, RateLimiter } from "./objects.js";

// The rate limit window is longer than the test, so counts never reset, however slow the machine is.
const LIMIT = { requests: 10, windowMs: 3_600_000 };

async function checkRateLimit(env, identifier, type, config) {
  return checkWithStub(env, type, identifier, config);
}

async function logAudit(env, entry) {
  await logWithStub(env, entry);
}

export default {
  async fetch(request, env, ctx) {
    // The export route goes here.
    if (request.method === "OPTIONS") return new Response(null, { status: 204 });
    const ip = request.headers.get("CF-Connecting-IP");
    const { pathname: path } = new URL(request.url);
    if (path === "/api/search") return Response.json(await env.SEARCH_LIMITER.limit({ key: ip }));

    const { allowed, resetTime } = await checkRateLimit(env, ip, "wix", LIMIT);
    const status = allowed ? 200 : 429;
    const details = { path, status, number: Number(request.headers.get("Request-Number")) };
    const entry = { type: "wix_request", action: "api_call", ip, details };
    ctx.waitUntil(logAudit(env, entry));
    return new Response(null, { status, headers: { "X-RateLimit-Reset": new Date(resetTime).toISOString() } });
  },
};
