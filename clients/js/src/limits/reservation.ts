/** Reservations, for requests whose real cost is known only when they end. */

import { buildEntryFields, type EntryFields, type EntryOption } from "./attached-entry.js";
import { type Check, type Cost, type RateLimitResult, validateCost } from "./check.js";
import type { WaitUntil } from "../env.js";
import { TallykeepError } from "../error.js";
import { IS_WORKERS } from "../util/platform.js";
import { rejectExtraOptions, rejectUnknownOptions, validateInteger } from "../util/validate.js";
import { confirm, extend, renewOrReadmit } from "./confirmation.js";
import type { Limiter } from "./limiter.js";
import type { LocalHold } from "./local-counts.js";
import { type Lifetime, Renewal } from "./renewal.js";
import type { SettleItem, Settlement } from "./settlements.js";
import {
  abandonSettlement,
  describeReservation,
  isCostRejected,
  logUnbilledCost,
  removeRejectedCost,
} from "./settlements.js";

/** The result of a call that reserves. It has a `reservation` if the request is allowed. */
export type ReservationResult = RateLimitResult &
  ({ allowed: true; reservation: Reservation } | { allowed: false; reservation?: undefined });

export const TTL_MS_MAX = 24 * 60 * 60 * 1000;

type CallbackOutcome = "succeeded" | "failed";

/**
 * Reserved capacity, until it is committed or released, or expires. A reservation of a metered limit can still be
 * committed after it has expired, for 35 days from its creation, unless `onExpiry` is `charge`.
 *
 * A commit or a release takes effect once, and any process can safely repeat it for five minutes. It is sent even if
 * it is not awaited, and is retried until `timeoutMs` has elapsed, whichever nodes fail. The call then throws, and the
 * client resends it in the background until it is closed. A Worker needs `ctx` for all this, and resends for 25 s.
 */
export class Reservation {
  /** Undefined if the fallback allowed the request. */
  readonly #id: string | undefined;
  readonly #limiter: Limiter;
  readonly #checks: readonly Check[];
  readonly #ctx: WaitUntil | undefined;
  readonly #localHold: LocalHold | undefined;
  readonly #onSettled: (() => void) | undefined;
  /** Unknown for a handle that was made from an id, until it is confirmed or extended. */
  #lifetime: Lifetime | undefined;
  /** Set only while `run` renews the reservation. */
  #renewal: Renewal | undefined;
  #recorded: Cost | undefined;
  #entry: EntryFields | undefined;
  /** Whether the recorded cost is that of a failed run of a job, which the next run must not inherit. */
  #isCostFromFailedRun = false;
  #isInJobRun = false;
  #isSettled = false;
  #hasLoggedLateCost = false;

  /** @param held The id in the cluster, or the hold of a reservation of the fallback. */
  constructor(
    limiter: Limiter,
    held: string | LocalHold,
    checks: readonly Check[],
    ctx: WaitUntil | undefined,
    lifetime?: Lifetime,
    onSettled?: () => void,
  ) {
    this.#id = typeof held === "string" ? held : undefined;
    this.#localHold = typeof held === "string" ? undefined : held;
    this.#limiter = limiter;
    this.#checks = checks;
    this.#ctx = ctx;
    this.#lifetime = lifetime;
    this.#onSettled = onSettled;
  }

  /**
   * The id for `client.reservation`.
   * @throws {TallykeepError} if the fallback allowed the request, because no other process could then bill it.
   */
  get id(): string {
    if (this.#id !== undefined) return this.#id;
    const message = "the reservation has no id, because the cluster made no decision, and only the fallback allowed it";
    throw new TallykeepError(message, { retryable: true });
  }

  /**
   * Notes the total cost so far, without I/O. It replaces an earlier total, except that objects are merged by name.
   * The last `entry` is stored with the commit.
   * After the commit or release, a cost can no longer be billed, and the first such call logs that.
   * @throws {TypeError} if `cost` is invalid.
   */
  record(cost: Cost, options: EntryOption = {}): void {
    rejectExtraOptions(arguments, 2);
    this.#discardCostOfFailedRun();
    this.#recordEntry(options);
    this.#recorded = mergeCosts(this.#recorded, validateCost("cost", cost ?? NaN));
    if (!this.#isSettled || this.#hasLoggedLateCost) return;
    this.#hasLoggedLateCost = true;
    console.error(
      `tallykeep: did not bill the cost ${JSON.stringify(cost)}, or any later one, because ${describeReservation(this.#id)} ` +
        "had already ended. To return a stream, call run inside that stream (docs/guide/model-tokens.md).",
    );
  }

  /**
   * Calls `work`, and then commits the reservation, unless `work` has settled it. Returns what `work` returns.
   * Meanwhile, the reservation is renewed for up to a day, unless the client's `renewReservations` is false.
   *
   * If `work` throws, the recorded cost is committed, in which metered limits and those that the reserved `cost` names
   * count 0 by default. Other limits keep their reserved cost, so a failed call still counts as a request.
   *
   * If {@link commit} would reject a name in the recorded cost, the rest of it is committed. If nothing remains, or the
   * cluster does not say which part it rejects, the commit has no cost. The console then shows what was not billed.
   *
   * With a handle from `client.reservation`, `work` is one run of a job. The reservation is confirmed first. If `work`
   * throws, the reservation stays open for the next run: release it after the final failure. Of concurrent
   * runs, the first commit counts, and the others do nothing.
   *
   * @throws {ReservationError} if the reservation cannot be confirmed. `work` is not called then.
   * @throws what `work` throws. A commit that cannot be billed is written to the console.
   */
  async run<Value>(work: (reservation: Reservation) => Value | PromiseLike<Value>): Promise<Value> {
    rejectExtraOptions(arguments, 1);
    const { runningCallbacks } = this.#limiter.settlements;
    if (this.#isFromId) await this.#beginJobRun();
    // A job may still succeed after `close`, and no later run would then bill it.
    const abort = async () => (this.#isFromId ? this.#stopRenewal() : this.#endCallback("failed"));
    // A Worker may drop a request before its callback has ended.
    if (!IS_WORKERS) runningCallbacks.add(abort);
    this.#startRenewal();
    try {
      const value = await work(this);
      await this.#endCallback("succeeded");
      return value;
    } catch (error) {
      await this.#endCallback("failed");
      throw error;
    } finally {
      runningCallbacks.delete(abort);
    }
  }

  /**
   * Counts the real cost of the request. If it is less than the reserved cost, the difference is refunded. If it is
   * more, all of it is counted, even beyond the limit.
   *
   * `cost` is a number, or an object with a number for each limit name. Limits that it omits have
   * their recorded cost, or else their reserved cost. An object may name a metered limit that was not reserved, if only
   * one of the checks has it. A number bills only the metered limits that were reserved, if only with 0. If the reserved
   * cost named limits, a number above 0 applies only to those.
   *
   * @throws {TypeError} if `cost` is invalid.
   * @throws {TallykeepError} during an outage, or if the cluster rejects the commit: 409 `reservation_settled` after a
   * release or a commit with a different cost, 404 `unknown_reservation`, or 400 `unknown_limit` if `cost` names a limit
   * that it cannot bill. A number other than 0 gets a 400 if metered limits were reserved with different costs.
   */
  async commit(cost?: Cost, options: EntryOption = {}): Promise<void> {
    rejectExtraOptions(arguments, 2);
    this.#recordEntry(options);
    await this.#settle("commit", mergeCosts(this.#recorded, validateCost("cost", cost)));
  }

  /**
   * Refunds everything that was reserved.
   * @throws {TallykeepError} in the same cases as {@link commit}.
   */
  async release(): Promise<void> {
    rejectExtraOptions(arguments, 0);
    await this.#settle("release", undefined);
  }

  /**
   * Sets the reservation to expire `ttlMs` from now: 1 to 86,400,000 (a day).
   * @throws {TypeError} if `ttlMs` is out of range.
   * @throws {TallykeepError} in the same cases as {@link commit}.
   */
  async extend(ttlMs: number): Promise<void> {
    rejectExtraOptions(arguments, 1);
    validateInteger("ttlMs", ttlMs, 1, TTL_MS_MAX);
    if (this.#localHold) return;
    this.#lifetime = await extend(this.#limiter.route, this.id, { ttlMs });
    this.#renewal?.schedule(this.#lifetime);
  }

  get #isFromId(): boolean {
    return this.#checks.length === 0;
  }

  async #beginJobRun(): Promise<void> {
    this.#lifetime = await confirm(this.#limiter.route, this.#limiter.fallback, this.id);
    this.#discardCostOfFailedRun();
    this.#isInJobRun = true;
    this.#isSettled = false;
  }

  #discardCostOfFailedRun(): void {
    if (this.#isCostFromFailedRun) this.#recorded = this.#entry = undefined;
    this.#isCostFromFailedRun = false;
  }

  #recordEntry(options: EntryOption): void {
    rejectUnknownOptions(options, ["entry"]);
    this.#entry = buildEntryFields(options.entry, this.#limiter.route.cluster.settings.logBinding) ?? this.#entry;
  }

  #startRenewal(): void {
    const { route } = this.#limiter;
    if (!route.cluster.settings.renewReservations || this.#isSettled) return;
    this.#renewal ??= new Renewal(async (signal) => {
      if (this.#localHold) return { sentMs: performance.now(), leftMs: this.#localHold.renew(Date.now()) };
      return this.#isFromId ? renewOrReadmit(route, this.id, signal) : extend(route, this.id, {}, signal);
    });
    this.#renewal.schedule(this.#lifetime!);
  }

  #stopRenewal(): void {
    this.#renewal?.cancel();
    this.#renewal = undefined;
  }

  async #endCallback(outcome: CallbackOutcome): Promise<void> {
    this.#stopRenewal();
    this.#isInJobRun = false;
    if (this.#isFromId && outcome === "failed") {
      this.#isCostFromFailedRun = true;
      return;
    }
    if (this.#isSettled) return;
    // An error would replace the outcome of the work. The commit has been reported, or is being resent.
    await this.#settle("commit", this.#recorded, outcome).catch(() => {});
  }

  /** @param outcome Set only at the end of a `run` callback. */
  async #settle(action: SettleItem["action"], cost: Cost | undefined, outcome?: CallbackOutcome): Promise<void> {
    const item: SettleItem = { reservation: this.#id, action, cost, ...(action === "commit" && this.#entry) };
    if (outcome === "failed") item.failed = true;
    const endsCallback = outcome !== undefined;
    const endsJobRun = action === "commit" && (endsCallback ? this.#isFromId : this.#isInJobRun);
    const settlement = { item, checks: this.#checks, isUnawaited: endsCallback, endsJobRun, mayBeSettled: false };
    const isFirst = !this.#isSettled;
    this.#isSettled = true;
    try {
      if (this.#localHold) this.#settleLocally(settlement, isFirst);
      else await this.#limiter.settlements.send({ ...settlement, onSettled: this.#onSettled }, isFirst, this.#ctx);
    } catch (error) {
      if (this.#localHold && endsCallback) abandonSettlement(settlement, error);
      // The end of the callback must still free the reservation, or report that it cannot.
      if (isFirst && (this.#localHold || isCostRejected(error))) this.#isSettled = false;
      throw error;
    } finally {
      if (this.#isSettled) this.#stopRenewal();
    }
  }

  #settleLocally(settlement: Settlement, isFirst: boolean): void {
    const { action, cost, failed } = settlement.item;
    if (!isFirst) return;
    try {
      const omission = this.#localHold!.settle(action === "release" ? 0 : cost, Date.now(), failed, this.#entry);
      // The rest is billed, and no caller receives this error.
      const outcome = { ...settlement, isUnawaited: true };
      removeRejectedCost(outcome, omission);
      logUnbilledCost(outcome);
    } catch (error) {
      if (!removeRejectedCost(settlement, error)) throw error;
      this.#settleLocally(settlement, isFirst);
    }
  }
}

function mergeCosts(earlier: Cost | undefined, later: Cost | undefined): Cost | undefined {
  return typeof earlier === "object" && typeof later === "object" ? { ...earlier, ...later } : (later ?? earlier);
}
