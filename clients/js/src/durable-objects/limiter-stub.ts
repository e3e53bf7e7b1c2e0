/** The stub of a rate limiter object, to which an application can add the methods of its Durable Object class. */

import {
  validateConfig,
  buildCheck,
  type Check,
  type Cost,
  type Limits,
  type RateLimitResult,
  uncountedDenial,
  parseResult,
} from "../limits/check.js";
import { parseReply } from "../error.js";
import { rejectExtraOptions, rejectUnknownOptions } from "../util/validate.js";
import type { Id } from "../util/values.js";
import { setClassName } from "./id.js";
import { ObjectStub } from "./stub.js";

/** Options of {@link LimiterStub.count}. */
export interface CountOptions {
  /** The client whose request is counted. One object keeps a separate counter for each key. */
  key?: Id | undefined;
  /** The number of requests to count, in the same format as for `client.check`. */
  cost?: Cost | undefined;
}

/**
 * The stub of a rate limiter object. To provide the methods of your own Durable Object class, extend this class:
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
 * Like a call to a Durable Object, `count` throws during an outage. Only `client.check` has a fallback.
 */
export class LimiterStub extends ObjectStub {
  /**
   * Counts a request in this object.
   *
   * @throws {TypeError} if `limits` or an option is invalid. The error is also logged.
   * @throws {TallykeepError} if no node responds in time, or the cluster rejects the request.
   */
  async count(limits: Limits, options: CountOptions = {}): Promise<RateLimitResult> {
    let check: Check;
    try {
      rejectExtraOptions(arguments, 2);
      rejectUnknownOptions(options, ["key", "cost"]);
      // The request addresses the object directly, so it has no type, and no policy can replace missing limits.
      check = buildCheck(options.key, undefined, validateConfig(limits) as Limits, options.cost);
    } catch (error) {
      ObjectStub.logConfigurationError(this, error);
      throw error;
    }
    if (check.cost === null) return uncountedDenial();
    const body = JSON.stringify({ ...check, strict: true });
    const response = await this.fetch("https://rate-limiter/check", { method: "POST", body });
    return parseResult("check", parseReply({ status: response.status, text: await response.text() }), [check]);
  }

  static {
    setClassName(this, "DurableObject");
  }
}
