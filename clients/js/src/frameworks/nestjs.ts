/** A storage for @nestjs/throttler: `import { TallykeepStorage } from "tallykeep-client/nestjs"`. */

import { validateStoreOptions, checkKey, clampWindow, isUncounted, type StoreOptions } from "./store.js";

export type { StoreOptions };

/** The throttler's `ThrottlerStorageRecord`. Times are in seconds from now. */
export interface ThrottlerRecord {
  totalHits: number;
  timeToExpire: number;
  isBlocked: boolean;
  timeToBlockExpire: number;
}

/**
 * A storage whose counters are exact and shared by all processes: `ThrottlerModule.forRoot({ throttlers, storage: new
 * TallykeepStorage({ env, type: "api" }) })`.
 */
export class TallykeepStorage {
  readonly #options: StoreOptions;

  /** @throws {TypeError} if an option is invalid. */
  constructor(options: StoreOptions) {
    validateStoreOptions(options);
    this.#options = options;
  }

  /**
   * Counts a request, unless it exceeds the limit or the key is blocked. Times are in milliseconds.
   * @throws {TallykeepError} in the same cases as `checkRateLimit`.
   */
  async increment(
    key: string,
    ttl: number,
    limit: number,
    blockDuration: number,
    throttlerName: string,
  ): Promise<ThrottlerRecord> {
    const options = { ...this.#options, type: `${this.#options.type}:${throttlerName}` };
    // Like `Infinity`, a limit of `NaN` is never exceeded in the throttler's own storage.
    const requests = limit < Number.MAX_SAFE_INTEGER ? Math.max(0, Math.floor(limit)) : Number.MAX_SAFE_INTEGER;
    const hits = { requests, windowMs: clampWindow(ttl) };
    // The first denial exhausts this limit, which blocks the key until the limit's window ends.
    const blocking = { requests: 1, windowMs: clampWindow(blockDuration), name: "block" };
    const result = await (blockDuration > 0
      ? checkKey(options, key, [hits, blocking], { [blocking.name]: 0 })
      : checkKey(options, key, hits));
    const [own = result, blocked] = result.limits ?? [];
    const timeToExpire = secondsUntil(own.resetTime);
    if (result.allowed) {
      const totalHits = isUncounted(result) ? 0 : requests - own.remaining;
      return { totalHits, timeToExpire, isBlocked: false, timeToBlockExpire: 0 };
    }
    const block = blocked?.allowed ? await checkKey(options, key, blocking) : blocked;
    // Wait for the window or the block, whichever ends later.
    const waitS = Math.max(own.retryAfter ?? 0, block?.retryAfter ?? blocking.windowMs / 1000);
    return { totalHits: requests + 1, timeToExpire, isBlocked: true, timeToBlockExpire: Math.ceil(waitS) };
  }
}

function secondsUntil(timeMs: number): number {
  return Math.max(0, Math.ceil((timeMs - Date.now()) / 1000));
}
