/** Stores for limiters of other projects. These decide for themselves, and only their counts are in the cluster. */

import { checkName, checkOf, type Cost, type Limits, type RateLimitResult } from "../limits/check.js";
import { namespaceOf, type RateLimiterEnv } from "../env.js";
import { isUndecided, throwWithoutStatus } from "../error.js";
import { limiterOf } from "../limits/limiter.js";
import { refuseUnknown } from "../options.js";
import { checkRateLimit, refundRateLimit, resetRateLimit } from "../limits/rate-limit.js";

/** The options of all stores. */
export interface StoreOptions {
  /** `durableObjects(…)`, or another `env` with a `RATE_LIMITER`. */
  env: RateLimiterEnv;
  /** A name that you choose. Stores with the same `type` share their counts. */
  type: string;
}

/** @throws {TypeError} for options out of bounds. */
export function checkStoreOptions(options: StoreOptions): void {
  refuseUnknown(options, ["env", "type"]);
  namespaceOf(options.env, "RATE_LIMITER");
  checkName("type", options.type);
}

/** `checkRateLimit`, for a store. */
export function decide(options: StoreOptions, key: string, config: Limits, cost?: Cost): Promise<RateLimitResult> {
  return checkRateLimit(options.env, key, options.type, config, cost).catch(throwWithoutStatus);
}

/** Whether a request was allowed without any count, by the fallback `allow`. */
export function isUncounted({ allowed, counted, limit }: RateLimitResult): boolean {
  return allowed && counted === false && limit === undefined;
}

/** What a key has used of its window. */
export interface Hits {
  totalHits: number;
  resetTime: Date;
}

/**
 * These limiters compare a count with their limit, and count what they refuse too. So the cluster gets a limit
 * that refuses nothing, and the count is what is missing from it.
 */
const REQUESTS_MAX = Number.MAX_SAFE_INTEGER;

/** Counts the hits of keys. */
export class HitCounter {
  readonly #options: StoreOptions;
  /** Until then, there may be hits that are in no count of their key, on the clock of `performance.now()`. */
  #uncountedUntilMs = -Infinity;

  /** @throws {TypeError} for options out of bounds. */
  constructor(options: StoreOptions) {
    checkStoreOptions(options);
    this.#options = options;
  }

  /** Counts a hit. The window of a key starts with its first hit. */
  add(key: string, windowMs: number): Promise<Hits> {
    return this.#ask(key, windowMs, 1);
  }

  /** Returns the hits of a key, and counts none. */
  look(key: string, windowMs: number): Promise<Hits> {
    return this.#ask(key, windowMs, 0);
  }

  /** Gives back a hit. The window stays the same. If no answer arrives, the hit stays counted. */
  async giveBack(key: string): Promise<void> {
    const { env, type } = this.#options;
    const { fallback } = limiterOf(env);
    if (fallback.counts.refundOne(checkOf(key, type))) return;
    // The cluster may not have this hit. Then it would give back another request's.
    if (performance.now() < this.#uncountedUntilMs) return;
    try {
      await refundRateLimit(env, key, type, 1);
    } catch (error) {
      if (!isUndecided(error)) throwWithoutStatus(error);
      fallback.failures.failed(error);
    }
  }

  /** Deletes the hits of a key. */
  reset(key: string): Promise<void> {
    return resetRateLimit(this.#options.env, key, this.#options.type).catch(throwWithoutStatus);
  }

  async #ask(key: string, windowMs: number, hits: 0 | 1): Promise<Hits> {
    const { env, type } = this.#options;
    const result = await decide(this.#options, key, { requests: REQUESTS_MAX, windowMs }, hits);
    if (result.counted === false && hits > 0 && !limiterOf(env).fallback.counts.has(checkOf(key, type))) {
      this.#uncountedUntilMs = performance.now() + windowMs;
    }
    const totalHits = isUncounted(result) ? hits : REQUESTS_MAX - result.remaining;
    return { totalHits, resetTime: new Date(result.resetTime) };
  }
}

/**
 * A store for express-rate-limit and hono-rate-limiter, whose counts are exact and shared by all processes:
 * `rateLimit({ store: new TallykeepStore({ env, type: "api" }) })`.
 *
 * If no decision arrives, the option `fallback` of `durableObjects` applies. Only `resetKey` fails then.
 */
export class TallykeepStore {
  /** Other processes count the same keys. */
  readonly localKeys = false;
  /** Distinguishes the keys of several stores. */
  readonly prefix: string;
  readonly #hits: HitCounter;
  /** The default of both projects. */
  #windowMs = 60_000;

  /** @throws {TypeError} for options out of bounds. */
  constructor(options: StoreOptions) {
    this.#hits = new HitCounter(options);
    this.prefix = `${options.type}:`;
  }

  /** Called by the limiter, with its options. */
  init({ windowMs }: { windowMs: number }): void {
    this.#windowMs = windowMs;
  }

  /** The hits of a key, or undefined if there are none. */
  async get(key: string): Promise<Hits | undefined> {
    const hits = await this.#hits.look(key, this.#windowMs);
    return hits.totalHits === 0 ? undefined : hits;
  }

  /** Counts a hit, and returns how many there are. */
  increment(key: string): Promise<Hits> {
    return this.#hits.add(key, this.#windowMs);
  }

  /** Gives back a hit. */
  decrement(key: string): Promise<void> {
    return this.#hits.giveBack(key);
  }

  /** Deletes the hits of a key. */
  resetKey(key: string): Promise<void> {
    return this.#hits.reset(key);
  }
}
