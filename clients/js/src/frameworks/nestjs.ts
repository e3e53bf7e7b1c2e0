/** A storage for @nestjs/throttler: `import { TallykeepStorage } from "tallykeep-client/nestjs"`. */

import { checkStoreOptions, decide, isUncounted, type StoreOptions } from "./store.js";

export type { StoreOptions };

/** The throttler's `ThrottlerStorageRecord`. Times are in seconds from now. */
export interface ThrottlerRecord {
  totalHits: number;
  timeToExpire: number;
  isBlocked: boolean;
  timeToBlockExpire: number;
}

/**
 * A storage whose counts are exact and shared by all processes:
 * `ThrottlerModule.forRoot({ throttlers, storage: new TallykeepStorage({ env, type: "api" }) })`.
 */
export class TallykeepStorage {
  readonly #options: StoreOptions;

  /** @throws {TypeError} for options out of bounds. */
  constructor(options: StoreOptions) {
    checkStoreOptions(options);
    this.#options = options;
  }

  /**
   * Counts a request, unless it exceeds the limit or the key is blocked. Times are in milliseconds.
   * @throws {TallykeepError} as `checkRateLimit` does.
   */
  async increment(
    key: string,
    ttl: number,
    limit: number,
    blockDuration: number,
    throttlerName: string,
  ): Promise<ThrottlerRecord> {
    const options = { ...this.#options, type: `${this.#options.type}:${throttlerName}` };
    const hits = { requests: limit, windowMs: ttl };
    // The first refusal uses up this limit. So the key is blocked until its window ends.
    const blocking = { requests: 1, windowMs: blockDuration, name: "block" };
    const result = await (blockDuration > 0
      ? decide(options, key, [hits, blocking], { [blocking.name]: 0 })
      : decide(options, key, hits));
    const [own = result, blocked] = result.limits ?? [];
    const timeToExpire = secondsUntil(own.resetTime);
    if (result.allowed) {
      const totalHits = isUncounted(result) ? 0 : limit - own.remaining;
      return { totalHits, timeToExpire, isBlocked: false, timeToBlockExpire: 0 };
    }
    const block = blocked?.allowed ? await decide(options, key, blocking) : blocked;
    // Of the window and the block, the one that ends later.
    const waitS = Math.max(own.retryAfter ?? 0, block?.retryAfter ?? blockDuration / 1000);
    return { totalHits: limit + 1, timeToExpire, isBlocked: true, timeToBlockExpire: Math.ceil(waitS) };
  }
}

function secondsUntil(timeMs: number): number {
  return Math.max(0, Math.ceil((timeMs - Date.now()) / 1000));
}
