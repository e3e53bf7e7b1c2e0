/** Sends concurrent calls of one kind to a batch route, and gives each call its own reply. */

import { batchItem, parseReply, type Reply } from "../error.js";
import { type BatchKind, type BindingRoute, quoteKey } from "./cluster.js";
import { BATCHES, Queue, tooManyCalls } from "./queue.js";
import type { WireRequest, WireResponse } from "./transport.js";

/** Created once, so that a flood of calls does not pay for a stack trace each. */
const TOO_MANY_CALLS = tooManyCalls();

/** A call that waits for its reply. One of its methods is called once, and must not throw. */
export interface BatchItem {
  readonly json: string;
  onReply(reply: Reply, request: WireRequest): void;
  /** @param request Undefined if the queue was full. */
  onError(error: unknown, request?: WireRequest): void;
}

/** Calls `send` for a batch, and returns the parsed response. */
export type Exchange<Item> = (
  send: () => Promise<WireResponse>,
  items: readonly Item[],
  request: WireRequest,
  deadlineMs: number,
) => Promise<Reply>;

/** Each batcher has its own queue, so that a flood of one kind of call neither drops nor delays another kind. */
export class Batcher<Item extends BatchItem = BatchItem> {
  readonly #queue: Queue<Item>;
  /** The items that have the caller's key, each with that key as JSON. A batch has such a key for all items, or for none. */
  readonly #keyed: Queue<readonly [Item, string]>;

  constructor(
    private readonly route: BindingRoute,
    private readonly kind: BatchKind,
    private readonly exchange: Exchange<Item> = (send) => send().then(parseReply),
  ) {
    const { timeoutMs } = route.cluster.settings;
    this.#queue = new Queue(BATCHES, timeoutMs, (...batch) => this.#send(...batch));
    this.#keyed = new Queue(BATCHES, timeoutMs, (pairs, deadlineMs) => {
      const items = pairs.map(([item]) => item);
      return this.#send(items, deadlineMs, pairs.map(([, key]) => key).join(","));
    });
  }

  /**
   * Queues an item.
   * @throws {TypeError} if the caller's key is invalid.
   */
  add(item: Item, idempotencyKey?: string): void {
    const key = idempotencyKey === undefined ? undefined : quoteKey(idempotencyKey);
    const { length } = item.json;
    const isQueued = key ? this.#keyed.add([item, key], length + key.length) : this.#queue.add(item, length);
    if (!isQueued) item.onError(TOO_MANY_CALLS);
  }

  /** Like {@link add}, but returns the reply. */
  call(this: Batcher, json: string, idempotencyKey?: string): Promise<Reply> {
    return new Promise((onReply, onError) => this.add({ json, onReply, onError }, idempotencyKey));
  }

  async #send(items: Item[], deadlineMs: number, itemKeys?: string): Promise<void> {
    let request: WireRequest | undefined;
    try {
      const built = this.route.buildBatch(this.kind, items.map(({ json }) => json).join(","), { itemKeys });
      request = built;
      const reply = await this.exchange(() => this.route.cluster.sendNow(built, deadlineMs), items, built, deadlineMs);
      items.forEach((item, index) => item.onReply(batchItem(reply, index), built));
    } catch (error) {
      for (const item of items) item.onError(error, request);
    }
  }
}
