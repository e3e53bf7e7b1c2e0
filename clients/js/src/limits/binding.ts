/** Implements Cloudflare's rate limiting binding, `env.X.limit({ key })`, on top of the guide's rate limiter. */

import { validateConfig, validateName } from "./check.js";
import type { FetchNamespace } from "../env.js";
import { checkRateLimit } from "./rate-limit.js";

/** The arguments of {@link RateLimit.limit}. */
export interface RateLimitOptions {
  /**
   * What to count, such as a user, a tenant or a path. Any value is accepted, like the identifier of `checkRateLimit`.
   */
  key: string;
  /** The cost of the request. Only 1 is supported. */
  delta?: number;
}

/** Cloudflare's `RateLimit` interface. */
export interface RateLimit {
  /**
   * Counts one request for `key`. `success` equals the `allowed` of `checkRateLimit`, even if the fallback decides.
   * @throws {TypeError} if `key` is a promise or a function, or if `delta` is not 1.
   * @throws {TallykeepError} in the same cases as `checkRateLimit`.
   */
  limit(options: RateLimitOptions): Promise<{ success: boolean }>;
}

/** The settings of a binding in the `[[ratelimits]]` table of a `wrangler.toml`. */
export interface RateLimitBindingOptions {
  /** Used as the `type` of `checkRateLimit`. Bindings with the same `namespaceId` share their counters. */
  namespaceId: string;
  simple: {
    /** Number of requests allowed per period: 0 to 2^53-1. */
    limit: number;
    /** Length of the period in seconds: 1 to 34,560,000 (400 days). Cloudflare accepts only 10 and 60. */
    period: number;
  };
}

/**
 * Creates a binding that counts exactly across all machines, whereas Cloudflare's binding counts per location.
 *
 * ```js
 * const options = { namespaceId: "1001", simple: { limit: 100, period: 60 } };
 * const env = { MY_LIMITER: rateLimitBinding(objects.RATE_LIMITER, options) };
 * ```
 *
 * @throws {TypeError} if an option is invalid.
 */
export function rateLimitBinding(
  namespace: FetchNamespace,
  { namespaceId, simple }: RateLimitBindingOptions,
): RateLimit {
  const config = { requests: simple?.limit, windowMs: simple?.period * 1000 };
  try {
    validateName("namespaceId", namespaceId);
    validateConfig(config);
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
