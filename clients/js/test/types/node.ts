/** The package in Node, without the types of a browser or of Workers. Compiled, and not run. */

import express from "express";
import {
  changeTerms, chargeRateLimit, checkRateLimit, checkRateLimits, durableObjects, exportAudit, logAudit, queryAudit,
  type RateLimitConfig, rateLimitHeaders, readAudit, refundRateLimit, Reservation, reserveRateLimit, TallykeepError,
} from "tallykeep-client";
import { rateLimit } from "tallykeep-client/express";

const env = { ...process.env, ...durableObjects({ endpoints: ["http://127.0.0.1:7001"], token: process.env.TOKEN }) };

export async function limited(ip: string): Promise<Headers> {
  const result = await checkRateLimit(env, ip, "login", { requests: 100, windowMs: 60_000 });
  await logAudit(env, { type: "t", action: "a" });
  return new Headers(rateLimitHeaders(result));
}

export async function paid(userId: string): Promise<number> {
  let sum = 0;
  for await (const { details } of readAudit(env, { type: "payment", userId })) sum += Number(details.amount);
  const { entries, cursor } = await queryAudit(env, { startTime: Date.now() - 60_000, limit: 10 });
  const file: ReadableStream<Uint8Array> = await exportAudit(env, "csv", { order: "asc" });
  return cursor === undefined && file.locked ? sum : (entries[0]?.timestamp ?? 0);
}

const RATE_LIMITS = { WIX: { requests: 100, window: 60000 } };
const strict = durableObjects({ endpoints: [], fallback: "deny", fallbackLimit: RATE_LIMITS.WIX });
export const guide = () => checkRateLimit(strict, "a", "wix", RATE_LIMITS.WIX);

export async function raw(): Promise<unknown> {
  try {
    const response: Response = await env.RATE_LIMITER.getByName("login:a").fetch("https://rate-limiter/check", {
      method: "POST",
      body: "{}",
      signal: AbortSignal.timeout(100),
    });
    return await response.json();
  } catch (error) {
    if (error instanceof TallykeepError) return error.status ?? error.code;
    throw error;
  }
}

interface SignedIn extends express.Request {
  user: string;
}

const app = express();
app.use(rateLimit({ env, type: "api", config: { requests: 100, windowMs: 60_000 } }));
// Without a config, the policy of the type applies.
app.use("/key", rateLimit({ env, type: "key", identifier: (request) => request.get("X-Api-Key") }));
app.use(
  "/plan",
  rateLimit({
    env,
    type: "plan",
    config: (request) => (request.path === "/gold" ? { requests: 100, windowMs: 60_000 } : undefined),
    skip: (request) => request.path === "/health",
    message: ({ retryAfter }, request) => ({ title: "Too Many Requests", instance: request.path, retryAfter }),
    standardHeaders: "draft-12",
    cost: async (request) => request.path.length,
  }),
);
const limits = [
  { requests: 60, windowMs: 60_000 },
  { requests: 10_000, windowMs: 60_000, algorithm: "token-bucket", burst: 500, name: "tokens" },
] as const;
app.use("/chat", rateLimit({ env, type: "chat", config: limits, cost: (request) => ({ tokens: request.path.length }) }));
export async function tokensLeft(user: string): Promise<number | undefined> {
  const result = await checkRateLimit(env, user, "chat", limits, { tokens: 1_800 });
  return result.limits?.find((limit) => limit.name === "tokens")?.remaining;
}
export async function used(user: string, tokens: number): Promise<number> {
  if (tokens < 1_800) return (await refundRateLimit(env, user, "chat", { tokens: 1_800 - tokens })).refunded;
  return (await chargeRateLimit(env, user, "chat", limits[1], tokens - 1_800)).remaining;
}
export async function cancel(user: string): Promise<number | undefined> {
  const terms = await changeTerms(env, user, "chat", { pendingPlan: { plan: "free" }, remove: ["billingPeriod"] });
  // @ts-expect-error Only an operator can block an identifier.
  await changeTerms(env, user, "chat", { block: {} });
  return terms.limits[0]?.alertRemaining?.[0] ?? terms.pendingPlan?.time;
}
export async function reserved(identifier: string): Promise<string | undefined> {
  const config: RateLimitConfig[] = [
    { requests: 10, algorithm: "concurrency" },
    { requests: 10_000, period: "month", timeZone: "Europe/Berlin", name: "tokens" },
  ];
  const check = { identifier, type: "chat", config, cost: { tokens: 500 } };
  const { results } = await checkRateLimits(env, [check, { identifier, type: "all" }]);
  if (results?.some(({ wouldDeny }) => wouldDeny)) return undefined;
  const { reservation } = await reserveRateLimit(env, [check], { ttlMs: 5_000, onExpiry: "charge" });
  await reservation?.extend(5_000);
  return reservation?.id;
}
export const commit = (id: string, tokens: number): Promise<void> => new Reservation(env, id).commit({ tokens });
export const mine = rateLimit<SignedIn>({ env, type: "mine", identifier: (request) => request.user });
// @ts-expect-error
rateLimit({ env: {}, type: "api", config: { requests: 100, windowMs: 60_000 } });
// @ts-expect-error
rateLimit({ env, config: { requests: 100, windowMs: 60_000 } });
// @ts-expect-error
rateLimit({ env, type: "api", standardHeaders: "draft-8" });
// @ts-expect-error
rateLimit({ env, type: "api", identifier: (request) => request.nothing });
// @ts-expect-error
checkRateLimit(env, "a", "login", { requests: 1, windowMs: 1, algorithm: "leaky-bucket" });
// @ts-expect-error
checkRateLimit(env, "a", "login", { requests: 1, timeZone: "UTC" });
// @ts-expect-error
queryAudit(env, { user: "a" });
// @ts-expect-error
reserveRateLimit(env, { identifier: "a" });
export default app;
