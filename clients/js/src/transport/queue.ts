/** Collects the calls that are made at the same time into batches, and bounds what is in flight and what waits. */

import { TallykeepError } from "../error.js";
import { IS_WORKERS, whenIdle } from "../util/platform.js";

export interface QueueBounds {
  /** Items in a batch. */
  readonly itemsMax: number;
  /** Batches in flight. */
  readonly inFlightMax: number;
  /** Batches that wait. */
  readonly waitingMax: number;
}

/** For checks, and for audit entries. */
export const BATCHES: QueueBounds = { itemsMax: 1_000, inFlightMax: 4, waitingMax: 100 };

/** Each character has at most three bytes, so a body stays within 1 MiB. A longer item is a batch of its own. */
const BATCH_CHARACTERS_MAX = 340_000;

interface Batch<Item> {
  readonly items: Item[];
  readonly deadlineMs: number;
  characters: number;
}

/** Settles every item by the deadline, which is on the clock of `performance.now()` and may be over. Never rejects. */
type Send<Item> = (items: Item[], deadlineMs: number) => Promise<void>;

/** A waiting batch needs no timer: those before it have earlier deadlines, so its turn comes by its own. */
export class Queue<Item> {
  readonly #bounds: QueueBounds;
  readonly #timeoutMs: number;
  readonly #send: Send<Item>;
  readonly #waiting: Batch<Item>[] = [];
  #inFlight = 0;
  #isScheduled = false;

  constructor(bounds: QueueBounds, timeoutMs: number, send: Send<Item>) {
    // A Worker sends all in a microtask of the incoming request, so that no other request's items join or wait.
    this.#bounds = IS_WORKERS ? { ...bounds, inFlightMax: Infinity } : bounds;
    this.#timeoutMs = timeoutMs;
    this.#send = send;
  }

  /** Returns false, and drops the item, if too many wait. @param characters Of the item's JSON. */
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

/** The error for an item that {@link Queue.add} has dropped. */
export function tooManyCalls(): TallykeepError {
  return new TallykeepError("too many calls wait in this process", { code: "too_many_calls", retryable: true });
}
