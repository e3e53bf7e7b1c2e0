/** Collects concurrent calls into batches, and bounds the number of queued and in-flight batches. */

import { TallykeepError } from "../error.js";
import { IS_WORKERS, whenIdle } from "../util/platform.js";

export interface QueueBounds {
  /** Maximum number of items in a batch. */
  readonly itemsMax: number;
  /** Maximum number of batches in flight. */
  readonly inFlightMax: number;
  /** Maximum number of queued batches. */
  readonly waitingMax: number;
}

/** Queue bounds for all calls that are sent in batches. */
export const BATCHES: QueueBounds = { itemsMax: 1_000, inFlightMax: 4, waitingMax: 100 };
/** Queue bounds for requests that are not batched. Each request in flight needs its own connection. */
export const UNBATCHED: QueueBounds = { itemsMax: 1, inFlightMax: 64, waitingMax: 10_000 };

/**
 * Maximum length of a batch. A character takes at most three bytes, so a body stays within 1 MiB. A longer item is sent
 * in a batch of its own.
 */
const BATCH_CHARACTERS_MAX = 340_000;

interface Batch<Item> {
  readonly items: Item[];
  readonly deadlineMs: number;
  characters: number;
}

/**
 * Sends a batch, and settles every item by the deadline. The deadline is on the `performance.now()` clock, and may
 * already have passed. Never rejects.
 */
type Send<Item> = (items: Item[], deadlineMs: number) => Promise<void>;

/**
 * A bounded queue that sends items in batches. A queued batch needs no timer: the batches ahead of it have earlier
 * deadlines, so it is sent by its own deadline.
 */
export class Queue<Item> {
  readonly #bounds: QueueBounds;
  readonly #timeoutMs: number;
  readonly #send: Send<Item>;
  readonly #waiting: Batch<Item>[] = [];
  #inFlight = 0;
  #isScheduled = false;

  constructor(bounds: QueueBounds, timeoutMs: number, send: Send<Item>) {
    // A Worker sends all items in a microtask of the incoming request, so that they never join or wait for another
    // request's batch.
    this.#bounds = IS_WORKERS ? { ...bounds, inFlightMax: Infinity } : bounds;
    this.#timeoutMs = timeoutMs;
    this.#send = send;
  }

  /** The number of batches that are being sent. */
  get inFlight(): number {
    return this.#inFlight;
  }

  /**
   * Enqueues an item. Returns false, and drops the item, if the queue is full.
   * @param characters The length of the item's JSON.
   */
  add(item: Item, characters = 0): boolean {
    this.#schedule();
    const last = this.#waiting.at(-1);
    if (last && last.items.length < this.#bounds.itemsMax && last.characters + characters <= BATCH_CHARACTERS_MAX) {
      last.items.push(item);
      last.characters += characters;
      return true;
    }
    if (this.#waiting.length === this.#bounds.waitingMax) return false;
    this.#waiting.push({ items: [item], characters, deadlineMs: performance.now() + this.#timeoutMs });
    return true;
  }

  #schedule(): void {
    // A Worker cannot rely on an earlier microtask: it is lost if its request is terminated.
    if (this.#isScheduled && !IS_WORKERS) return;
    this.#isScheduled = true;
    whenIdle(this.#flush);
  }

  readonly #flush = (): void => {
    this.#isScheduled = false;
    while (this.#waiting.length > 0 && this.#inFlight < this.#bounds.inFlightMax) {
      const { items, deadlineMs } = this.#waiting.shift()!;
      this.#inFlight += 1;
      void this.#send(items, deadlineMs).then(this.#finish);
    }
  };

  readonly #finish = (): void => {
    this.#inFlight -= 1;
    if (this.#waiting.length > 0) this.#schedule();
  };
}

/** Creates the error for an item that {@link Queue.add} has dropped, or that has waited for too long. */
export function tooManyCalls(): TallykeepError {
  return new TallykeepError("too many calls are queued in this process", { code: "too_many_calls", retryable: true });
}
