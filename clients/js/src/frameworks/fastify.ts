/** A store for @fastify/rate-limit: `import { tallykeepStore } from "tallykeep-client/fastify"`. */

import { nameOf } from "../util/name.js";
import { HitCounter, type Hits, type StoreOptions } from "./store.js";

export type { StoreOptions };

/** Gets the hits of a key, and the milliseconds until its window ends. */
type Callback = (error: Error | null, result?: { current: number; ttl: number }) => void;

/** What the plugin passes to its stores: its own settings, and those of a route. */
interface PluginSettings {
  continueExceeding?: boolean;
  exponentialBackoff?: boolean;
  groupId?: string;
  routeInfo?: { method?: string | string[]; url?: string };
}

/** The plugin's `FastifyRateLimitStore`. */
export interface FastifyStore {
  incr(key: string | number, callback: Callback, timeWindow: number): void;
  read(key: string | number, callback: Callback, timeWindow: number): void;
  decr(key: string | number, callback: Callback, timeWindow: number): void;
  child(settings: object): FastifyStore;
}

class Store implements FastifyStore {
  readonly #options: StoreOptions;
  readonly #hits: HitCounter;

  constructor(options: StoreOptions, settings: PluginSettings) {
    if (settings.continueExceeding || settings.exponentialBackoff) {
      throw new TypeError(
        "tallykeep has no continueExceeding and exponentialBackoff: a window ends at the time that it has told",
      );
    }
    this.#options = options;
    this.#hits = new HitCounter(options);
  }

  incr(key: string, callback: Callback, timeWindow: number): void {
    tell(callback, this.#hits.add(key, timeWindow));
  }

  read(key: string, callback: Callback, timeWindow: number): void {
    tell(callback, this.#hits.look(key, timeWindow));
  }

  decr(key: string, callback: Callback, timeWindow: number): void {
    const refund = this.#hits.giveBack(key);
    tell(
      callback,
      refund.then(() => this.#hits.look(key, timeWindow)),
    );
  }

  /** The store of a route with its own settings, of a group of routes, or of all `createRateLimit`. */
  child(settings: PluginSettings): Store {
    const { method = "", url = "" } = settings.routeInfo ?? {};
    const type = nameOf(`${this.#options.type}:${settings.groupId ?? `${method}${url}`}`);
    return new Store({ ...this.#options, type }, settings);
  }
}

/**
 * Returns a store whose counts are exact and shared by all processes, for the plugin's option `store`.
 *
 * @throws {TypeError} for options out of bounds.
 */
export function tallykeepStore(options: StoreOptions): new (settings: object) => FastifyStore {
  new HitCounter(options);
  return class TallykeepStore extends Store {
    constructor(settings: object) {
      super(options, settings);
    }
  };
}

function tell(callback: Callback, hits: Promise<Hits>): void {
  hits.then(({ totalHits, resetTime }) => {
    // A key without hits has no window yet.
    const ttl = totalHits === 0 ? 0 : Math.max(0, resetTime.getTime() - Date.now());
    callback(null, { current: totalHits, ttl });
  }, callback);
}
