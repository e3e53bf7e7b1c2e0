/**
 * Stores for third-party rate limiters. These libraries make their own decisions, and only keep their counters in the
 * cluster.
 */

import {
  validateName,
  buildCheck,
  type Cost,
  type Limits,
  type RateLimitResult,
  WINDOW_MS_MAX,
} from "../limits/check.js";
import { requireNamespace, type RateLimiterEnv } from "../env.js";
import { isUndecided, throwWithoutStatus } from "../error.js";
import { getLimiter } from "../limits/limiter.js";
import { rejectUnknownOptions } from "../options.js";
import { checkRateLimit, refundRateLimit, resetRateLimit } from "../limits/rate-limit.js";

/** The options shared by all stores. */
export interface StoreOptions {
  /** The result of `durableObjects(…)`, or any other `env` with a `RATE_LIMITER` binding. */
  env: RateLimiterEnv;
  /** A name that you choose. Stores with the same `type` share their counters. */
  type: string;
}

/** @throws {TypeError} if an option is invalid. */
export function validateStoreOptions(options: StoreOptions): void {
  rejectUnknownOptions(options, ["env", "type"]);
  requireNamespace(options.env, "RATE_LIMITER");
  validateName("type", options.type);
}

/** Calls `checkRateLimit` with a store's options. Errors are rethrown without their HTTP status. */
export function checkKey(options: StoreOptions, key: string, config: Limits, cost?: Cost): Promise<RateLimitResult> {
  return checkRateLimit(options.env, key, options.type, config, cost).catch(throwWithoutStatus);
}

/** Rounds a library's duration up to a window that the cluster accepts. */
export function clampWindow(durationMs: number): number {
  return Math.min(Math.max(Math.ceil(durationMs) || 1, 1), WINDOW_MS_MAX);
}

/** Returns true if the `allow` fallback allowed the request without counting it. */
export function isUncounted({ allowed, counted, limit }: RateLimitResult): boolean {
  return allowed && counted === false && limit === undefined;
}

/** The number of hits of a key in its current window, and the end of that window. */
export interface Hits {
  totalHits: number;
  resetTime: Date;
}

/**
 * The limit that is sent to the cluster. The libraries compare the count with their own limit, and also count denied
 * requests. So this limit never denies, and the count is derived from `remaining`.
 */
const REQUESTS_MAX = Number.MAX_SAFE_INTEGER;

/** Counts the hits of keys. */
export class HitCounter {
  readonly #options: StoreOptions;
  /** Until this time, on the `performance.now()` clock, some hits may not be recorded in their key's counter. */
  #uncountedUntilMs = -Infinity;

  /** @throws {TypeError} if an option is invalid. */
  constructor(options: StoreOptions) {
    validateStoreOptions(options);
    this.#options = options;
  }

  /** Refunds a hit without changing the window. If the cluster does not respond, the hit stays counted. */
  async refund(key: string): Promise<void> {
    const { env, type } = this.#options;
    const { fallback } = getLimiter(env);
    if (fallback.counts.refundOne(buildCheck(key, type))) return;
    // The cluster may never have counted this hit, and would then refund the hit of another request.
    if (performance.now() < this.#uncountedUntilMs) return;
    try {
      await refundRateLimit(env, key, type, 1);
    } catch (error) {
      if (!isUndecided(error)) throwWithoutStatus(error);
      fallback.failures.recordFailure(error);
    }
  }

  /** Deletes the hits of a key. */
  reset(key: string): Promise<void> {
    return resetRateLimit(this.#options.env, key, this.#options.type).catch(throwWithoutStatus);
  }

  /** Counts a hit, or none, and returns the hits of the key. The window of a key starts with its first hit. */
  async count(key: string, durationMs: number, hits: 0 | 1): Promise<Hits> {
    const windowMs = clampWindow(durationMs);
    const { env, type } = this.#options;
    const result = await checkKey(this.#options, key, { requests: REQUESTS_MAX, windowMs }, hits);
    if (result.counted === false && hits > 0 && !getLimiter(env).fallback.counts.hasOwnCounter(buildCheck(key, type))) {
      this.#uncountedUntilMs = performance.now() + windowMs;
    }
    const totalHits = isUncounted(result) ? hits : REQUESTS_MAX - result.remaining;
    return { totalHits, resetTime: new Date(result.resetTime) };
  }
}

/**
 * A store for express-rate-limit and hono-rate-limiter, whose counters are exact and shared by all processes:
 * `rateLimit({ store: new TallykeepStore({ env, type: "api" }) })`.
 *
 * If the cluster returns no decision, the `fallback` option of `durableObjects` applies. Only `resetKey` fails then.
 */
export class TallykeepStore {
  /** Tells the library that the keys are shared with other processes. */
  readonly localKeys = false;
  /** Distinguishes the keys of several stores. */
  readonly prefix: string;
  readonly #hits: HitCounter;
  /** The window length. Both libraries default to one minute. */
  #windowMs = 60_000;

  /** @throws {TypeError} if an option is invalid. */
  constructor(options: StoreOptions) {
    this.#hits = new HitCounter(options);
    this.prefix = `${options.type}:`;
  }

  /** Receives the limiter's options. The library calls this method. */
  init({ windowMs }: { windowMs: number }): void {
    this.#windowMs = windowMs;
  }

  /** Returns the hits of a key, or undefined if there are none. */
  async get(key: string): Promise<Hits | undefined> {
    const hits = await this.#hits.count(key, this.#windowMs, 0);
    return hits.totalHits === 0 ? undefined : hits;
  }

  /** Counts a hit, and returns the key's total. */
  increment(key: string): Promise<Hits> {
    return this.#hits.count(key, this.#windowMs, 1);
  }

  /** Refunds a hit. */
  decrement(key: string): Promise<void> {
    return this.#hits.refund(key);
  }

  /** Deletes the hits of a key. */
  resetKey(key: string): Promise<void> {
    return this.#hits.reset(key);
  }
}
