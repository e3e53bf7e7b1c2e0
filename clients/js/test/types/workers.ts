/** Uses the package together with Cloudflare's own types. This file is only type-checked. */

import { Hono } from "hono";
import {
  checkRateLimit,
  Client,
  durableObjects,
  type DurableObjectNamespace as OurNamespace,
  LimiterStub,
  logAudit,
  type RateLimit as OurRateLimit,
  rateLimitBinding,
} from "tallykeep-client";
import { rateLimit } from "tallykeep-client/hono";

interface Env {
  RATE_LIMITER: DurableObjectNamespace;
  AUDIT_LOGGER: DurableObjectNamespace;
  MY_LIMITER: RateLimit;
}

/** Code that was written for Durable Objects. */
async function existing(env: Env, ctx: ExecutionContext, request: Request): Promise<Response> {
  const id: DurableObjectId = env.RATE_LIMITER.idFromName("login:a");
  const same: boolean = id.equals(env.RATE_LIMITER.idFromString(id.toString()));
  const stub: DurableObjectStub = env.RATE_LIMITER.get(id, { locationHint: "weur" });
  const name: string | undefined = stub.name ?? stub.id.name;
  const unique: DurableObjectStub = env.RATE_LIMITER.get(env.RATE_LIMITER.newUniqueId());
  await env.AUDIT_LOGGER.getByName("2024-01-15").fetch("https://audit-logger/log", { method: "POST", body: "{}" });
  await unique.fetch(new URL("https://rate-limiter/check"), { headers: [["a", "b"]] });
  ctx.waitUntil(unique.fetch("https://rate-limiter/check"));
  const { success } = await env.MY_LIMITER.limit({ key: "a" });
  return same && success && name ? stub.fetch(request) : stub.fetch("https://rate-limiter/check", request);
}

// Code written for Durable Objects accepts this package's bindings.
const client = new Client({ endpoints: ["http://127.0.0.1:7001"], token: "secret" });
const objects = durableObjects({ client });
const MY_LIMITER = rateLimitBinding(client, { namespaceId: "1", simple: { limit: 1, period: 10 } });
const env: Env = { ...objects, MY_LIMITER };
export const response = (ctx: ExecutionContext, request: Request) => existing(env, ctx, request);

// Individual namespaces and limiters are also assignable to Cloudflare's types.
export const namespace: DurableObjectNamespace = objects.RATE_LIMITER;
export const limiter: RateLimit = MY_LIMITER;
const ours: OurNamespace = objects.AUDIT_LOGGER;
const oursToo: OurRateLimit = MY_LIMITER;
export const both = [ours, oursToo];

// `checkRateLimit` and `logAudit` accept Cloudflare's own bindings, and a Worker's context.
export async function helpers(real: Env, ctx: ExecutionContext): Promise<number> {
  const result = await checkRateLimit(real, "1.2.3.4", "login", { requests: 100, windowMs: 60_000 });
  await logAudit(real, { type: "t", action: "a", userId: undefined, details: { a: [1] }, more: 1 }, ctx);
  await client.reserve({ identifier: "a", type: "model", signal: AbortSignal.timeout(100), ctx });
  return result.retryAfter ?? result.remaining;
}

// The result's type contains only the bindings that the options list.
const { LIMITS } = durableObjects({
  endpoints: ["http://127.0.0.1:7001"],
  bindings: { LIMITS: { className: "RateLimiter", scriptName: "gate" } },
});
export const limits: DurableObjectNamespace = LIMITS;
// @ts-expect-error
durableObjects({ endpoints: [], bindings: { LIMITS: { className: "RateLimiter" } } }).RATE_LIMITER;
// @ts-expect-error
durableObjects({ endpoints: [], bindings: { LIMITS: { className: "Counter" } } });
// @ts-expect-error
durableObjects({ endpoints: "http://127.0.0.1:7001" });
// @ts-expect-error
durableObjects({ endpoints: [], timeout: 5 });
// @ts-expect-error
objects.OTHER;
// @ts-expect-error
objects.RATE_LIMITER.idFromName(7);
// @ts-expect-error
objects.RATE_LIMITER.get("text");
// @ts-expect-error
checkRateLimit(env, "a", "login", { requests: 1 });
// @ts-expect-error
logAudit(env, { type: "t" });

// A program can add its own typed methods to a stub by extending `LimiterStub`.
class Limiter extends LimiterStub {
  async attempt(key: string): Promise<{ ok: boolean }> {
    return { ok: (await this.count({ requests: 5, windowMs: 60_000 }, { key })).allowed };
  }
}
const own = durableObjects({
  endpoints: ["http://127.0.0.1:7001"],
  bindings: { LIMITS: { className: "RateLimiter", stub: Limiter }, LOG: { className: "AuditLogger" } },
});
export async function passes(ip: string): Promise<boolean> {
  const { ok } = await own.LIMITS.getByName(ip).attempt("login");
  return ok && (await objects.RATE_LIMITER.getByName(ip).count({ requests: 30, windowMs: 60_000 })).allowed;
}
// @ts-expect-error
own.LOG.getByName("a").count({ requests: 30, windowMs: 60_000 });
// @ts-expect-error
objects.RATE_LIMITER.getByName("a").attempt("login");

// The middleware is compatible with Hono's types.
const app = new Hono<{ Bindings: Env; Variables: { user: string } }>();
app.use(rateLimit({ client, type: "user", identifier: (c) => c.get("user") }));
app.use("/path/*", rateLimit({ client: () => client, type: "path", identifier: (c) => c.req.path }));
app.use(
  rateLimit({
    client,
    type: "api",
    limits: { requests: 100, windowMs: 60_000 },
    identifier: (c) => c.req.header("CF-Connecting-IP"),
  }),
);
app.use("/api/*", rateLimit({ client, type: "login", limits: { requests: 1, windowMs: 1 }, identifier: () => "a" }));
// @ts-expect-error
rateLimit({ client, type: "login", limits: { requests: 1, windowMs: 1 } });
export default app;
