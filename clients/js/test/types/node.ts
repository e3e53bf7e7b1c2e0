/** Uses the package in Node, without the types of a browser or of Workers. This file is only type-checked. */

import express from "express";
import {
  checkRateLimit, Client, durableObjects, logAudit, type RateLimitConfig, rateLimitHeaders, TallykeepError,
} from "tallykeep-client";
import { rateLimit } from "tallykeep-client/express";

const client = new Client({ endpoints: ["http://127.0.0.1:7001"], token: process.env.TOKEN });
const env = { ...process.env, ...durableObjects({ client }) };

export async function limited(ip: string): Promise<Headers> {
  const result = await checkRateLimit(env, ip, "login", { requests: 100, windowMs: 60_000 });
  await logAudit(env, { type: "t", action: "a" });
  return new Headers(rateLimitHeaders(result));
}

export async function paid(userId: string): Promise<number> {
  const { entries, cursor } = await client.query({ type: "payment", userId, startTime: Date.now() - 60_000, limit: 10 });
  const file: ReadableStream<Uint8Array> = await client.export({ format: "csv", order: "asc" });
  return cursor === undefined && file.locked ? Number(entries[0]?.details.amount) : (entries[0]?.timestamp ?? 0);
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
app.use(rateLimit({ client, type: "api", limits: { requests: 100, windowMs: 60_000 } }));
// `limits` is optional. Without it, the cluster applies the policy that it stores for the given `type`.
app.use("/key", rateLimit({ client, type: "key", identifier: (request) => request.get("X-Api-Key") }));
app.use(
  "/plan",
  rateLimit({
    client,
    type: "plan",
    limits: (request) => (request.path === "/gold" ? { requests: 100, windowMs: 60_000 } : undefined),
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
app.use("/chat", rateLimit({ client, type: "chat", limits, cost: (request) => ({ tokens: request.path.length }) }));
export async function tokensLeft(identifier: string, signal: AbortSignal): Promise<number | undefined> {
  const result = await client.check({ identifier, type: "chat", limits, cost: { tokens: 1_800 }, waitMs: 500, signal });
  const counted: boolean = result.counted;
  return counted ? result.limits?.find((limit) => limit.name === "tokens")?.remaining : result.retryAfterMs;
}
export async function used(identifier: string, tokens: number): Promise<number> {
  if (tokens < 1_800) return (await client.refund({ identifier, type: "chat", amount: { tokens: 1_800 - tokens } })).refunded;
  return (await client.charge({ identifier, limits: limits[1], cost: tokens - 1_800, idempotencyKey: "a" })).remaining;
}
export async function cancel(identifier: string): Promise<number | undefined> {
  const account = { identifier, type: "chat" };
  const terms = await client.changeTerms({ ...account, pendingPlan: { plan: "free" }, remove: ["billingPeriod"] });
  await client.changeTerms({ ...account, block: {}, overrides: { tokens: { requests: 5 } } });
  const { caps } = await client.changeTerms({ ...account, removeCaps: ["tokens"] });
  caps?.tokens?.overage satisfies number | "unlimited" | undefined;
  return terms.limits[0]?.alertRemaining?.[0] ?? terms.pendingPlan?.time;
}
export async function reserved(identifier: string): Promise<string | undefined> {
  const limits: RateLimitConfig[] = [
    { requests: 10, algorithm: "concurrency" },
    { requests: 10_000, period: "month", timeZone: "Europe/Berlin", name: "tokens" },
  ];
  const check = { identifier, type: "chat", limits, cost: { tokens: 500 } };
  const { results } = await client.checkAll({ checks: [check, { identifier, type: "all" }] });
  if (results?.some(({ wouldDeny }) => wouldDeny)) return undefined;
  const result = await client.reserveAll({ checks: [check], ttlMs: 5_000, onExpiry: "charge" });
  // @ts-expect-error Only an allowed request has a reservation.
  await result.reservation.extend(5_000);
  return result.allowed ? result.reservation.run(async ({ id }) => id) : undefined;
}
export async function ordinaryValues(id: number | bigint | URL, time: Date): Promise<string | undefined> {
  const account = { identifier: id, type: "chat" };
  await client.charge({ ...account, time });
  await client.check({ ...account, limits: { requests: 1, period: "month", anchorTime: time } });
  const grant = await client.grant({ ...account, limit: "tokens", id, amount: 1, expiresTime: time });
  await client.changeTerms({ ...account, block: { expiresTime: time }, overrides: { a: { expiresTime: time } } });
  await client.changeTerms({ ...account, pendingPlan: { time }, billingPeriod: { anchorTime: time } });
  await client.queryUsage({ identifier: id, startTime: time });
  await client.log({ type: "t", action: "a", userId: id, tenant: null });
  await client.readFeed({ start: "now", limit: 1, details: { order: 7n } });
  rateLimit({ client, type: "api", identifier: () => id });
  // @ts-expect-error A missing `await` is still a type error.
  await client.check({ identifier: Promise.resolve("a"), type: "chat" });
  const { entries } = await client.query({ userId: [id], exclude: { tenant: id }, endTime: time });
  return entries[0]?.userId ?? grant.expiresTime?.toFixed() ?? grant.id;
}
export const commit = (id: string, tokens: number): Promise<void> => client.reservation(id).commit({ tokens });
export const mine = rateLimit<SignedIn>({ client, type: "mine", identifier: (request) => request.user });
// @ts-expect-error
rateLimit({ client: {}, type: "api", limits: { requests: 100, windowMs: 60_000 } });
// @ts-expect-error
rateLimit({ client, limits: { requests: 100, windowMs: 60_000 } });
// @ts-expect-error
rateLimit({ client, type: "api", standardHeaders: "draft-8" });
// @ts-expect-error
rateLimit({ client, type: "api", identifier: (request) => request.nothing });
// @ts-expect-error
checkRateLimit(env, "a", "login", { requests: 1, windowMs: 1, algorithm: "leaky-bucket" });
// @ts-expect-error
checkRateLimit(env, "a", "login", { requests: 1, timeZone: "UTC" });
// @ts-expect-error
client.query({ user: "a" });
// @ts-expect-error
client.grant({ identifier: "a", limit: "tokens", id: "a", amount: 1 });
// @ts-expect-error
checkRateLimit(env, "a", "login", { requests: 1, windowMs: 1 }, 2);
export default app;
