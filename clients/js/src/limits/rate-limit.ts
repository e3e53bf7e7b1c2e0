/** The guide's `checkRateLimit`, and the functions for charges, refunds and resets. */

import { validateCost, validateInteger, buildCheck, parseResult } from "./check.js";
import type { Cost, Limits, RateLimitResult } from "./check.js";
import type { RateLimiterEnv, WaitUntil } from "../env.js";
import { expectField, replyError } from "../error.js";
import { getLimiter } from "./limiter.js";

/** The result of {@link refundRateLimit}. */
export interface RefundResult {
  /** The number of refunded requests, or the largest such number if there are several limits. */
  refunded: number;
  /** The limit names in `amount` that had no effect. Absent if there are none. */
  unmatched?: string[];
  /** What each metered limit has returned, by its name. Absent if no metered limit was refunded. */
  metered?: Record<string, Record<"allowance" | "credits" | "overage", number>>;
}

/**
 * Counts a request of `identifier` against the limit of this `type` (guide, "Rate Limiter" and "Naming Strategies").
 * `type` is a name that you choose. Limits with the same `type` share one counter. `config` is a limit, or an array of
 * 1 to 8 limits with different names or windows: the request is counted in all of them, or in none. Without a `config`,
 * the cluster applies its stored policy for `type` (`tallykeep policy`).
 *
 * `cost` is the number of requests to count: 1 by default. It is a number, or an object with a number for each limit
 * name, such as `{ tokens: 1800 }`. Limits that the object omits count 1, unless they are metered: those are skipped.
 * With 0, nothing is counted, and the result only shows whether a request would be allowed.
 *
 * If the cluster returns no decision, the `fallback` option decides, and the result has `counted: false`. By default
 * the request is then counted in this process, against the same limit. Metered usage is reported to the cluster later;
 * a Worker must pass `ctx` for that.
 *
 * The identifier and the cost may be untrusted input. An identifier that is not a valid name (over 512 bytes, or with
 * control characters) is counted under a name derived from it, and an empty identifier as `-`. A fractional cost is
 * rounded up. The check is denied if the cost is negative, not a number, over the limit, or names an unknown limit.
 *
 * @throws {TypeError} if `env` lacks `RATE_LIMITER`, `type` or `config` is invalid, or the identifier or the cost is a
 * promise or a function.
 * @throws {TallykeepError} for a configuration error: the token is invalid, `type` has no policy, another server
 * responds, or the certificate is not trusted (`not_tallykeep`).
 */
export function checkRateLimit(
  env: RateLimiterEnv,
  identifier: string,
  type: string,
  config?: Limits,
  cost?: Cost,
  ctx?: WaitUntil,
): Promise<RateLimitResult> {
  try {
    return getLimiter(env).check(buildCheck(identifier, type, config, cost), ctx);
  } catch (error) {
    // This function is not async, because that would allocate a second promise for each check.
    return Promise.reject(error);
  }
}

/**
 * Like {@link checkRateLimit}, but always counts the whole `cost`, even beyond the limit: `allowed` is always true. Use
 * it for a cost that is known only afterwards. Checks are then denied until capacity is available again.
 *
 * With a `time`, in milliseconds since the Unix epoch and up to 35 days back, the charge counts only in the metered
 * limits of the policy, in the period of that time.
 *
 * A charge has no fallback: it throws during an outage, because the cost may not have been counted. The cluster may
 * still have counted it, so a retry may count it twice.
 *
 * @throws {TypeError} in the same cases as {@link checkRateLimit}, and if `cost` is negative or not a number.
 * @throws {TallykeepError} in the same cases as {@link checkRateLimit}, and during an outage.
 */
export async function chargeRateLimit(
  env: RateLimiterEnv,
  identifier: string,
  type: string,
  config?: Limits,
  cost?: Cost,
  time?: number,
): Promise<RateLimitResult> {
  // The cluster would ignore the time, like any unknown field of a request with a `config`.
  if (time !== undefined && config !== undefined) throw new TypeError("a charge with a time must not have a config");
  if (time !== undefined) validateInteger("time", time, 0);
  const check = { ...buildCheck(identifier, type, config), cost: validateCost("cost", cost), time };
  return parseResult("charge", await getLimiter(env).post("charge", check));
}

/**
 * Refunds requests that {@link checkRateLimit} or {@link chargeRateLimit} counted, but never more than were counted.
 * Windows do not change.
 *
 * `amount` is a number for all limits, or an object with a number for each limit name, such as `{ tokens: 300 }`.
 * Limits that the object omits get no refund. Metered limits are refunded only with the scope `billing`.
 *
 * With a `time`, in milliseconds since the Unix epoch and up to 35 days back, only metered limits are refunded, in the
 * period of that time.
 *
 * A refund has no fallback: it throws during an outage. The cluster may still have applied it, so a retry may refund
 * twice.
 *
 * @throws {TypeError} if `env` lacks `RATE_LIMITER`, or `type`, `amount` or `time` is invalid.
 * @throws {TallykeepError} in the same cases as {@link checkRateLimit}, and during an outage.
 */
export async function refundRateLimit(
  env: RateLimiterEnv,
  identifier: string,
  type: string,
  amount: Cost,
  time?: number,
): Promise<RefundResult> {
  if (time !== undefined) validateInteger("time", time, 0);
  const body = { ...buildCheck(identifier, type), amount: validateCost("amount", amount), time };
  return expectField("refund", await getLimiter(env).post("refund", body), "refunded");
}

/**
 * Resets the unmetered counters of an identifier, or only those of the limit named `limit`, both in this process and in
 * the cluster.
 *
 * @throws {TypeError} if `env` lacks `RATE_LIMITER`, or `type` is invalid.
 * @throws {TallykeepError} in the same cases as {@link checkRateLimit}, and during an outage.
 */
export async function resetRateLimit(env: RateLimiterEnv, identifier: string, type: string, limit?: string) {
  const limiter = getLimiter(env);
  const check = { ...buildCheck(identifier, type), limit };
  limiter.fallback.counts.reset(check, limit);
  const reply = await limiter.post("reset", check);
  const { success } = (reply.body ?? {}) as { success?: unknown };
  if (reply.status !== 200 || success !== true) throw replyError("reset", reply);
}
