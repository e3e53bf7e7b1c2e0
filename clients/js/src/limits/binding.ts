/** Implements Cloudflare's rate limiting binding, `env.X.limit({ key })`, on top of a client. */

import { type Client, getLimiter } from "../client.js";
import { rejectExtraOptions, rejectUnknownFields, rejectUnknownOptions, validateName } from "../util/validate.js";
import type { Id } from "../util/values.js";
import { validateConfig } from "./check.js";

/** The arguments of {@link RateLimit.limit}. */
export interface RateLimitOptions {
  /** What to count, such as a user, a tenant or a path. Like the identifier of a check, it may be untrusted input. */
  key: Id;
  /** The cost of the request. Only 1 is supported. */
  delta?: number;
}

/** Cloudflare's `RateLimit` interface. */
export interface RateLimit {
  /**
   * Counts one request for `key`. `success` equals the `allowed` of `client.check`, even if the fallback decides.
   * @throws {TypeError} if `key` is a promise or a function, if `delta` is not 1, or if an option is unknown.
   * @throws {TallykeepError} in the same cases as `client.check`.
   */
  limit(options: RateLimitOptions): Promise<{ success: boolean }>;
}

/** The settings of a binding in the `[[ratelimits]]` table of a `wrangler.toml`. */
export interface RateLimitBindingOptions {
  /** The `type` of the checks. Bindings with the same `namespaceId` share their counters. */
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
 * const env = { MY_LIMITER: rateLimitBinding(client, options) };
 * ```
 *
 * @throws {TypeError} if `client` or an option is invalid.
 */
export function rateLimitBinding(client: Client, options: RateLimitBindingOptions): RateLimit {
  rejectExtraOptions(arguments, 2);
  getLimiter(client);
  rejectUnknownOptions(options, ["namespaceId", "simple"]);
  const { namespaceId, simple } = options;
  if (simple !== undefined) rejectUnknownFields("simple", simple, ["limit", "period"]);
  const limits = { requests: simple?.limit, windowMs: simple?.period * 1000 };
  try {
    validateName("namespaceId", namespaceId);
    validateConfig(limits);
  } catch {
    throw new TypeError("a rate limit needs a namespaceId, and simple: a limit of requests and a period in seconds");
  }
  return {
    async limit(request) {
      rejectExtraOptions(arguments, 1);
      rejectUnknownOptions(request, ["key", "delta"]);
      const { key, delta } = request;
      if (delta !== undefined && delta !== 1) throw new TypeError("delta can only be 1");
      const result = await client.check({ identifier: key, type: namespaceId, limits });
      return { success: result.allowed };
    },
  };
}
