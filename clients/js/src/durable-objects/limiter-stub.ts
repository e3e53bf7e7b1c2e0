/** The stub of a limiter, with methods as classes of Durable Objects have them. */

import {
  checkConfig,
  checkOf,
  type Cost,
  type Limits,
  type RateLimitResult,
  refused,
  resultOf,
} from "../limits/check.js";
import { replyOf } from "../error.js";
import { presentAs } from "./id.js";
import { ObjectStub } from "./stub.js";

/** What to count, besides the limit. */
export interface CountOptions {
  /** Whose request it is. One object can count for several keys, each by itself. */
  key?: string | undefined;
  /** How many requests it counts as, as `checkRateLimit` accepts it. */
  cost?: Cost | undefined;
}

/**
 * The stub of a limiter. Its methods are those that programs often call on their own Durable Objects. For others,
 * extend this class:
 *
 * ```js
 * class Limiter extends LimiterStub {
 *   async attempt(key) {
 *     return (await this.count({ requests: 5, windowMs: 60_000 }, { key })).allowed;
 *   }
 * }
 * const bindings = { RATE_LIMITER: { className: "RateLimiter", stub: Limiter } };
 * ```
 *
 * As a call of a Durable Object, each method throws in an outage.
 */
export class LimiterStub extends ObjectStub {
  /**
   * Counts a request in this object.
   *
   * @throws {TypeError} for a `config` out of bounds.
   * @throws {TallykeepError} if no node answers in time, or the cluster refuses the check.
   */
  async count(config: Limits, { key, cost }: CountOptions = {}): Promise<RateLimitResult> {
    // The object takes the place of the type.
    const check = { ...checkOf(key, "-", checkConfig(config) as Limits, cost), type: undefined };
    if (check.cost === null) return refused();
    const response = await this.fetch("https://rate-limiter/check", { method: "POST", body: JSON.stringify(check) });
    return resultOf("check", replyOf({ status: response.status, text: await response.text() }));
  }

  /** Counts a request, and returns whether it is one of the first `limit` in `windowMs`. */
  async hit(limit: number, windowMs: number): Promise<boolean> {
    return (await this.count({ requests: limit, windowMs })).allowed;
  }

  /** Counts a request, and returns the result of `checkRateLimit`. */
  checkLimit(limit: number, windowMs: number): Promise<RateLimitResult> {
    return this.count({ requests: limit, windowMs });
  }

  /** Counts a request, and returns the result of Cloudflare's rate limiting binding. The period is in seconds. */
  async limit(limit: number, period: number): Promise<{ success: boolean }> {
    return { success: await this.hit(limit, period * 1000) };
  }

  /** Takes tokens from a bucket of `capacity`, which is refilled with `refillPerSecond`. */
  consume(capacity: number, refillPerSecond: number, tokens = 1): Promise<RateLimitResult> {
    const windowMs = Math.ceil((capacity / refillPerSecond) * 1000);
    return this.count({ requests: capacity, windowMs, algorithm: "token-bucket" }, { cost: tokens });
  }

  static {
    presentAs(this, "DurableObject");
  }
}
