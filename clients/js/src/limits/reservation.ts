/** Reservations, for requests whose real cost is known only when they end. */

import { type Check, type Cost, type RateLimitResult, validateCost } from "./check.js";
import type { WaitUntil } from "../env.js";
import { expectField, isUndecided } from "../error.js";
import { IS_WORKERS } from "../util/platform.js";
import { validateInteger } from "../util/validate.js";
import type { Limiter } from "./limiter.js";
import type { Settle } from "./local-counts.js";
import { abandonSettlement, type Settlement, settlementFailures } from "./settlements.js";

/** The result of a call that reserves. It has a `reservation` if the request is allowed. */
export type ReservationResult = RateLimitResult &
  ({ allowed: true; reservation: Reservation } | { allowed: false; reservation?: undefined });

export const TTL_MS_MAX = 24 * 60 * 60 * 1000;
/** The id of every reservation that the fallback allowed. These reservations do not exist in the cluster. */
const LOCAL_ID = "local";

/**
 * Reserved capacity, until it is committed or released, or expires.
 *
 * A commit or a release takes effect once, and any process can safely repeat it for five minutes. It is sent even if
 * it is not awaited, and is retried until `timeoutMs` has elapsed, whichever nodes fail. The call then throws, and the
 * client resends it in the background for five minutes. A Worker needs `ctx` for all this, and resends for 25 s.
 */
export class Reservation {
  /** The id for `client.reservation`. It is `local` if the fallback allowed the request: use only this object then. */
  readonly id: string;
  readonly #limiter: Limiter;
  readonly #checks: readonly Check[];
  readonly #ctx: WaitUntil | undefined;
  readonly #settleLocally: Settle | undefined;
  #recorded: Cost | undefined;
  #isSettled = false;

  /** @param held The id in the cluster, or the function that settles a reservation of the fallback. */
  constructor(limiter: Limiter, held: string | Settle, checks: readonly Check[], ctx: WaitUntil | undefined) {
    this.id = typeof held === "string" ? held : LOCAL_ID;
    this.#settleLocally = typeof held === "string" ? undefined : held;
    this.#limiter = limiter;
    this.#checks = checks;
    this.#ctx = ctx;
  }

  /**
   * Notes the total cost so far, without I/O. It replaces an earlier total, except that objects are merged by name.
   * @throws {TypeError} if `cost` is invalid.
   */
  record(cost: Cost): void {
    this.#recorded = mergeCosts(this.#recorded, validateCost("cost", cost ?? NaN));
  }

  /**
   * Calls `work`, and then commits the reservation, unless `work` has settled it. Returns what `work` returns.
   *
   * If `work` throws, the recorded cost is committed, in which each limit that the reserved `cost` object names counts
   * 0 by default. Other limits keep their reserved cost, so a failed call still counts as a request.
   *
   * @throws what `work` throws, or the cluster's rejection of the commit. After an outage, the commit is resent instead.
   */
  async run<Value>(work: (reservation: Reservation) => Value | PromiseLike<Value>): Promise<Value> {
    const { openScopes } = this.#limiter.settlements;
    const abort = () => this.#commitAfterFailure();
    // A Worker may drop a request without ending its scope.
    if (!IS_WORKERS) openScopes.add(abort);
    let value: Value;
    try {
      value = await work(this);
    } catch (error) {
      await abort();
      throw error;
    } finally {
      openScopes.delete(abort);
    }
    try {
      if (!this.#isSettled) await this.commit();
    } catch (error) {
      // An error would discard finished work, which the resent commit then bills.
      if (!isUndecided(error) || (IS_WORKERS && this.#ctx === undefined)) throw error;
    }
    return value;
  }

  /**
   * Counts the real cost of the request. If it is less than the reserved cost, the difference is refunded. If it is
   * more, all of it is counted, even beyond the limit.
   *
   * `cost` is a number for all limits, or an object with a number for each limit name. Limits that it omits have
   * their recorded cost, or else their reserved cost. A metered limit is billed only if it was reserved, if only with 0.
   *
   * @throws {TypeError} if `cost` is invalid.
   * @throws {TallykeepError} during an outage, or if the cluster rejects the commit: 409 `reservation_settled` after a
   * release or a commit with a different cost, 404 `unknown_reservation`, or 400 `unknown_limit` if `cost` names a limit
   * that was not reserved. A number other than 0 gets a 400 if metered limits were reserved with different costs.
   */
  async commit(cost?: Cost): Promise<void> {
    await this.#settle("commit", mergeCosts(this.#recorded, validateCost("cost", cost)));
  }

  /**
   * Refunds everything that was reserved.
   * @throws {TallykeepError} in the same cases as {@link commit}.
   */
  release(): Promise<void> {
    return this.#settle("release", undefined);
  }

  /**
   * Sets the reservation to expire `ttlMs` from now: 1 to 86,400,000 (a day).
   * @throws {TypeError} if `ttlMs` is out of range.
   * @throws {TallykeepError} in the same cases as {@link commit}.
   */
  async extend(ttlMs: number): Promise<void> {
    validateInteger("ttlMs", ttlMs, 1, TTL_MS_MAX);
    if (this.id === LOCAL_ID) return;
    const path = `/reservations/${encodeURIComponent(this.id)}/extend`;
    expectField("extension", await this.#limiter.route.post(path, { ttlMs }), "state");
  }

  async #commitAfterFailure(): Promise<void> {
    if (this.#isSettled) return;
    const zeros = this.#checks.flatMap(({ cost }) => Object.keys(cost ?? {}).map((name) => [name, 0]));
    const cost = mergeCosts(zeros.length === 0 ? undefined : Object.fromEntries(zeros), this.#recorded);
    await this.#settle("commit", cost).catch((error) => {
      // A commit that got no decision is resent.
      if (isUndecided(error)) settlementFailures.recordFailure(error);
      else abandonSettlement({ reservation: this.id, action: "commit", cost }, error);
    });
  }

  async #settle(action: Settlement["action"], cost: Cost | undefined): Promise<void> {
    const isFirst = !this.#isSettled;
    this.#isSettled = true;
    try {
      if (this.id !== LOCAL_ID) {
        await this.#limiter.settlements.send({ reservation: this.id, action, cost }, isFirst, this.#ctx);
      } else if (isFirst) {
        this.#settleLocally?.(action === "release" ? 0 : cost, Date.now());
      }
    } catch (error) {
      // A rejected settlement leaves the reservation open.
      if (isFirst && !isUndecided(error)) this.#isSettled = false;
      throw error;
    }
  }
}

function mergeCosts(earlier: Cost | undefined, later: Cost | undefined): Cost | undefined {
  return typeof earlier === "object" && typeof later === "object" ? { ...earlier, ...later } : (later ?? earlier);
}
