/** Releases unacknowledged reservations: those that the cluster may have made, although their calls got no decision. */

import {
  batchItem,
  expectField,
  isUndecided,
  mayHaveBeenApplied,
  parseReply,
  type Reply,
  replyError,
} from "../error.js";
import { type BindingRoute, KEY_TTL_MARGIN_S } from "../transport/cluster.js";
import { Outbox, RESEND_MS } from "../transport/outbox.js";
import type { WireRequest } from "../transport/transport.js";
import { IS_WORKERS } from "../util/platform.js";
import type { WaitUntil } from "../env.js";
import type { PendingDecision } from "./limiter.js";
import type { Settlements } from "./settlements.js";

/** In a Worker, each batch belongs to an incoming request, and ends with it. */
const BATCHES_MAX = IS_WORKERS ? 10_000 : 100;
/** How long a batch is resent after its deadline. The rest of its key's lifetime covers a slow node and clock skew. */
const KEY_LEFT_MS = (KEY_TTL_MARGIN_S - 10) * 1000;

/** Tells whether a reservation was released. Unlike a promise, it calls its listener even during `process.exit`. */
export class ReleaseOutcome {
  #isReleased: boolean | undefined;
  #listener: ((isReleased: boolean) => void) | undefined;

  listen(listener: (isReleased: boolean) => void): void {
    if (this.#isReleased === undefined) this.#listener = listener;
    else listener(this.#isReleased);
  }

  resolve(isReleased: boolean): void {
    if (this.#isReleased !== undefined) return;
    this.#isReleased = isReleased;
    this.#listener?.(isReleased);
  }
}

interface Batch {
  readonly request: WireRequest;
  readonly calls: readonly PendingDecision[];
  readonly ctx: WaitUntil | undefined;
  /** When resending ends, on the `performance.now()` clock. */
  readonly endMs: number;
}

export class UnacknowledgedReservations {
  readonly outbox: Outbox<Batch>;

  constructor(
    private readonly route: BindingRoute,
    private readonly settlements: Settlements,
  ) {
    this.outbox = new Outbox(route.cluster.settings.timeoutMs, ({ calls }, error) => {
      for (const call of calls) abandonReservation(call, error);
    });
  }

  /** Resends the request of `calls` with its key, to learn the ids of its reservations. Sets each call's `released`. */
  add(request: WireRequest, calls: readonly PendingDecision[], deadlineMs: number): void {
    for (const call of calls) call.released = new ReleaseOutcome();
    const ctx = calls.find(({ options }) => options.ctx)?.options.ctx;
    const endMs = Math.min(deadlineMs + KEY_LEFT_MS, performance.now() + RESEND_MS);
    const batch = { request, calls: [...calls], ctx, endMs };
    this.outbox.add(batch, ctx);
    if (IS_WORKERS && ctx === undefined) this.outbox.abandon(batch, "a Worker resends a call only if it has a ctx");
    else if (this.outbox.size > BATCHES_MAX) this.outbox.abandon(batch, "too many reservations are in doubt");
    else this.outbox.resend([batch], () => this.#resend(batch));
  }

  /** Returns false if the batch needs another attempt. */
  async #resend(batch: Batch): Promise<boolean> {
    if (!this.outbox.has(batch)) return true;
    try {
      const deadlineMs = Math.min(performance.now() + this.outbox.timeoutMs, batch.endMs);
      const reply = parseReply(await this.route.cluster.sendNow(batch.request, deadlineMs));
      expectField("reservation", reply, "results");
      this.outbox.acknowledgedMs = performance.now();
      batch.calls.forEach((call, index) => this.release(call, batchItem(reply, index), batch.ctx));
      this.outbox.delete(batch);
    } catch (error) {
      if (isUndecided(error) && performance.now() < batch.endMs) return false;
      this.outbox.abandon(batch, error);
    }
    return true;
  }

  /** Releases the reservation that the result of a retried call names, and resolves the call's `released`. */
  release(call: PendingDecision, result: Reply, ctx: WaitUntil | undefined): void {
    call.released ??= new ReleaseOutcome();
    const body = result.body as { code?: string; reservation?: string; expiredReservation?: string };
    const reservation = body.reservation ?? body.expiredReservation;
    // The cluster names no reservation whose record it has dropped, so that charge cannot be undone.
    const isCharged = body.code === "reservation_expired" && call.body.onExpiry === "charge";
    if (reservation !== undefined) {
      const item = { reservation, action: "release" } as const;
      void this.settlements.send({ item, checks: call.checks, isUnawaited: true, mayBeSettled: false }, true, ctx);
    } else if (isCharged || mayHaveBeenApplied(result.status, body.code)) {
      return abandonReservation(call, replyError("reservation", result));
    }
    call.released.resolve(true);
  }
}

function abandonReservation({ json, released }: PendingDecision, error: unknown): void {
  const reason = error instanceof Error ? error.message : String(error);
  console.error(`tallykeep: could not release the reservation ${json}, which the cluster may have made: ${reason}`);
  released?.resolve(false);
}
