/** The guide's `checkRateLimit`; charges, refunds and resets. */

import { checkCost, checkOf, type Cost, type Limits, type RateLimitResult, resultOf } from "./check.js";
import type { RateLimiterEnv } from "../env.js";
import { refusal } from "../error.js";
import { limiterOf } from "./limiter.js";

/**
 * Counts a request of `identifier` against the limit of this `type` (guide, "Rate Limiter" and
 * "Naming Strategies"). `type` is a name that you choose. Limits with the same `type` share one
 * count. `config` is a limit, or an array of 1 to 8 limits with different names or windows: the
 * request is counted in all of them, or in none. Without a `config`, the cluster applies its stored policy for
 * `type` (`tallykeep policy`).
 *
 * `cost` is how many requests it counts as: 1 by default. It is a number, or an object with a number
 * for each limit name, such as `{ tokens: 1800 }`. Limits that are not in it count 1. With 0, nothing is
 * counted, and the result only shows whether a request would be allowed.
 *
 * If no decision arrives, the option `fallback` decides, and the result has `counted: false`. By default
 * the request is then counted in this process, by the same limit.
 *
 * Outsiders may choose the identifier and the cost. An identifier that is not a valid name (over 512
 * bytes, or with control characters) is counted under a name that is made from it, and an empty one as
 * `-`. A fractional cost is rounded up. One that is negative, no number or over the limit is refused,
 * and so is one with a name that no limit has.
 *
 * @throws {TypeError} for an `env` without `RATE_LIMITER`, a `type` or `config` out of bounds, and an
 * identifier or a cost that is a promise or a function.
 * @throws {TallykeepError} for a mistake: the token is not valid, `type` has no policy, another server
 * answers, or the certificate is not trusted (`not_tallykeep`).
 */
export function checkRateLimit(
  env: RateLimiterEnv,
  identifier: string,
  type: string,
  config?: Limits,
  cost?: Cost,
): Promise<RateLimitResult> {
  try {
    return limiterOf(env).check(checkOf(identifier, type, config, cost));
  } catch (error) {
    // An async function would cost each check a second promise.
    return Promise.reject(error);
  }
}

/**
 * Like {@link checkRateLimit}, but always counts the whole `cost`, also beyond the limit: `allowed` is
 * always true. Use it for a cost that is known only afterwards. Checks are then refused until there is
 * room again. Limits that an object `cost` does not name count nothing, because the check has counted the
 * request already.
 *
 * In an outage this is an error too, so that you know that the cost may be missing. The cluster may have
 * counted it all the same. If you repeat the call, the cost may be counted twice.
 *
 * @throws {TypeError} as {@link checkRateLimit} does, and for a `cost` that is negative or no number.
 * @throws {TallykeepError} as {@link checkRateLimit} does, and in an outage.
 */
export async function chargeRateLimit(
  env: RateLimiterEnv,
  identifier: string,
  type: string,
  config?: Limits,
  cost?: Cost,
): Promise<RateLimitResult> {
  const check = { ...checkOf(identifier, type, config), cost: checkCost("cost", cost) };
  return resultOf("charge", await limiterOf(env).post("charge", check));
}

/**
 * Gives back requests that {@link checkRateLimit} or {@link chargeRateLimit} has counted, and never more
 * than that. Returns how many: of several limits, the most that one gave back. Windows stay the same.
 *
 * `amount` is a number for all limits, or an object with a number for each limit name, such as
 * `{ tokens: 300 }`. Limits that are not in it give nothing back.
 *
 * In an outage this is an error too. The cluster may have given the requests back all the same. If you
 * repeat the call, they may be given back twice.
 *
 * @throws {TypeError} for an `env` without `RATE_LIMITER`, and a `type` or `amount` out of bounds.
 * @throws {TallykeepError} as {@link checkRateLimit} does, and in an outage.
 */
export async function refundRateLimit(
  env: RateLimiterEnv,
  identifier: string,
  type: string,
  amount: Cost,
): Promise<number> {
  const body = { ...checkOf(identifier, type), amount: checkCost("amount", amount) };
  const answer = await limiterOf(env).post("refund", body);
  const { refunded } = (answer.body ?? {}) as { refunded?: unknown };
  if (answer.status !== 200 || typeof refunded !== "number") throw refusal("refund", answer);
  return refunded;
}

/**
 * Deletes all that was counted of an identifier: in this process, and in the cluster.
 *
 * @throws {TypeError} for an `env` without `RATE_LIMITER`, and a `type` out of bounds.
 * @throws {TallykeepError} as {@link checkRateLimit} does, and in an outage.
 */
export async function resetRateLimit(env: RateLimiterEnv, identifier: string, type: string): Promise<void> {
  const limiter = limiterOf(env);
  const check = checkOf(identifier, type);
  limiter.fallback.counts.reset(check);
  const answer = await limiter.post("reset", check);
  const { success } = (answer.body ?? {}) as { success?: unknown };
  if (answer.status !== 200 || success !== true) throw refusal("reset", answer);
}
