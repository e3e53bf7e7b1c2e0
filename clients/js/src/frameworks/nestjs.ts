/** A storage for @nestjs/throttler: `import { TallykeepStorage } from "tallykeep-client/nestjs"`. */

import { validateStoreOptions, checkKey, clampWindow, isUncounted, type StoreOptions } from "./store.js";
import { rejectExtraOptions } from "../util/validate.js";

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
 * TallykeepStorage({ client, type: "api" }) })`.
 */
export class TallykeepStorage {
  readonly #options: StoreOptions;

  /** @throws {TypeError} if an option is invalid. */
  constructor(options: StoreOptions) {
    rejectExtraOptions(arguments, 1);
    validateStoreOptions(options);
    this.#options = options;
  }

  /**
   * Counts a request, unless it exceeds the limit or the key is blocked. Times are in milliseconds.
   * @throws {TallykeepError} in the same cases as `client.check`.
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
    // Waiting cannot help with a limit of 0, but the throttler always sends a time. It gets a whole window.
    const ownMs = own.allowed ? 0 : (own.retryAfterMs ?? hits.windowMs);
    // Wait for the window or the block, whichever ends later, unless the cluster does not know of either.
    const blockedMs = Math.max(ownMs, block?.retryAfterMs ?? blocking.windowMs);
    const waitMs = result.counted ? blockedMs : (result.retryAfterMs ?? blockedMs);
    return { totalHits: requests + 1, timeToExpire, isBlocked: true, timeToBlockExpire: Math.ceil(waitMs / 1000) };
  }
}

function secondsUntil(timeMs: number): number {
  return Math.max(0, Math.ceil((timeMs - Date.now()) / 1000));
}
