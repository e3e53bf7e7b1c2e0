/** Cloudflare's rate limiting binding, `env.X.limit({ key })`, over a limiter of the guide. */

import { checkConfig, checkName } from "./check.js";
import type { FetchNamespace } from "../env.js";
import { checkRateLimit } from "./rate-limit.js";

/** The arguments of `limit`. */
export interface RateLimitOptions {
  /** What is counted: a user, a tenant, a path. Any value is counted, like the identifier of `checkRateLimit`. */
  key: string;
  /** Only 1 is accepted. */
  delta?: number;
}

/** Cloudflare's `RateLimit`. */
export interface RateLimit {
  /**
   * Counts one request of `key`. `success` is the `allowed` of `checkRateLimit`, also if no decision arrives.
   * @throws {TypeError} for a `key` that is a promise or a function, and a `delta` other than 1.
   * @throws {TallykeepError} as `checkRateLimit` does.
   */
  limit(options: RateLimitOptions): Promise<{ success: boolean }>;
}

/** The settings of a binding in the `[[ratelimits]]` table of a `wrangler.toml`. */
export interface RateLimitBindingOptions {
  /** The `type` of `checkRateLimit`. Bindings with the same `namespaceId` share their counts. */
  namespaceId: string;
  simple: {
    /** Requests in a period, 0 to 2^53-1. */
    limit: number;
    /** Seconds, 1 to 34,560,000 (400 days). Cloudflare accepts 10 and 60. */
    period: number;
  };
}

/**
 * Creates a binding that counts exactly over all machines. Cloudflare's counts in each location.
 *
 * ```js
 * const options = { namespaceId: "1001", simple: { limit: 100, period: 60 } };
 * const env = { MY_LIMITER: rateLimitBinding(objects.RATE_LIMITER, options) };
 * ```
 *
 * @throws {TypeError} for options out of bounds.
 */
export function rateLimitBinding(
  namespace: FetchNamespace,
  { namespaceId, simple }: RateLimitBindingOptions,
): RateLimit {
  const config = { requests: simple?.limit, windowMs: simple?.period * 1000 };
  try {
    checkName("namespaceId", namespaceId);
    checkConfig(config);
  } catch {
    throw new TypeError("a rate limit needs a namespaceId, and simple: a limit of requests and a period in seconds");
  }
  return {
    async limit({ key, delta }) {
      if (delta !== undefined && delta !== 1) throw new TypeError("delta can only be 1");
      const result = await checkRateLimit({ RATE_LIMITER: namespace }, key, namespaceId, config);
      return { success: result.allowed };
    },
  };
}
