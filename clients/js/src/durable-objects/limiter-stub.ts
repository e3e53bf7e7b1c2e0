/** The stub of a rate limiter object, with RPC-style methods like those of a Durable Object class. */

import {
  validateConfig,
  buildCheck,
  type Cost,
  type Limits,
  type RateLimitResult,
  uncountedDenial,
  parseResult,
} from "../limits/check.js";
import { parseReply } from "../error.js";
import { setClassName } from "./id.js";
import { ObjectStub } from "./stub.js";

/** Options of {@link LimiterStub.count}. */
export interface CountOptions {
  /** The client whose request is counted. One object keeps a separate counter for each key. */
  key?: string | undefined;
  /** The number of requests to count, in the same format as for `checkRateLimit`. */
  cost?: Cost | undefined;
}

/**
 * The stub of a rate limiter object. It provides the methods that applications commonly define on their own Durable
 * Objects. To add other methods, extend this class:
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
 * Like a call to a Durable Object, each method throws during an outage.
 */
export class LimiterStub extends ObjectStub {
  /**
   * Counts a request in this object.
   *
   * @throws {TypeError} if `config` is invalid.
   * @throws {TallykeepError} if no node responds in time, or the cluster rejects the request.
   */
  async count(config: Limits, { key, cost }: CountOptions = {}): Promise<RateLimitResult> {
    // The request addresses the object directly, so it needs no type.
    const check = { ...buildCheck(key, "-", validateConfig(config) as Limits, cost), type: undefined };
    if (check.cost === null) return uncountedDenial();
    const response = await this.fetch("https://rate-limiter/check", { method: "POST", body: JSON.stringify(check) });
    return parseResult("check", parseReply({ status: response.status, text: await response.text() }));
  }

  /** Counts a request, and returns true if it is within the limit of `limit` requests per `windowMs`. */
  async hit(limit: number, windowMs: number): Promise<boolean> {
    return (await this.count({ requests: limit, windowMs })).allowed;
  }

  /** Counts a request, and returns a result in the format of `checkRateLimit`. */
  checkLimit(limit: number, windowMs: number): Promise<RateLimitResult> {
    return this.count({ requests: limit, windowMs });
  }

  /**
   * Counts a request, and returns a result in the format of Cloudflare's rate limiting binding. `period` is in seconds.
   */
  async limit(limit: number, period: number): Promise<{ success: boolean }> {
    return { success: await this.hit(limit, period * 1000) };
  }

  /** Takes `tokens` from a token bucket of size `capacity`, which refills at `refillPerSecond` tokens per second. */
  consume(capacity: number, refillPerSecond: number, tokens = 1): Promise<RateLimitResult> {
    const windowMs = Math.ceil((capacity / refillPerSecond) * 1000);
    return this.count({ requests: capacity, windowMs, algorithm: "token-bucket" }, { cost: tokens });
  }

  static {
    setClassName(this, "DurableObject");
  }
}
