/** Several checks together, and reservations: requests whose real cost is known only when they end. */

import {
  type Check,
  checkChoice,
  checkCost,
  checkInteger,
  checkOf,
  type Cost,
  type Limits,
  type RateLimitResult,
} from "./check.js";
import type { Routes } from "../transport/cluster.js";
import type { RateLimiterEnv } from "../env.js";
import { refusal, replyOf } from "../error.js";
import { limiterOf } from "./limiter.js";
import type { Settle } from "./local-counts.js";
import { refuseUnknown } from "../options.js";

/** One of several checks, or one to reserve. The members are the arguments of `checkRateLimit`. */
export interface RateLimitCheck {
  identifier: string;
  type: string;
  config?: Limits | undefined;
  cost?: Cost | undefined;
}

/** When a reservation expires, and what happens then. */
export interface ReservationOptions {
  /** How long it lasts: 1 to 86,400,000 (a day), 60,000 by default. It may last an eighth longer. */
  ttlMs?: number | undefined;
  /** `release`, the default, gives the requests back. With `charge` they stay counted. */
  onExpiry?: "release" | "charge" | undefined;
}

/** The result of {@link reserveRateLimit}. */
export interface ReservationResult extends RateLimitResult {
  /** Missing if the request is refused. */
  reservation?: Reservation;
}

/** The most checks that are counted together. */
const CHECKS_MAX = 16;
const TTL_MS_MAX = 24 * 60 * 60 * 1000;
/** The id of all reservations that the fallback has admitted. The cluster does not know them. */
const LOCAL_ID = "local";

/** Of the reservations that are counted in this process, and not settled yet. */
const unsettled = new WeakMap<Reservation, Settle>();

/**
 * Counts 1 to 16 checks together: all, or none if one of them is refused. For example, a request can count
 * for a user and for the user's company. They have the same fallback as `checkRateLimit`.
 *
 * @throws {TypeError} as `checkRateLimit` does, and for an `env` that is not from `durableObjects`.
 * @throws {TallykeepError} as `checkRateLimit` does.
 */
export async function checkRateLimits(
  env: RateLimiterEnv,
  checks: readonly RateLimitCheck[],
): Promise<RateLimitResult> {
  const all = several(checks);
  return (await limiterOf(env).together("/check/batch", { checks: all, atomic: true })).result;
}

/**
 * Counts a request before its real cost is known. Its `cost` is an estimate. If the request is allowed, the
 * result has a `reservation`, to commit the real cost later. Several checks are counted together, as by
 * {@link checkRateLimits}, and have one reservation.
 *
 * If no decision arrives, the option `fallback` decides. The reservation then has the id `local`, and settling it
 * corrects the count in this process.
 *
 * @throws {TypeError} as {@link checkRateLimits} does, and for options out of bounds.
 * @throws {TallykeepError} as `checkRateLimit` does.
 */
export async function reserveRateLimit(
  env: RateLimiterEnv,
  check: RateLimitCheck | readonly RateLimitCheck[],
  options: ReservationOptions = {},
): Promise<ReservationResult> {
  refuseUnknown(options, ["ttlMs", "onExpiry"]);
  const { ttlMs, onExpiry } = options;
  if (ttlMs !== undefined) checkInteger("ttlMs", ttlMs, 1, TTL_MS_MAX);
  if (onExpiry !== undefined) checkChoice("onExpiry", onExpiry, ["release", "charge"]);
  const checks = Array.isArray(check) ? { checks: several(check) } : one(check as RateLimitCheck);
  const { result, id = LOCAL_ID, settle } = await limiterOf(env).together("/reserve", { ...checks, ttlMs, onExpiry });
  if (!result.allowed) return result;
  const reservation = new Reservation(env, id);
  if (settle !== undefined) unsettled.set(reservation, settle);
  return { ...result, reservation };
}

/**
 * What {@link reserveRateLimit} has counted, until it is committed or released, or expires. Another process
 * can create the same object from the `id`.
 *
 * A commit or a release takes effect once, and any process can repeat it for five minutes. So the client tries
 * it until `timeoutMs` is over, whichever nodes fail.
 */
export class Reservation {
  readonly id: string;
  readonly #routes: Routes;

  /** @throws {TypeError} for an `env` that is not from `durableObjects`. */
  constructor(env: RateLimiterEnv, id: string) {
    this.id = id;
    this.#routes = limiterOf(env).routes;
  }

  /**
   * Sets what the request has really cost. If that is less than reserved, the rest is given back. If it is
   * more, all of it is counted, also beyond the limit.
   *
   * `cost` is a number for all limits, or an object with a number for each limit name. Limits that are not
   * in it have cost what was reserved. Without a `cost`, all limits have.
   *
   * @throws {TypeError} for a `cost` out of bounds.
   * @throws {TallykeepError} in an outage, and if the cluster refuses it: 409 `reservation_settled` after a
   * release or another cost, 404 `unknown_reservation`.
   */
  async commit(cost?: Cost): Promise<void> {
    const whole = checkCost("cost", cost);
    this.#settleLocally(whole);
    await this.#ask("commit", { cost: whole });
  }

  /**
   * Gives back all that was reserved.
   * @throws {TallykeepError} as {@link commit} does.
   */
  async release(): Promise<void> {
    this.#settleLocally(0);
    await this.#ask("release", {});
  }

  /**
   * Lets the reservation expire `ttlMs` from now.
   * @throws {TypeError} for a `ttlMs` out of bounds.
   * @throws {TallykeepError} as {@link commit} does.
   */
  async extend(ttlMs: number): Promise<void> {
    checkInteger("ttlMs", ttlMs, 1, TTL_MS_MAX);
    await this.#ask("extend", { ttlMs });
  }

  #settleLocally(cost: Cost | undefined): void {
    unsettled.get(this)?.(cost, Date.now());
    unsettled.delete(this);
  }

  async #ask(endpoint: string, body: object): Promise<void> {
    if (this.id === LOCAL_ID) return;
    const { cluster, query } = this.#routes;
    const path = `/reservations/${encodeURIComponent(this.id)}/${endpoint}${query}`;
    const answer = replyOf(await cluster.send(cluster.post(path, JSON.stringify(body))));
    const { state } = (answer.body ?? {}) as { state?: unknown };
    if (answer.status !== 200 || typeof state !== "string") throw refusal(`request to ${endpoint}`, answer);
  }
}

/** @throws {TypeError} for a check out of bounds, and for too many. */
function several(checks: readonly RateLimitCheck[]): Check[] {
  if (!Array.isArray(checks) || checks.length === 0 || checks.length > CHECKS_MAX) {
    throw new TypeError(`checks must be an array of 1 to ${CHECKS_MAX} checks`);
  }
  return checks.map(one);
}

function one({ identifier, type, config, cost }: RateLimitCheck): Check {
  return checkOf(identifier, type, config, cost);
}
