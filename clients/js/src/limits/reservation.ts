/** Atomic batches of checks, and reservations for requests whose real cost is known only when they end. */

import {
  type Check,
  validateChoice,
  validateCost,
  validateInteger,
  buildCheck,
  type Cost,
  type Limits,
  type RateLimitResult,
} from "./check.js";
import { Backlog, RESEND_MS } from "../transport/backlog.js";
import { IS_WORKERS } from "../util/platform.js";
import type { BindingRoute } from "../transport/cluster.js";
import type { RateLimiterEnv, WaitUntil } from "../env.js";
import { expectField, isUndecided, parseReply } from "../error.js";
import { getLimiter } from "./limiter.js";
import type { Settle } from "./local-counts.js";
import { rejectUnknownOptions } from "../options.js";

/** A check in an atomic batch or a reservation. The fields are the arguments of `checkRateLimit`. */
export interface RateLimitCheck {
  identifier: string;
  type: string;
  config?: Limits | undefined;
  cost?: Cost | undefined;
}

/** When a reservation expires, and what happens then. */
export interface ReservationOptions {
  /** Lifetime of the reservation: 1 to 86,400,000 (a day), 60,000 by default. It may expire up to an eighth later. */
  ttlMs?: number | undefined;
  /** What happens on expiry: `release`, the default, refunds the requests, and `charge` leaves them counted. */
  onExpiry?: "release" | "charge" | undefined;
}

/** The result of {@link reserveRateLimit}. */
export interface ReservationResult extends RateLimitResult {
  /** The reservation to commit or release. Absent if the request is denied. */
  reservation?: Reservation;
}

/** Maximum number of checks in an atomic batch. */
const CHECKS_MAX = 16;
const TTL_MS_MAX = 24 * 60 * 60 * 1000;
/** The id of every reservation that the fallback allowed. These reservations do not exist in the cluster. */
const LOCAL_ID = "local";

/** The commits that got no decision. */
const commits = new Backlog();

/** The settle functions of the reservations that were counted in this process and are still open. */
const unsettled = new WeakMap<Reservation, Settle>();

/**
 * Counts 1 to 16 checks atomically: all of them, or none if any is denied. For example, a request can count for a user
 * and for the user's company. The fallback is the same as for `checkRateLimit`.
 *
 * @throws {TypeError} as `checkRateLimit` does, and if `env` was not created by `durableObjects`.
 * @throws {TallykeepError} in the same cases as `checkRateLimit`.
 */
export async function checkRateLimits(
  env: RateLimiterEnv,
  checks: readonly RateLimitCheck[],
  ctx?: WaitUntil,
): Promise<RateLimitResult> {
  const all = validateChecks(checks);
  return (await getLimiter(env).checkAll("/check/batch", { checks: all, atomic: true }, ctx)).result;
}

/**
 * Counts a request before its real cost is known. Its `cost` is an estimate. If the request is allowed, the result has
 * a `reservation`, to commit the real cost later. Several checks are counted atomically, as by {@link checkRateLimits},
 * and share one reservation.
 *
 * If the cluster returns no decision, the `fallback` option decides. The reservation then has the id `local`, and
 * settling it corrects the counters in this process, and reports its metered usage. A Worker must pass `ctx` for that.
 *
 * @throws {TypeError} in the same cases as {@link checkRateLimits}, and if an option is invalid.
 * @throws {TallykeepError} in the same cases as `checkRateLimit`.
 */
export async function reserveRateLimit(
  env: RateLimiterEnv,
  check: RateLimitCheck | readonly RateLimitCheck[],
  options: ReservationOptions = {},
  ctx?: WaitUntil,
): Promise<ReservationResult> {
  rejectUnknownOptions(options, ["ttlMs", "onExpiry"]);
  const { ttlMs, onExpiry } = options;
  if (ttlMs !== undefined) validateInteger("ttlMs", ttlMs, 1, TTL_MS_MAX);
  if (onExpiry !== undefined) validateChoice("onExpiry", onExpiry, ["release", "charge"]);
  const checks = Array.isArray(check) ? { checks: validateChecks(check) } : validateCheck(check as RateLimitCheck);
  const { result, id, settle } = await getLimiter(env).checkAll("/reserve", { ...checks, ttlMs, onExpiry }, ctx);
  if (!result.allowed) return result;
  const reservation = new Reservation(env, id ?? LOCAL_ID);
  if (settle !== undefined) unsettled.set(reservation, settle);
  return { ...result, reservation };
}

/**
 * Capacity that {@link reserveRateLimit} has reserved, until it is committed or released, or expires. Another process
 * can recreate the reservation from its `id`.
 *
 * A commit or a release takes effect once, and any process can safely repeat it for five minutes. So the client retries
 * it until `timeoutMs` has elapsed, whichever nodes fail.
 */
export class Reservation {
  readonly id: string;
  readonly #route: BindingRoute;
  #isResending = false;

  /** @throws {TypeError} if `env` was not created by `durableObjects`. */
  constructor(env: RateLimiterEnv, id: string) {
    this.id = id;
    this.#route = getLimiter(env).route;
  }

  /**
   * Records the real cost of the request. If it is less than the reserved cost, the difference is refunded. If it is
   * more, all of it is counted, even beyond the limit.
   *
   * `cost` is a number for all limits, or an object with a number for each limit name. Limits that the object omits
   * keep their reserved cost, as do all limits if `cost` is omitted. A metered limit is billed only if it was reserved,
   * if only with 0.
   *
   * After an outage error, the commit is also resent in the background for five minutes, except in a Worker.
   *
   * @throws {TypeError} if `cost` is invalid.
   * @throws {TallykeepError} during an outage, or if the cluster rejects the commit: 409 `reservation_settled` after a
   * release or a commit with a different cost, 404 `unknown_reservation`, or 400 `unknown_limit` if `cost` names a limit
   * that was not reserved. A number other than 0 gets a 400 if metered limits were reserved with different costs.
   */
  async commit(cost?: Cost): Promise<void> {
    const whole = validateCost("cost", cost);
    this.#settleLocally(whole);
    await this.#post("commit", { cost: whole }).catch((error) => {
      if (isUndecided(error) && !IS_WORKERS && !this.#isResending) this.#resendCommit(whole);
      throw error;
    });
  }

  #resendCommit(cost: Cost | undefined): void {
    const endMs = performance.now() + RESEND_MS;
    const isFinal = (error: unknown) => {
      if (isUndecided(error) && performance.now() < endMs) return false;
      console.log(JSON.stringify({ reservation: this.id, cost }));
      return true;
    };
    this.#isResending = true;
    commits.add(() => this.#post("commit", { cost }).then(() => true, isFinal));
  }

  /**
   * Refunds everything that was reserved.
   * @throws {TallykeepError} in the same cases as {@link commit}.
   */
  async release(): Promise<void> {
    this.#settleLocally(0);
    await this.#post("release", {});
  }

  /**
   * Sets the reservation to expire `ttlMs` from now.
   * @throws {TypeError} if `ttlMs` is out of range.
   * @throws {TallykeepError} in the same cases as {@link commit}.
   */
  async extend(ttlMs: number): Promise<void> {
    validateInteger("ttlMs", ttlMs, 1, TTL_MS_MAX);
    await this.#post("extend", { ttlMs });
  }

  #settleLocally(cost: Cost | undefined): void {
    unsettled.get(this)?.(cost, Date.now());
    unsettled.delete(this);
  }

  async #post(endpoint: string, body: object): Promise<void> {
    if (this.id === LOCAL_ID) return;
    const path = `/reservations/${encodeURIComponent(this.id)}/${endpoint}`;
    const reply = parseReply(await this.#route.post(path, JSON.stringify(body)));
    expectField(`request to ${endpoint}`, reply, "state");
  }
}

/** @throws {TypeError} if a check is invalid, or if there are not 1 to 16 checks. */
function validateChecks(checks: readonly RateLimitCheck[]): Check[] {
  if (!Array.isArray(checks) || checks.length === 0 || checks.length > CHECKS_MAX) {
    throw new TypeError(`checks must be an array of 1 to ${CHECKS_MAX} checks`);
  }
  return checks.map(validateCheck);
}

function validateCheck({ identifier, type, config, cost }: RateLimitCheck): Check {
  return buildCheck(identifier, type, config, cost);
}
