/** Delivers commits and releases, whatever happens to their callers (docs/reference/client-behaviour.md). */

import type { EntryFields } from "./attached-entry.js";
import type { WaitUntil } from "../env.js";
import { expectField, hasCode, isUndecided, mayHaveBeenApplied, type Reply, TallykeepError } from "../error.js";
import { Batcher } from "../transport/batcher.js";
import type { BindingRoute } from "../transport/cluster.js";
import { Outbox, RESEND_MS } from "../transport/outbox.js";
import type { WireRequest } from "../transport/transport.js";
import { FailureLog } from "../util/failure-log.js";
import { PendingLog } from "../util/pending-log.js";
import { IS_WORKERS } from "../util/platform.js";
import type { Check, Cost } from "./check.js";
import { readSettledState } from "./confirmation.js";

/** Maximum number of settlements that are kept for resending. */
const PENDING_MAX = 100_000;
/** The codes with which the cluster rejects the settlement of a reservation that has ended, perhaps with a bill. */
const ENDED_CODES = ["unknown_reservation", "reservation_settled"];

/** An item of `POST /settle/batch`. A reservation of the fallback has no id, and is never sent. */
export type SettleItem = EntryFields & {
  reservation: string | undefined;
  action: "commit" | "release";
  cost?: Cost | undefined;
  failed?: true;
};

/** A commit or a release, and what is reported with it if it cannot be delivered. */
export interface Settlement {
  item: SettleItem;
  /** What was reserved. A handle that was made from an id has no checks. */
  readonly checks: readonly Check[];
  /** Whether no caller receives its error, as at the end of a `run` callback. */
  readonly isUnawaited: boolean;
  /** Whether this is the commit of one run of a queued job. Another run may have committed first. */
  readonly endsJobRun?: boolean;
  /** Whether the cluster may have settled the reservation, although it has not acknowledged this settlement. */
  mayBeSettled: boolean;
  /** The part of the recorded cost that was removed from `item`, and why the cluster rejected it. */
  unbilled?: { cost: Cost; reason: string };
  /** Called when the cluster has acknowledged the settlement. */
  readonly onSettled?: (() => void) | undefined;
}

const settlementFailures = new FailureLog("a reservation is not settled yet", "reservations are not settled yet");
const pendingCommits = new PendingLog("commit", "commits");

/** The commits and releases of one binding. */
export class Settlements {
  /** For each `Reservation.run` in progress, the function that interrupts it. */
  readonly runningCallbacks = new Set<() => Promise<void>>();
  readonly #batcher: Batcher;
  /** The releases that wait for the reservation of a cancelled call. */
  readonly expected = new Set<Promise<unknown>>();
  readonly outbox: Outbox<Settlement>;

  constructor(private readonly route: BindingRoute) {
    this.#batcher = new Batcher(route, "settlements");
    this.outbox = new Outbox(route.cluster.settings.timeoutMs, abandonSettlement, pendingCommits);
  }

  /**
   * Queues a settlement, and returns the outcome of its first attempt.
   * @param mayResend Whether to resend it in the background if that attempt gets no decision.
   */
  send(settlement: Settlement, mayResend: boolean, ctx: WaitUntil | undefined): Promise<void> {
    const endMs = IS_WORKERS ? performance.now() + RESEND_MS : Infinity;
    this.outbox.add(settlement, ctx);
    const sent = this.#deliver(settlement);
    sent.catch((error) => {
      const needsResend = mayResend && isUndecided(error);
      const canResend = this.outbox.size <= PENDING_MAX && (!IS_WORKERS || ctx !== undefined);
      const isLostCommit = settlement.item.action === "commit" && !isUndecided(error) && !isCostRejected(error);
      if (needsResend && canResend) {
        settlementFailures.recordFailure(error);
        if (settlement.item.action === "commit") this.outbox.markPending(settlement, JSON.stringify(settlement.item));
        this.outbox.resend([settlement], () => this.#postAgain(settlement, endMs));
      } else if (needsResend || settlement.isUnawaited || isLostCommit) {
        this.outbox.abandon(settlement, error);
      } else {
        this.outbox.delete(settlement);
      }
    });
    return sent;
  }

  /** Keeps a flush, and the request of a Worker, waiting for a release that can start only later. */
  expect(release: Promise<unknown>, ctx: WaitUntil | undefined): void {
    const ended = release.catch((error) => settlementFailures.recordFailure(error));
    ctx?.waitUntil(ended);
    // A Worker must not await the promises of other requests.
    if (IS_WORKERS) return;
    this.expected.add(ended);
    void ended.then(() => this.expected.delete(ended));
  }

  /** Sends a settlement, and removes it from the outbox if it has succeeded or is no longer needed. */
  async #deliver(settlement: Settlement): Promise<void> {
    try {
      await this.#post(settlement);
      logUnbilledCost(settlement);
    } catch (error) {
      if (removeRejectedCost(settlement, error)) {
        this.outbox.acknowledgedMs = performance.now();
        return this.#deliver(settlement);
      }
      const mayBeSuperseded = settlement.endsJobRun && hasCode(error, "reservation_settled");
      if (!mayBeSuperseded || (await readSettledState(this.route, settlement.item.reservation!)) !== "committed")
        throw error;
    }
    this.outbox.acknowledgedMs = performance.now();
    this.outbox.delete(settlement);
    settlement.onSettled?.();
  }

  /** Sends a settlement once. If that fails, updates its `mayBeSettled`. */
  #post(settlement: Settlement): Promise<void> {
    const wasInDoubt = settlement.mayBeSettled;
    // The settlement may be abandoned while it is in flight.
    settlement.mayBeSettled = true;
    return new Promise((resolve, reject) => {
      const onError = (error: unknown, request?: WireRequest) => {
        settlement.mayBeSettled = wasInDoubt || request?.mayBeApplied === true;
        reject(error);
      };
      const onReply = (reply: Reply, request: WireRequest) => {
        try {
          expectField(settlement.item.action, reply, "state");
        } catch (error) {
          onError(error, request);
          const { code = "" } = Object(reply.body) as { code?: string };
          settlement.mayBeSettled ||= ENDED_CODES.includes(code) || mayHaveBeenApplied(reply.status, code);
          return;
        }
        resolve();
      };
      this.#batcher.add({ json: JSON.stringify(settlement.item), onReply, onError });
    });
  }

  /** Returns false if the settlement needs another attempt. */
  async #postAgain(settlement: Settlement, endMs: number): Promise<boolean> {
    try {
      if (this.outbox.has(settlement)) await this.#deliver(settlement);
    } catch (error) {
      if (isUndecided(error) && performance.now() < endMs) return false;
      this.outbox.abandon(settlement, error);
    }
    return true;
  }
}

/** Returns true if a settlement has left its reservation open for a commit with another cost. */
export function isCostRejected(error: unknown): boolean {
  return error instanceof TallykeepError && error.status === 400 && !isUndecided(error);
}

/**
 * If `error` rejects the cost of a commit by `run` for the first time, removes the rejected part and returns true. The
 * caller must then commit again, because the work has been done and would otherwise stay unbilled.
 */
export function removeRejectedCost(settlement: Settlement, error: unknown): boolean {
  const { item, isUnawaited, unbilled } = settlement;
  if (!isUnawaited || item.cost === undefined || unbilled !== undefined || !isCostRejected(error)) return false;
  const { unknownLimits, message: reason } = error as TallykeepError;
  const amounts = Object.entries(item.cost);
  const kept = amounts.filter(([name]) => unknownLimits?.includes(name) === false);
  const removed = amounts.filter((amount) => !kept.includes(amount));
  settlement.item = { ...item, cost: kept.length === 0 ? undefined : Object.fromEntries(kept) };
  settlement.unbilled = { cost: kept.length === 0 ? item.cost : Object.fromEntries(removed), reason };
  return true;
}

/** Logs a commit that has succeeded without its `unbilled` cost. This is a lost bill, so it is never summarized. */
export function logUnbilledCost({ item, checks, unbilled }: Settlement): void {
  if (unbilled === undefined) return;
  const byDefault = item.failed ? "nothing, because the work failed" : "the reserved cost";
  const billed = item.cost === undefined ? byDefault : `${JSON.stringify(item.cost)} (for other limits, ${byDefault})`;
  const reserved = checks.length === 0 ? "" : ` Reserved: ${JSON.stringify(summarizeChecks(checks))}.`;
  console.error(
    `tallykeep: could not bill the recorded cost of ${describeReservation(item.reservation)}. Billed: ${billed}. ` +
      `Not billed: ${JSON.stringify(unbilled.cost)}.${reserved} Reason: ${unbilled.reason}`,
  );
}

/**
 * Writes all that is known about a settlement to `console.error`, and its item to `console.log`. Unlike other failures,
 * these are never summarized, because each may be a lost bill.
 */
export function abandonSettlement({ item, checks, mayBeSettled, unbilled }: Settlement, error: unknown): void {
  const reserved = summarizeChecks(checks);
  const reason = error instanceof Error ? error.message : String(error);
  const doubt = item.action === "commit" && mayBeSettled ? ", which may be billed already" : "";
  console.error(
    `tallykeep: gave up a ${item.action}${doubt}: ${JSON.stringify({ ...item, reserved, unbilled, reason })}`,
  );
  console.log(JSON.stringify(item));
}

export function describeReservation(id: string | undefined): string {
  return id === undefined ? "a reservation of the fallback" : `the reservation ${id}`;
}

function summarizeChecks(checks: readonly Check[]): object[] {
  return checks.map(({ type, identifier, cost = 1 }) => ({ type, identifier, cost }));
}
