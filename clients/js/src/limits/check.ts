/** The types of rate limit checks and their results, and their validation. */

import { replyError, type Reply } from "../error.js";
import { FailureLog } from "../util/failure-log.js";
import { normalizeName } from "../util/name.js";
import { isValidName, validateChoice, validateInteger, validateName } from "../util/validate.js";

type Period = "day" | "week" | "month" | "year";

/** The fields of a limit. */
interface LimitFields {
  /** Number of requests allowed per window, or at the same time for a `concurrency` limit: 0 to 2^53-1. */
  requests: number;
  /** Length of the window: 1 to 34,560,000,000 (400 days). */
  windowMs?: number | undefined;
  /** An alias of `windowMs`, used by the guide's `RATE_LIMITS`. */
  window?: number | undefined;
  /** A calendar day, week, month or year, as an alternative to `windowMs`. */
  period?: Period | undefined;
  /** The time zone of the `period`, such as `Europe/Berlin`: `UTC` by default. */
  timeZone?: string | undefined;
  /** The day on which the `period` starts: 1 to 31 for a month, or 1 (Monday) to 7 for a week. The default is 1. */
  anchorDay?: number | undefined;
  /** Instead of `anchorDay`: a whole second, in milliseconds since the Unix epoch, at which one `period` starts. */
  anchorTime?: number | undefined;
  /**
   * How requests are counted: `fixed-window` by default. `concurrency` limits simultaneous requests. It requires
   * a reservation, because a request counts until its reservation ends.
   */
  algorithm?: "fixed-window" | "sliding-window" | "token-bucket" | "concurrency" | undefined;
  /** Maximum number of requests that a `token-bucket` allows at once: 1 to 2^53-1. The default is `requests`. */
  burst?: number | undefined;
  /** The name of the limit: 1 to 64 bytes. Limits with different names are counted separately. */
  name?: string | undefined;
  /** Whether the limit only counts, and sets `wouldDeny` instead of denying a request. */
  soft?: boolean | undefined;
}

/** A rate limit: the number of requests allowed per window, per calendar period, or at the same time. */
export type RateLimitConfig = LimitFields &
  ({ windowMs: number } | { window: number } | { period: Period } | { algorithm: "concurrency" });

/** A single limit, or 1 to 8 limits with different names or windows. */
export type Limits = RateLimitConfig | readonly RateLimitConfig[];

/** The number of requests that a check counts as: one number for all limits, or a number per limit name. */
export type Cost = number | Readonly<Record<string, number>>;

/** The result of the guide's `checkRateLimit`. */
export interface GuideResult {
  allowed: boolean;
  /** Number of additional requests that would be allowed now. */
  remaining: number;
  /** When the full limit is available again, in milliseconds since the Unix epoch. */
  resetTime: number;
  /** Whole seconds to wait before the next attempt, at least 1. Absent if the request is allowed. */
  retryAfter?: number;
  /** `false` if the `fallback` option decided the check. Otherwise absent. */
  counted?: boolean;
}

/**
 * Why a request was denied. The cluster names the first of these that applies:
 * - `blocked`: the identifier is blocked.
 * - `insufficient_credits`: a metered limit's allowance, credits and overage cap do not cover the cost, even without
 *   holds.
 * - `rate_limited`: an unmetered limit is exhausted, or the cost can never be allowed.
 * - `open_reservations`: other reservations hold the rest of a metered limit, or all slots of a `concurrency` limit.
 *
 * Every denial by the client's fallback has the reason `outage`. A newer cluster may name other reasons.
 */
export type DenialReason = "blocked" | "insufficient_credits" | "rate_limited" | "open_reservations" | "outage";

/** The result of a check, a reservation or a charge. */
export interface RateLimitResult extends GuideResult {
  /** Why the request is denied. Absent if it is allowed. */
  reason?: DenialReason;
  /** `retryAfterMs` in whole seconds, rounded up. */
  retryAfter?: number;
  /** How long to wait before the next attempt. Absent if the request is allowed, or if waiting cannot help. */
  retryAfterMs?: number;
  /** Maximum number of requests allowed at once. Absent if the response does not include it. */
  limit?: number;
  /** The unused prepaid credits of a metered calendar limit, or the smallest balance of several. */
  balance?: number;
  /**
   * The result of each limit, if the check has several, a soft one or a metered one. The top-level fields ignore soft
   * and skipped limits. They describe the limit with the longest wait or, if the request is allowed, the limit with the
   * fewest remaining requests.
   */
  limits?: LimitResult[];
  /**
   * The result of each check, in order, if several were counted atomically. The top-level fields then describe the
   * check with the longest wait or, if all are allowed, the check with the fewest remaining requests.
   */
  results?: CheckResult[];
  /** `true` if the request was allowed only because an unmetered limit is soft. Otherwise absent. */
  wouldDeny?: true;
  /**
   * `false` if the `fallback` option decided the check, or if no limit could ever allow the cost. In that case,
   * `remaining` and `resetTime` do not come from the cluster.
   */
  counted: boolean;
}

/** The result for one of several checks. */
export type CheckResult = Omit<RateLimitResult, "results" | "counted">;

/** The result for one limit of a check. */
export interface LimitResult extends Omit<CheckResult, "limits"> {
  /** The name of the limit, or `null` if it has no name. */
  name: string | null;
  /** Maximum number of requests allowed at once. */
  limit: number;
  /** The unused prepaid credits, if this is a metered calendar limit. */
  balance?: number;
  /** What open reservations hold, including that of this result, if this is a metered limit. */
  held?: number;
  /** The most overage that a soft metered limit admits in a period, if capped. `remaining` includes the rest of it. */
  overageCap?: number;
  /** The overage that is billed in this period, if there is an `overageCap`. */
  overage?: number;
  /** `true` if the limit took no part in the decision. Such limits are listed last. Otherwise absent. */
  skipped?: true;
  /** `true` if the limit is soft and has no cap, and so allows every request. Otherwise absent. */
  soft?: true;
  /** `true` if the limit is soft and unmetered, and would otherwise deny the request. */
  wouldDeny?: true;
}

/** A validated limit. Only the limits of a policy can be `metered`. */
export type Limit = Omit<LimitFields, "window"> & { metered?: boolean };

/** A validated check, in the format that the cluster accepts. */
export interface Check {
  readonly type: string | undefined;
  readonly identifier: string;
  /** The limits to apply. If undefined, the policy of the type applies. */
  readonly config: Limit | Limit[] | undefined;
  /** Null if no limit can allow the cost. The check is then denied without being sent. */
  readonly cost: Cost | undefined | null;
}

/**
 * The limit and cost of a probe. They are valid even if those of the check that triggers the probe are not, so a
 * working cluster always returns a decision.
 */
export const PROBE = { config: { requests: 1, windowMs: 1_000, name: "probe" }, cost: 0 };
const ALGORITHMS = ["fixed-window", "sliding-window", "token-bucket", "concurrency"];
const PERIODS = ["day", "week", "month", "year"];
export const WINDOW_MS_MAX = 400 * 24 * 60 * 60 * 1000;
/** Maximum number of limits in one check. */
const LIMITS_MAX = 8;
/** Maximum length of a limit's name. */
const LIMIT_NAME_BYTES_MAX = 64;

/** After a limit has been renamed, these denials would otherwise look like ordinary rate limiting. */
const unknownLimits = new FailureLog("a cost names an unknown limit", "costs name an unknown limit");

/**
 * Validates and normalizes the arguments of a check. The identifier and the cost may be untrusted input, so no JSON
 * value causes an error there.
 * @throws {TypeError} if `type` or `config` is invalid, or if the identifier or the cost is a promise or a function.
 */
export function buildCheck(identifier: unknown, type: string | undefined, config?: Limits, cost?: unknown): Check {
  if (type !== undefined) validateName("type", type);
  const limits = config === undefined ? undefined : validateConfig(config);
  return { type, identifier: normalizeIdentifier(identifier), config: limits, cost: normalizeCost(cost, limits) };
}

export function normalizeIdentifier(identifier: unknown): string {
  if (typeof identifier === "string") return normalizeName(identifier) || "-";
  rejectUnresolved("identifier", identifier);
  try {
    return normalizeIdentifier(String(identifier ?? ""));
  } catch {
    // `String` throws for `{"toString":1}`. Count it like any other object.
    return String({});
  }
}

/**
 * Rounds a cost up. Returns null if it is negative, not a number, higher than any possible limit, or names an unknown
 * limit.
 */
function normalizeCost(cost: unknown, config?: Limit | Limit[]): Check["cost"] {
  if (cost === undefined) return undefined;
  rejectUnresolved("cost", cost);
  if (typeof cost !== "object" || cost === null || Array.isArray(cost)) return roundCost(cost);
  const names = Object.keys(cost);
  if (names.length === 0 || names.length > LIMITS_MAX) return null;
  const rounded: Record<string, unknown> = { ...cost };
  for (const name of names) {
    rounded[name] = roundCost(rounded[name]);
    if (rounded[name] === null || !isValidName(name, LIMIT_NAME_BYTES_MAX)) return null;
  }
  if (config === undefined || !hasUnknownName(cost, [config].flat())) return rounded as Cost;
  unknownLimits.recordFailure(`the cost is ${JSON.stringify(cost)}`);
  return null;
}

/** Returns true if the cost names a limit that is not in `limits`. */
export function hasUnknownName(cost: unknown, limits: readonly Limit[]): boolean {
  return Object.keys(cost ?? {}).some((key) => !limits.some(({ name }) => name === key));
}

function roundCost(cost: unknown): number | null {
  return typeof cost === "number" && cost >= 0 && cost <= Number.MAX_SAFE_INTEGER ? Math.ceil(cost) : null;
}

/**
 * Rounds a cost up, for calls that cannot be denied, such as a charge.
 * @throws {TypeError} if the cost is negative or not a number.
 */
export function validateCost(field: string, cost: Cost | undefined): Cost | undefined {
  const whole = normalizeCost(cost);
  if (whole !== null) return whole;
  throw new TypeError(`${field} must be a number from 0 to 2^53-1, or an object with one for each limit name`);
}

/** Returns the cost that applies to one limit, or `defaultCost` if `cost` does not specify one. */
export function costForLimit({ name }: Pick<Limit, "name">, cost: Check["cost"], defaultCost: number): number {
  if (typeof cost === "number") return cost;
  return cost && name !== undefined && Object.hasOwn(cost, name) ? cost[name]! : defaultCost;
}

/** Returns the limits that a request consults (docs/reference/counting.md, rules 5 and 6). */
export function selectConsulted(limits: readonly Limit[], cost: Check["cost"] = 1): Limit[] {
  const costMin = limits.some((limit) => limit.metered && costForLimit(limit, cost, 0) > 0) ? 1 : 0;
  return limits.filter((limit) => !limit.metered || costForLimit(limit, cost, -1) >= costMin);
}

export function listAmounts(cost: Cost): number[] {
  return typeof cost === "number" ? [cost] : Object.values(cost);
}

/** Returns a cost of the same shape, with each amount converted. */
export function mapCost(cost: Cost, convert: (amount: number, name?: string) => number): Cost {
  if (typeof cost === "number") return convert(cost);
  return Object.fromEntries(Object.entries(cost).map(([name, amount]) => [name, convert(amount, name)]));
}

/**
 * Throws a `TypeError` for a promise or a function. All promises convert to the same string, so a missing `await` would
 * count all users as one.
 */
function rejectUnresolved(field: string, value: unknown): void {
  if (typeof value === "function" || typeof (value as PromiseLike<unknown> | null)?.then === "function") {
    throw new TypeError(`${field} must not be a promise or a function`);
  }
}

/**
 * Validates limits, and converts them to the format that the cluster accepts.
 * @throws {TypeError} that names the invalid field and its bounds.
 */
export function validateConfig(config: Limits): Limit | Limit[] {
  if (!Array.isArray(config)) return validateLimit(config as RateLimitConfig);
  const limits = config.map(validateLimit);
  if (limits.length === 0 || limits.length > LIMITS_MAX) {
    throw new TypeError(`there must be 1 to ${LIMITS_MAX} limits`);
  }
  const keys = limits.map((limit) => limit.name ?? `\0${windowKey(limit)}`);
  if (new Set(keys).size < limits.length) {
    throw new TypeError("the limits must have different names, or without names different windows");
  }
  return limits.length === 1 ? limits[0]! : limits;
}

function validateLimit(limit: RateLimitConfig): Limit {
  const { requests, window, windowMs = window, period, timeZone, anchorDay, algorithm, burst, name } = limit ?? {};
  validateInteger("limit.requests", requests, 0);
  const { anchorTime, soft } = limit;
  if (period !== undefined) validateChoice("limit.period", period, PERIODS);
  else if (algorithm !== "concurrency") validateInteger("limit.windowMs", windowMs as number, 1, WINDOW_MS_MAX);
  if (timeZone !== undefined) validateName("limit.timeZone", timeZone);
  if (anchorDay !== undefined) {
    if (period !== "week" && period !== "month") throw new TypeError("limit.anchorDay is only for a week or a month");
    validateInteger("limit.anchorDay", anchorDay, 1, period === "week" ? 7 : 31);
  }
  if (anchorTime !== undefined) validateInteger("limit.anchorTime", anchorTime, 0);
  if (algorithm !== undefined) validateChoice("limit.algorithm", algorithm, ALGORITHMS);
  if (burst !== undefined) validateInteger("limit.burst", burst, 1);
  if (burst !== undefined && algorithm !== "token-bucket") {
    throw new TypeError("limit.burst is only for a token-bucket");
  }
  if (name !== undefined) validateName("limit.name", name, LIMIT_NAME_BYTES_MAX);
  if (soft !== undefined && typeof soft !== "boolean") throw new TypeError("limit.soft must be a boolean");
  if (soft && "overage" in limit && limit.overage !== undefined) {
    throw new TypeError("limit.overage is only for a policy, a plan or an override");
  }
  return { requests, windowMs, period, timeZone, anchorDay, anchorTime, algorithm, burst, name, soft };
}

/** Returns a key for a limit's algorithm and window. Limits with the same key and name share a counter. */
export function windowKey(limit: Limit): string {
  const { algorithm = "fixed-window", windowMs, period, timeZone = "UTC", anchorDay = 1, anchorTime } = limit;
  return [algorithm, windowMs, period, timeZone, anchorDay, anchorTime].join();
}

/**
 * Extracts the rate limit result from a reply.
 * @throws {TallykeepError} if the reply contains no result.
 */
export function parseResult(operation: "check" | "charge", reply: Reply): RateLimitResult {
  const body = Object(reply.body) as RateLimitResult & { code?: string };
  const { allowed, remaining, resetTime } = body;
  if (typeof allowed !== "boolean" || !Number.isInteger(resetTime) || (reply.status !== 200 && reply.status !== 429)) {
    const error = replyError(operation, reply);
    if (operation !== "check" || (body.code !== "cost_exceeds_limit" && body.code !== "unknown_limit")) throw error;
    if (body.code === "unknown_limit") unknownLimits.recordFailure(error);
    return uncountedDenial();
  }
  const result: RateLimitResult = { allowed, remaining, resetTime, counted: true };
  // The guide's form of a response has no reason.
  if (!allowed) result.reason = body.reason ?? "rate_limited";
  if (!allowed && body.retryAfter !== undefined) {
    result.retryAfter = body.retryAfter;
    // The guide's form of a response has only seconds.
    result.retryAfterMs = body.retryAfterMs ?? body.retryAfter * 1000;
  }
  if (body.limit !== undefined) result.limit = body.limit;
  if (body.balance !== undefined) result.balance = body.balance;
  if (body.limits !== undefined) result.limits = body.limits;
  if (body.results !== undefined) result.results = body.results;
  if (body.wouldDeny) result.wouldDeny = true;
  return result;
}

/** Returns the result of a check that is denied without consulting a counter, and for which waiting cannot help. */
export function uncountedDenial(reason: DenialReason = "rate_limited"): RateLimitResult {
  return { allowed: false, reason, remaining: 0, resetTime: Date.now(), counted: false };
}
