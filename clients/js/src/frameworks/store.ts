/**
 * Stores for third-party rate limiters. These libraries make their own decisions, and only keep their counters in the
 * cluster.
 */

import { type Client, getLimiter } from "../client.js";
import { buildCheck, type Cost, type Limits, type RateLimitResult, WINDOW_MS_MAX } from "../limits/check.js";
import { isUndecided, throwWithoutStatus } from "../error.js";
import { RETRY_MS_MAX } from "../limits/fallback.js";
import { rejectExtraOptions, rejectUnknownOptions, validateName } from "../util/validate.js";

/** The options shared by all stores. */
export interface StoreOptions {
  /** The client that counts the hits. */
  client: Client;
  /** A name that you choose. Each store needs its own, because a reset or a refund affects all counts of a `type`. */
  type: string;
}

/** @throws {TypeError} if an option is invalid. */
export function validateStoreOptions(options: StoreOptions): void {
  rejectUnknownOptions(options, ["client", "type"]);
  getLimiter(options.client);
  validateName("type", options.type);
}

/** Calls `client.check` with a store's options. Errors are rethrown without their HTTP status. */
export function checkKey(options: StoreOptions, key: string, limits: Limits, cost?: Cost): Promise<RateLimitResult> {
  return options.client.check({ identifier: key, type: options.type, limits, cost }).catch(throwWithoutStatus);
}

/** Rounds a library's duration up to a window that the cluster accepts. */
export function clampWindow(durationMs: number): number {
  return Math.min(Math.max(Math.ceil(durationMs) || 1, 1), WINDOW_MS_MAX);
}

/** Returns true if the `allow` fallback allowed the request without counting it. */
export function isUncounted({ allowed, counted, limit }: RateLimitResult): boolean {
  return allowed && !counted && limit === undefined;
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
    const { client, type } = this.#options;
    const { fallback } = getLimiter(client);
    const check = buildCheck(key, type);
    if (fallback.counts.refundOne(check)) return;
    // The cluster may never have counted this hit, and would then refund the hit of another request.
    if (performance.now() < this.#uncountedUntilMs) return;
    try {
      await client.refund({ identifier: check.identifier, type, amount: 1 });
    } catch (error) {
      if (!isUndecided(error)) throwWithoutStatus(error);
      fallback.warnings.recordLostRefund(error);
    }
  }

  /** Deletes the hits of a key. */
  async reset(key: string): Promise<void> {
    await this.#options.client.reset({ identifier: key, type: this.#options.type }).catch(throwWithoutStatus);
  }

  /**
   * Counts a hit, or none, and returns the hits of the key. The window of a key starts with its first hit.
   * @param limit The number of hits that the library allows, if it is known.
   */
  async count(key: string, durationMs: number, hits: 0 | 1, limit = 0): Promise<Hits> {
    const windowMs = clampWindow(durationMs);
    const { client, type } = this.#options;
    const result = await checkKey(this.#options, key, { requests: REQUESTS_MAX, windowMs }, hits);
    if (!result.counted && hits > 0 && !getLimiter(client).fallback.counts.hasOwnCounter(buildCheck(key, type))) {
      this.#uncountedUntilMs = performance.now() + windowMs;
    }
    const totalHits = isUncounted(result) ? hits : REQUESTS_MAX - result.remaining;
    // The library derives `Retry-After` from this time, and the cluster may be back at any moment. An allowed hit keeps
    // its window, because express-rate-limit does not refund it after this time.
    const latestMs = !result.counted && totalHits > limit ? Date.now() + RETRY_MS_MAX : Infinity;
    return { totalHits, resetTime: new Date(Math.min(result.resetTime, latestMs)) };
  }
}

/**
 * A store for express-rate-limit and hono-rate-limiter, whose counters are exact and shared by all processes:
 * `rateLimit({ store: new TallykeepStore({ client, type: "api" }) })`.
 *
 * If the cluster returns no decision, the client's `fallback` option applies. Only `resetKey` fails then.
 */
export class TallykeepStore {
  /** Tells the library that the keys are shared with other processes. */
  readonly localKeys = false;
  /** Distinguishes the keys of several stores. */
  readonly prefix: string;
  readonly #hits: HitCounter;
  /** The window length. Both libraries default to one minute. */
  #windowMs = 60_000;
  /** The library's limit, unless a function computes it for each request. */
  #limit: number | undefined;

  /** @throws {TypeError} if an option is invalid. */
  constructor(options: StoreOptions) {
    rejectExtraOptions(arguments, 1);
    this.#hits = new HitCounter(options);
    this.prefix = `${options.type}:`;
  }

  /** Receives the limiter's options. The library calls this method. */
  init({ windowMs, limit }: { windowMs: number; limit?: unknown }): void {
    this.#windowMs = windowMs;
    this.#limit = typeof limit === "number" ? limit : undefined;
  }

  /** Returns the hits of a key, or undefined if there are none. */
  async get(key: string): Promise<Hits | undefined> {
    const hits = await this.#hits.count(key, this.#windowMs, 0, this.#limit);
    return hits.totalHits === 0 ? undefined : hits;
  }

  /** Counts a hit, and returns the key's total. */
  increment(key: string): Promise<Hits> {
    return this.#hits.count(key, this.#windowMs, 1, this.#limit);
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
