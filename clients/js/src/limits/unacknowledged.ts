/**
 * Undoes unacknowledged calls: those that the cluster may have applied, although they got no decision. A reservation is
 * released, and a check is cancelled.
 */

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
import { FailureLog } from "../util/failure-log.js";
import { IS_WORKERS } from "../util/platform.js";
import type { WaitUntil } from "../env.js";
import { buildCancellation, explainDoubt } from "./cancellation.js";
import type { PendingDecision } from "./limiter.js";
import type { Settlements } from "./settlements.js";

/** Maximum number of calls that wait to be undone. */
const CALLS_MAX = 100_000;
/** How long a batch is resent after its deadline. The rest of its key's lifetime covers a slow node and clock skew. */
const KEY_LEFT_MS = (KEY_TTL_MARGIN_S - 10) * 1000;

const cancellationFailures = new FailureLog("a check could not be cancelled", "checks could not be cancelled");

/** Tells whether a call was undone. Unlike a promise, it calls its listeners even during `process.exit`. */
export class UndoOutcome {
  #isUndone: boolean | undefined;
  readonly #listeners: ((isUndone: boolean) => void)[] = [];

  listen(listener: (isUndone: boolean) => void): void {
    if (this.#isUndone === undefined) this.#listeners.push(listener);
    else listener(this.#isUndone);
  }

  resolve(isUndone: boolean): void {
    if (this.#isUndone !== undefined) return;
    this.#isUndone = isUndone;
    for (const listener of this.#listeners) listener(isUndone);
  }
}

interface Batch {
  /** The original request of reservations, or the cancellation of checks. */
  readonly request: WireRequest;
  readonly calls: readonly PendingDecision[];
  readonly ctx: WaitUntil | undefined;
  /** When resending ends, on the `performance.now()` clock. */
  readonly endMs: number;
}

export class UnacknowledgedCalls {
  readonly outbox: Outbox<Batch>;
  /** The number of calls in the outbox. */
  #calls = 0;

  constructor(
    private readonly route: BindingRoute,
    private readonly settlements: Settlements,
  ) {
    this.outbox = new Outbox(route.cluster.settings.timeoutMs, ({ calls }, error) => {
      this.#calls -= calls.length;
      for (const call of calls) abandon(call, error);
    });
  }

  /** Resends the request of `calls` with its key, to learn the ids of its reservations, and releases them. */
  addReservations(request: WireRequest, calls: readonly PendingDecision[], deadlineMs: number): void {
    this.#add(request, [...calls], deadlineMs);
  }

  /** Cancels the checks of `request` that are in doubt. `batch` has all of its calls. */
  addChecks(
    request: WireRequest,
    batch: readonly PendingDecision[],
    isInDoubt: (call: PendingDecision, index: number) => boolean,
    deadlineMs: number,
  ): void {
    const items = [...batch.keys()].filter((index) => isInDoubt(batch[index]!, index));
    if (items.length === 0) return;
    const calls = items.map((index) => batch[index]!);
    this.#add(buildCancellation(request, calls.length < batch.length ? items : undefined), calls, deadlineMs);
  }

  /** Sends `request` until it has a result for each of `calls`. Sets each call's `undone`. */
  #add(request: WireRequest, calls: readonly PendingDecision[], deadlineMs: number): void {
    for (const call of calls) call.undone = new UndoOutcome();
    const ctx = calls.find(({ options }) => options.ctx)?.options.ctx;
    const endMs = Math.min(deadlineMs + KEY_LEFT_MS, performance.now() + RESEND_MS);
    const batch = { request, calls, ctx, endMs };
    this.outbox.add(batch, ctx);
    this.#calls += calls.length;
    if (IS_WORKERS && ctx === undefined) this.outbox.abandon(batch, "a Worker resends a call only if it has a ctx");
    else if (this.#calls > CALLS_MAX) this.outbox.abandon(batch, "too many calls are in doubt");
    else this.outbox.resend([batch], () => this.#resend(batch));
  }

  /** Returns false if the batch needs another attempt. */
  async #resend(batch: Batch): Promise<boolean> {
    if (!this.outbox.has(batch)) return true;
    try {
      const deadlineMs = Math.min(performance.now() + this.outbox.timeoutMs, batch.endMs);
      const reply = parseReply(await this.route.cluster.sendNow(batch.request, deadlineMs));
      expectField(batch.calls[0]!.isReservation ? "reservation" : "cancellation", reply, "results");
      this.outbox.acknowledgedMs = performance.now();
      for (const [index, call] of batch.calls.entries()) {
        if (call.isReservation) this.release(call, batchItem(reply, index), batch.ctx);
        else this.#endCancellation(call, batchItem(reply, index), batch);
      }
      if (this.outbox.delete(batch)) this.#calls -= batch.calls.length;
    } catch (error) {
      if (isUndecided(error) && performance.now() < batch.endMs) return false;
      this.outbox.abandon(batch, error);
    }
    return true;
  }

  #endCancellation(call: PendingDecision, result: Reply, { endMs }: Batch): void {
    // `performance.now()` stops while the machine is suspended, and `Date.now()` may be set back.
    const isLate = performance.now() >= endMs || Date.now() >= call.time + this.outbox.timeoutMs + KEY_LEFT_MS;
    const doubt = explainDoubt(result, isLate);
    if (doubt === undefined) call.undone!.resolve(true);
    else abandon(call, doubt);
  }

  /** Releases the reservation that the result of a retried call names, and resolves the call's `undone`. */
  release(call: PendingDecision, result: Reply, ctx: WaitUntil | undefined): void {
    call.undone ??= new UndoOutcome();
    const body = result.body as { code?: string; reservation?: string; expiredReservation?: string };
    const reservation = body.reservation ?? body.expiredReservation;
    // The cluster names no reservation whose record it has dropped, so that charge cannot be undone.
    const isCharged = body.code === "reservation_expired" && call.body.onExpiry === "charge";
    if (reservation !== undefined) {
      const item = { reservation, action: "release" } as const;
      void this.settlements.send({ item, checks: call.checks, isUnawaited: true, mayBeSettled: false }, true, ctx);
    } else if (isCharged || mayHaveBeenApplied(result.status, body.code)) {
      return abandon(call, replyError("reservation", result));
    }
    call.undone.resolve(true);
  }
}

function abandon({ json, isReservation, undone }: PendingDecision, error: unknown): void {
  if (isReservation) {
    const reason = error instanceof Error ? error.message : String(error);
    console.error(`tallykeep: could not release the reservation ${json}, which the cluster may have made: ${reason}`);
  } else {
    cancellationFailures.recordFailure(error);
  }
  undone?.resolve(false);
}
