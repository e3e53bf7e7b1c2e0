/** A store for @fastify/rate-limit: `import { tallykeepStore } from "tallykeep-client/fastify"`. */

import { normalizeName } from "../util/name.js";
import { HitCounter, type Hits, type StoreOptions } from "./store.js";
import { rejectExtraOptions } from "../util/validate.js";

export type { StoreOptions };

/** Receives the hit count of a key, and the milliseconds until its window ends. */
type Callback = (error: Error | null, result?: { current: number; ttl: number }) => void;

/** The settings that the plugin passes to a store: its global settings, and those of a route. */
interface PluginSettings {
  continueExceeding?: boolean;
  exponentialBackoff?: boolean;
  groupId?: string;
  routeInfo?: { method?: string | string[]; url?: string };
}

/** The plugin's `FastifyRateLimitStore`. */
export interface FastifyStore {
  incr(key: string | number, callback: Callback, timeWindow: number, max?: number): void;
  read(key: string | number, callback: Callback, timeWindow: number, max?: number): void;
  decr(key: string | number, callback: Callback, timeWindow: number, max?: number): void;
  child(settings: object): FastifyStore;
}

/**
 * Returns a store whose counters are exact and shared by all processes, for the plugin's `store` option.
 *
 * @throws {TypeError} if an option is invalid.
 */
export function tallykeepStore(options: StoreOptions): new (settings: object) => FastifyStore {
  rejectExtraOptions(arguments, 1);
  new HitCounter(options);
  return class TallykeepStore implements FastifyStore {
    readonly #hits = new HitCounter(options);

    constructor(settings: PluginSettings) {
      if (settings.continueExceeding || settings.exponentialBackoff) {
        throw new TypeError(
          "tallykeep does not support continueExceeding or exponentialBackoff: a window ends at its reported time",
        );
      }
    }

    incr(key: string, callback: Callback, timeWindow: number, max?: number): void {
      reportHits(callback, this.#hits.count(key, timeWindow, 1, max));
    }

    read(key: string, callback: Callback, timeWindow: number, max?: number): void {
      reportHits(callback, this.#hits.count(key, timeWindow, 0, max));
    }

    decr(key: string, callback: Callback, timeWindow: number, max?: number): void {
      const hits = this.#hits.refund(key).then(() => this.#hits.count(key, timeWindow, 0, max));
      reportHits(callback, hits);
    }

    /** Creates the store for a route with its own settings, for a group of routes, or for all `createRateLimit` calls. */
    child(settings: PluginSettings): FastifyStore {
      const { method = "", url = "" } = settings.routeInfo ?? {};
      const type = normalizeName(`${options.type}:${settings.groupId ?? `${method}${url}`}`);
      const Child = tallykeepStore({ ...options, type });
      return new Child(settings);
    }
  };
}

function reportHits(callback: Callback, hits: Promise<Hits>): void {
  hits.then(({ totalHits, resetTime }) => {
    // A key without hits has no window yet.
    const ttl = totalHits === 0 ? 0 : Math.max(0, resetTime.getTime() - Date.now());
    callback(null, { current: totalHits, ttl });
  }, callback);
}
