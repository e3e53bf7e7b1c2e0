/** The two functions of the Durable Objects guide. They share the queues and the fallback of their bindings' client. */

import { type AuditEntry, type AuditResult, getLog } from "./audit/log.js";
import { ObjectNamespace } from "./durable-objects/namespace.js";
import { type AuditLoggerEnv, postToObject, type RateLimiterEnv, requireNamespace, type WaitUntil } from "./env.js";
import { buildCheck, type GuideResult, type Limits, omitUnknownFields, type RateLimitResult } from "./limits/check.js";
import { Fallback } from "./limits/fallback.js";
import { getRouteLimiter, PendingDecision } from "./limits/limiter.js";
import type { Id } from "./util/values.js";
import { rejectExtraOptions } from "./util/validate.js";

/** The fallbacks of namespaces that this package did not create, such as Cloudflare's own. */
const fallbacks = new WeakMap<object, Fallback>();

/**
 * Counts a request of `identifier` against the limit of this `type` (guide, "Rate Limiter" and "Naming Strategies").
 * It is `client.check({ identifier, type, limits: config })` with the guide's result, including the fallback,
 * except that `config` also applies under a metered policy, and to a blocked identifier during an outage.
 * Like the guide, it ignores unknown fields of `config`. If `windowMs` is present, it also ignores `window`.
 *
 * @throws {TypeError} if `env` lacks `RATE_LIMITER`, and otherwise in the same cases as `client.check`.
 */
export function checkRateLimit(
  env: RateLimiterEnv,
  identifier: Id,
  type: string,
  config: Limits,
): Promise<GuideResult> {
  return new Promise((settle, reject) => {
    rejectExtraOptions(arguments, 4);
    const resolve = (result: RateLimitResult) => settle(toGuideResult(result));
    const namespace = requireNamespace(env, "RATE_LIMITER");
    const check = buildCheck(identifier, type ?? "", config === undefined ? config : omitUnknownFields(config));
    const options = { ignoresPolicy: config !== undefined };
    const route = ObjectNamespace.getRoute(namespace);
    if (route !== undefined) return getRouteLimiter(route).decide(check, options, resolve, reject);
    // The failure of one Cloudflare object implies nothing about other objects, so it does not start an outage.
    if (!fallbacks.has(namespace)) fallbacks.set(namespace, new Fallback(undefined));
    const pending = new PendingDecision(fallbacks.get(namespace)!, check, options, resolve, reject);
    postToObject(namespace, `${type}:${check.identifier}`, "https://rate-limiter/check", pending.json).then(
      (reply) => pending.onReply(reply),
      (error) => pending.onError(error),
    );
  });
}

function toGuideResult({ allowed, remaining, resetTime, retryAfter, counted }: RateLimitResult): GuideResult {
  const result: GuideResult = { allowed, remaining, resetTime };
  // In the guide, even a limit of 0 waits for the end of its window.
  if (!allowed) result.retryAfter = retryAfter ?? Math.max(1, Math.ceil((resetTime - Date.now()) / 1000));
  if (!counted) result.counted = false;
  return result;
}

/**
 * Logs an entry in today's object (guide, "Audit Logger" and "Naming Strategies"). It is
 * `client.logInBackground(entry, { ctx })`, and so never rejects (guide, "Graceful Degradation").
 *
 * @throws {TypeError} synchronously, if `env` lacks `AUDIT_LOGGER`, or the entry lacks `type` or `action`.
 */
export function logAudit(env: AuditLoggerEnv, entry: AuditEntry, ctx?: WaitUntil): Promise<AuditResult> {
  rejectExtraOptions(arguments, 3);
  const namespace = requireNamespace(env, "AUDIT_LOGGER");
  return getLog(ObjectNamespace.getRoute(namespace) ?? namespace).add(entry, ctx);
}
