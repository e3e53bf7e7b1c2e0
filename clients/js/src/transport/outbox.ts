/** Tracks and resends what the client delivers in the background, so that nothing is lost silently. */

import type { WaitUntil } from "../env.js";
import { timeoutError } from "../error.js";
import type { PendingLog } from "../util/pending-log.js";
import { IS_WORKERS, runAtExit, sleep } from "../util/platform.js";

/** How long a request is resent. Cloudflare ends `waitUntil` 30 s after the response. */
export const RESEND_MS = IS_WORKERS ? 25_000 : 300_000;
const RESEND_PAUSE_MS = 1_000;
/** Maximum number of requests that one outbox resends at the same time. */
const IN_FLIGHT_MAX = 16;
/** A flush polls, because a Worker must not await the promises of other requests. There, each may run its own flush. */
const FLUSH_POLL_MS = IS_WORKERS ? 50 : 5;

/** Sends a request once more. Resolves to true if it needs no further attempt. Never rejects. */
type Resend = () => Promise<boolean>;

/** The outboxes that contain items. */
const occupied = new Set<Pick<Outbox<unknown>, "abandonOverdue">>();
/** Resolves when the rounds of resending that have been started in this process have ended. */
let rounds: Promise<unknown> = Promise.resolve();
/** All outboxes pause together. Otherwise their overlapping attempts could keep the process alive. */
let sharedPause: Promise<unknown> | undefined;

/** The items that the cluster has neither acknowledged nor rejected. All times are on the `performance.now()` clock. */
export class Outbox<Item> {
  /** When the cluster last acknowledged anything. The owner sets it, and a flush then keeps waiting. */
  acknowledgedMs = 0;
  /** The items, oldest first. `release` ends the `waitUntil` of the item's request. */
  readonly #items = new Map<Item, { overdueMs: number; release?: () => void }>();
  readonly #backlog: Resend[] = [];

  /**
   * @param onAbandon Writes an undelivered item to the console.
   * @param pendingLog Where {@link markPending} writes.
   */
  constructor(
    readonly timeoutMs: number,
    private readonly onAbandon: (item: Item, error: unknown) => void,
    private readonly pendingLog?: PendingLog,
  ) {
    runAtExit(abandonAtExit);
  }

  /** Keeps an item, and the request of `ctx`, until the item is deleted or abandoned. */
  add(item: Item, ctx?: WaitUntil): void {
    // In a Worker, an item gets neither a response nor a timeout if its request ends without waiting for it.
    if (IS_WORKERS) for (const outbox of occupied) outbox.abandonOverdue(performance.now());
    const state = { overdueMs: performance.now() + 2 * this.timeoutMs };
    ctx?.waitUntil(new Promise<void>((release) => Object.assign(state, { release })));
    this.#items.set(item, state);
    occupied.add(this);
  }

  get size(): number {
    return this.#items.size;
  }

  has(item: Item): boolean {
    return this.#items.has(item);
  }

  /** Returns the items, oldest first. */
  list(): Item[] {
    return [...this.#items.keys()];
  }

  /** Writes an item to the console as pending, unless it has ended or has already been written. */
  markPending(item: Item, json: string): void {
    if (this.has(item) && !this.pendingLog?.has(item)) this.pendingLog?.write(item, json);
  }

  /** Returns false if the item was already deleted or abandoned. */
  delete(item: Item): boolean {
    this.pendingLog?.delete(item);
    return this.#remove(item);
  }

  abandon(item: Item, error: unknown): void {
    if (this.#remove(item)) this.onAbandon(item, error);
    // The item's own line must precede the one that says that nothing is pending.
    this.pendingLog?.delete(item);
  }

  /** Abandons the oldest items that should have ended by `timeMs`. */
  abandonOverdue(timeMs: number, error?: string): void {
    for (const [item, { overdueMs }] of this.#items) {
      if (timeMs < overdueMs) return;
      this.abandon(item, error ?? timeoutError());
    }
  }

  /** Repeats the request that contains `items` in the background, with pauses. The caller bounds their number. */
  resend(items: readonly Item[], attempt: Resend): void {
    for (const item of items) if (this.has(item)) this.#items.get(item)!.overdueMs += RESEND_MS;
    // In a Worker, one request must not depend on the timers of another.
    const backlog = IS_WORKERS ? [] : this.#backlog;
    if (backlog.push(attempt) === 1) void drain(backlog);
  }

  /** Waits for the items so far, or abandons them once nothing was acknowledged for `patienceMs` after `startMs`. */
  async flush(startMs = performance.now(), patienceMs = RESEND_PAUSE_MS + this.timeoutMs): Promise<void> {
    for (const item of this.list()) {
      while (this.has(item) && performance.now() < Math.max(startMs, this.acknowledgedMs) + patienceMs) {
        await sleep(FLUSH_POLL_MS);
      }
      if (this.has(item)) this.abandon(item, timeoutError());
    }
  }

  #remove(item: Item): boolean {
    this.#items.get(item)?.release?.();
    const wasPending = this.#items.delete(item);
    if (this.#items.size === 0) occupied.delete(this);
    return wasPending;
  }
}

/** Nothing can be sent after `process.exit`. A call in flight keeps a program alive, but a backlog does not. */
function abandonAtExit(): void {
  for (const outbox of occupied) outbox.abandonOverdue(Infinity, "the program exited before the cluster responded");
}

/** Resends requests, oldest first, until none remains. */
async function drain(backlog: Resend[]): Promise<void> {
  for (let hasFailed = true; backlog.length > 0; ) {
    if (hasFailed) await pause();
    const round = backlog.slice(0, IN_FLIGHT_MAX);
    const attempts = Promise.all(round.map((resend) => resend()));
    if (!IS_WORKERS) rounds = rounds.then(() => attempts);
    const areDone = await attempts;
    backlog.splice(0, round.length, ...round.filter((_, index) => !areDone[index]));
    hasFailed = areDone.includes(false);
  }
}

function pause(): Promise<unknown> {
  const wait = () => new Promise((resolve) => setTimeout(resolve, RESEND_PAUSE_MS).unref?.());
  if (IS_WORKERS) return wait();
  sharedPause ??= rounds.then(wait).then(() => (sharedPause = undefined));
  return sharedPause;
}
