/** The guide's `checkRateLimit`, and the functions for charges, refunds and resets. */

import { validateCost, buildCheck, type Cost, type Limits, type RateLimitResult, parseResult } from "./check.js";
import type { RateLimiterEnv } from "../env.js";
import { replyError } from "../error.js";
import { getLimiter } from "./limiter.js";

/**
 * Counts a request of `identifier` against the limit of this `type` (guide, "Rate Limiter" and "Naming Strategies").
 * `type` is a name that you choose. Limits with the same `type` share one counter. `config` is a limit, or an array of
 * 1 to 8 limits with different names or windows: the request is counted in all of them, or in none. Without a `config`,
 * the cluster applies its stored policy for `type` (`tallykeep policy`).
 *
 * `cost` is the number of requests to count: 1 by default. It is a number, or an object with a number for each limit
 * name, such as `{ tokens: 1800 }`. Limits that the object omits count 1. With 0, nothing is counted, and the result
 * only shows whether a request would be allowed.
 *
 * If the cluster returns no decision, the `fallback` option decides, and the result has `counted: false`. By default
 * the request is then counted in this process, against the same limit.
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
): Promise<RateLimitResult> {
  try {
    return getLimiter(env).check(buildCheck(identifier, type, config, cost));
  } catch (error) {
    // This function is not async, because that would allocate a second promise for each check.
    return Promise.reject(error);
  }
}

/**
 * Like {@link checkRateLimit}, but always counts the whole `cost`, even beyond the limit: `allowed` is always true. Use
 * it for a cost that is known only afterwards. Checks are then denied until capacity is available again. Limits that an
 * object `cost` does not name count nothing, because the check has counted the request already.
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
): Promise<RateLimitResult> {
  const check = { ...buildCheck(identifier, type, config), cost: validateCost("cost", cost) };
  return parseResult("charge", await getLimiter(env).post("charge", check));
}

/**
 * Refunds requests that {@link checkRateLimit} or {@link chargeRateLimit} counted, but never more than were counted.
 * Returns the number of refunded requests, or the largest such number if there are several limits. Windows do not
 * change.
 *
 * `amount` is a number for all limits, or an object with a number for each limit name, such as `{ tokens: 300 }`.
 * Limits that the object omits get no refund.
 *
 * A refund has no fallback: it throws during an outage. The cluster may still have applied it, so a retry may refund
 * twice.
 *
 * @throws {TypeError} if `env` lacks `RATE_LIMITER`, or `type` or `amount` is invalid.
 * @throws {TallykeepError} in the same cases as {@link checkRateLimit}, and during an outage.
 */
export async function refundRateLimit(
  env: RateLimiterEnv,
  identifier: string,
  type: string,
  amount: Cost,
): Promise<number> {
  const body = { ...buildCheck(identifier, type), amount: validateCost("amount", amount) };
  const reply = await getLimiter(env).post("refund", body);
  const { refunded } = (reply.body ?? {}) as { refunded?: unknown };
  if (reply.status !== 200 || typeof refunded !== "number") throw replyError("refund", reply);
  return refunded;
}

/**
 * Resets the counters of an identifier, both in this process and in the cluster.
 *
 * @throws {TypeError} if `env` lacks `RATE_LIMITER`, or `type` is invalid.
 * @throws {TallykeepError} in the same cases as {@link checkRateLimit}, and during an outage.
 */
export async function resetRateLimit(env: RateLimiterEnv, identifier: string, type: string): Promise<void> {
  const limiter = getLimiter(env);
  const check = buildCheck(identifier, type);
  limiter.fallback.counts.reset(check);
  const reply = await limiter.post("reset", check);
  const { success } = (reply.body ?? {}) as { success?: unknown };
  if (reply.status !== 200 || success !== true) throw replyError("reset", reply);
}
