/** Sends concurrent calls of one kind to a batch route, and gives each call its own reply. */

import { batchItem, parseReply, type Reply } from "../error.js";
import type { BatchKind, BindingRoute } from "./cluster.js";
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

/** Calls `send` for a batch, and returns the parsed response. A request with the caller's key has no `deadlineMs`. */
export type Exchange<Item> = (
  send: () => Promise<WireResponse>,
  items: readonly Item[],
  request: WireRequest,
  deadlineMs: number | undefined,
) => Promise<Reply>;

/** Each batcher has its own queue, so that a flood of one kind of call neither drops nor delays another kind. */
export class Batcher<Item extends BatchItem = BatchItem> {
  readonly #queue: Queue<Item>;

  constructor(
    private readonly route: BindingRoute,
    private readonly kind: BatchKind,
    private readonly exchange: Exchange<Item> = (send) => send().then(parseReply),
    private readonly lane?: number,
  ) {
    this.#queue = new Queue(BATCHES, route.cluster.settings.timeoutMs, (...batch) => this.#send(...batch));
  }

  /** Queues an item. With the caller's key it is sent alone, because a retry must have the same body. */
  add(item: Item, idempotencyKey?: string): void {
    if (idempotencyKey !== undefined) void this.#send([item], undefined, idempotencyKey);
    else if (!this.#queue.add(item, item.json.length)) item.onError(TOO_MANY_CALLS);
  }

  /** Like {@link add}, but returns the reply. */
  call(this: Batcher, json: string, idempotencyKey?: string): Promise<Reply> {
    return new Promise((onReply, onError) => this.add({ json, onReply, onError }, idempotencyKey));
  }

  /** @param deadlineMs Undefined for an item that is sent alone, and so has not waited for a connection yet. */
  async #send(items: Item[], deadlineMs?: number, idempotencyKey?: string): Promise<void> {
    const { cluster } = this.route;
    let request: WireRequest | undefined;
    try {
      const built = this.route.buildBatch(this.kind, items.map(({ json }) => json).join(","), { idempotencyKey });
      request = built;
      const send = () =>
        deadlineMs === undefined ? cluster.send(built, this.lane) : cluster.sendNow(built, deadlineMs);
      const reply = await this.exchange(send, items, built, deadlineMs);
      items.forEach((item, index) => item.onReply(batchItem(reply, index), built));
    } catch (error) {
      for (const item of items) item.onError(error, request);
    }
  }
}
