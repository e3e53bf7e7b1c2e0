/** The types of rate limit checks and their results, and their validation. */

import type { EntryFields } from "./attached-entry.js";
import { replyError, type Reply } from "../error.js";
import { FailureLog } from "../util/failure-log.js";
import { normalizeName } from "../util/name.js";
import {
  isRecord,
  isValidName,
  rejectUnknownFields,
  validateChoice,
  validateInteger,
  validateName,
} from "../util/validate.js";
import { parseAnchorTime, spellId, type Time } from "../util/values.js";

type Period = "day" | "week" | "month" | "year";

/** The fields of a limit. */
interface LimitFields {
  /** Number of requests allowed per window, or at the same time for a `concurrency` limit: 0 to 2^53-1. */
  requests: number;
  /** Length of the window: 1 to 34,560,000,000 (400 days). */
  windowMs?: number | undefined;
  /** An alias of `windowMs`, used by the guide's `RATE_LIMITS`. If both are present, they must be equal. */
  window?: number | undefined;
  /** A calendar day, week, month or year, as an alternative to `windowMs`. */
  period?: Period | undefined;
  /** The time zone of the `period`, such as `Europe/Berlin`: `UTC` by default. */
  timeZone?: string | undefined;
  /** The day on which the `period` starts: 1 to 31 for a month, or 1 (Monday) to 7 for a week. The default is 1. */
  anchorDay?: number | undefined;
  /** Instead of `anchorDay`: a time at which one `period` starts. It is rounded down to the second. */
  anchorTime?: Time | undefined;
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
  /** Whole seconds to wait before a retry, at least 1. Absent if the request is allowed. */
  retryAfter?: number;
  /** `false` if the `fallback` option decided the check. Otherwise absent. */
  counted?: boolean;
}

/**
 * Why a request was denied. The cluster names the first of these that applies:
 * - `blocked`: the identifier is blocked.
 * - `insufficient_credits`: a metered limit's allowance, credits and overage cap do not cover the cost, even without
 *   open reservations.
 * - `rate_limited`: an unmetered limit is exhausted, or the cost can never be allowed.
 * - `open_reservations`: other reservations take the rest of a metered limit, or all slots of a `concurrency` limit.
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
  /** How long to wait before a retry. Absent if the request is allowed, or if waiting cannot help. */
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
  /** The amount in open reservations, including that of this result, if this is a metered limit. */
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
export type Limit = Omit<LimitFields, "window" | "anchorTime"> & { anchorTime?: number | undefined; metered?: boolean };

/** A validated check, in the format that the cluster accepts. */
export interface Check extends EntryFields {
  readonly type: string | undefined;
  readonly identifier: string;
  /** The limits to apply. If undefined, the policy of the type applies. */
  readonly config: Limit | Limit[] | undefined;
  /** Null if no limit can allow the cost. The check is then denied without being sent. */
  readonly cost: Cost | undefined | null;
  /** Turns off the guide's exceptions: `config` is rejected under a metered policy, and each window has its own count. */
  strict?: true;
}

/**
 * The limit and cost of a probe. They are valid even if those of the check that triggers the probe are not, so a
 * working cluster always returns a decision.
 */
export const PROBE = { config: { requests: 1, windowMs: 1_000, name: "probe" }, cost: 0 };
const WINDOW_FIELDS = ["windowMs", "window", "period", "timeZone", "anchorDay", "anchorTime"] as const;
const LIMIT_FIELDS = ["requests", ...WINDOW_FIELDS, "algorithm", "burst", "name", "soft"] as const;
const ALGORITHMS = ["fixed-window", "sliding-window", "token-bucket", "concurrency"];
const PERIODS = ["day", "week", "month", "year"];
export const WINDOW_MS_MAX = 400 * 24 * 60 * 60 * 1000;
/** Maximum number of limits in one check. */
const LIMITS_MAX = 8;
/** Maximum length of a limit's name. */
const LIMIT_NAME_BYTES_MAX = 64;

/** These denials would otherwise look like ordinary rate limiting. */
const hopelessChecks = new FailureLog("a check can never be allowed", "checks can never be allowed");

/**
 * Validates and normalizes the arguments of a check. The identifier and the cost may be untrusted input, so no JSON
 * value causes an error there.
 * @throws {TypeError} if `type` or `config` is invalid, or if the identifier or the cost is a promise or a function.
 */
export function buildCheck(identifier: unknown, type: string | undefined, config?: Limits, cost?: unknown): Check {
  if (type !== undefined) validateName("type", type);
  const limits = config === undefined ? undefined : validateConfig(config);
  const check = { type, identifier: normalizeIdentifier(identifier), config: limits, cost: undefined as Check["cost"] };
  if (cost === undefined) return check;
  const mistake = explainInvalidCost("cost", cost) ?? (limits && explainUnknownNames(cost, [limits].flat()));
  check.cost = mistake === undefined ? mapCost(cost as Cost, Math.ceil) : null;
  if (mistake !== undefined) logHopeless([check], mistake);
  return check;
}

export function normalizeIdentifier(identifier: unknown): string {
  if (typeof identifier === "string") return normalizeName(identifier) || "-";
  rejectUnresolved("identifier", identifier);
  return normalizeIdentifier(spellId(identifier ?? ""));
}

/** Logs why checks are denied whatever their counts are, at most once in 10 s. */
export function logHopeless(checks: readonly Check[], why: string): void {
  const types = new Set(checks.map(({ type }) => (type === undefined ? "no type" : `type ${JSON.stringify(type)}`)));
  hopelessChecks.recordFailure(`${why} (${[...types].join(", ")})`);
}

/**
 * Returns why `cost` is not a {@link Cost}, or undefined if it is one.
 * @throws {TypeError} if it is a promise or a function.
 */
function explainInvalidCost(field: string, cost: unknown): string | undefined {
  rejectUnresolved(field, cost);
  if (!isRecord(cost)) return explainInvalidAmount(field, cost);
  const names = Object.keys(cost);
  if (names.length === 0 || names.length > LIMITS_MAX) {
    return `${field} must name 1 to ${LIMITS_MAX} limits, as in { tokens: 100 }, but names ${names.length}`;
  }
  for (const name of names) {
    if (!isValidName(name, LIMIT_NAME_BYTES_MAX)) return `${field} names ${quote(name)}, which no limit can be called`;
    if (!isAmount(cost[name])) return explainInvalidAmount(`${field} for the limit ${quote(name)}`, cost[name]);
  }
  return undefined;
}

function explainInvalidAmount(field: string, amount: unknown): string | undefined {
  if (isAmount(amount)) return undefined;
  const isSelfEvident = typeof amount === "number" || amount === undefined || amount === null;
  const actual = isSelfEvident ? amount : `the ${Array.isArray(amount) ? "array" : typeof amount} ${quote(amount)}`;
  return `${field} must be a number from 0 to 2^53-1, but is ${actual}`;
}

function isAmount(amount: unknown): boolean {
  return typeof amount === "number" && amount >= 0 && amount <= Number.MAX_SAFE_INTEGER;
}

/** Shortens and escapes untrusted input for a log line. */
function quote(value: unknown): string {
  return normalizeName(JSON.stringify(spellId(value).slice(0, LIMIT_NAME_BYTES_MAX)));
}

/** Returns a message if the cost names a limit that is not in `limits`, and otherwise undefined. */
export function explainUnknownNames(cost: unknown, limits: readonly Limit[]): string | undefined {
  const unknown = Object.keys(cost ?? {}).find((key) => !limits.some(({ name }) => name === key));
  if (unknown === undefined) return undefined;
  const names = limits.flatMap(({ name }) => (name ? quote(name) : []));
  const remedy = names.length === 0 ? "give a limit that name, or pass a number" : `use ${names.join(" or ")}`;
  return `cost names the unknown limit ${quote(unknown)}: ${remedy}`;
}

/**
 * Rounds a cost up, for calls that cannot be denied, such as a charge.
 * @throws {TypeError} if the cost is negative or not a number.
 */
export function validateCost(field: string, cost: Cost | undefined): Cost | undefined {
  if (cost === undefined) return undefined;
  const mistake = explainInvalidCost(field, cost);
  if (mistake !== undefined) throw new TypeError(mistake);
  return mapCost(cost, Math.ceil);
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
    throw new TypeError(`${field} must not be a promise or a function: pass its result`);
  }
}

/**
 * Validates limits, and converts them to the format that the cluster accepts.
 * @param option The name under which the caller passed them.
 * @throws {TypeError} that names the invalid field and its bounds, or the unknown field and the known ones.
 */
export function validateConfig(config: Limits, option = "limits"): Limit | Limit[] {
  if (!Array.isArray(config)) return validateLimit(config as RateLimitConfig, option);
  const limits = config.map((limit, index) => validateLimit(limit, `${option}[${index}]`));
  if (limits.length === 0 || limits.length > LIMITS_MAX) {
    throw new TypeError(`${option} must contain 1 to ${LIMITS_MAX} limits`);
  }
  const keys = limits.map((limit) => limit.name ?? `\0${windowKey(limit)}`);
  if (new Set(keys).size < limits.length) {
    throw new TypeError("the limits must have different names, or without names different windows");
  }
  return limits.length === 1 ? limits[0]! : limits;
}

function validateLimit(limit: RateLimitConfig, path: string): Limit {
  rejectUnknownFields(path, limit, LIMIT_FIELDS);
  const { requests, window, windowMs = window, period, timeZone, anchorDay, algorithm, burst, name, soft } = limit;
  if ((window ?? windowMs) !== windowMs) throw new TypeError(`${path}.window and ${path}.windowMs differ: remove one`);
  validateInteger(`${path}.requests`, requests, 0);
  if (period !== undefined) validateChoice(`${path}.period`, period, PERIODS);
  else if (algorithm !== "concurrency") validateInteger(`${path}.windowMs`, windowMs as number, 1, WINDOW_MS_MAX);
  if (timeZone !== undefined) validateName(`${path}.timeZone`, timeZone);
  if (anchorDay !== undefined) {
    if (period !== "week" && period !== "month") throw new TypeError(`${path}.anchorDay is only for a week or a month`);
    validateInteger(`${path}.anchorDay`, anchorDay, 1, period === "week" ? 7 : 31);
  }
  const anchorTime =
    limit.anchorTime === undefined ? undefined : parseAnchorTime(`${path}.anchorTime`, limit.anchorTime);
  if (algorithm !== undefined) validateChoice(`${path}.algorithm`, algorithm, ALGORITHMS);
  if (burst !== undefined) validateInteger(`${path}.burst`, burst, 1);
  if (burst !== undefined && algorithm !== "token-bucket") {
    throw new TypeError(`${path}.burst is only for a token-bucket`);
  }
  if (name !== undefined) validateName(`${path}.name`, name, LIMIT_NAME_BYTES_MAX);
  if (soft !== undefined && typeof soft !== "boolean") throw new TypeError(`${path}.soft must be a boolean`);
  return { requests, windowMs, period, timeZone, anchorDay, anchorTime, algorithm, burst, name, soft };
}

/** Returns limits without the fields that {@link validateConfig} would reject as unknown or conflicting. */
export function omitUnknownFields(config: Limits): Limits {
  if (Array.isArray(config)) return config.map(omitUnknownFields) as Limits;
  const known = LIMIT_FIELDS.map((name) => [name, (config as RateLimitConfig | null)?.[name]]);
  const limit = Object.fromEntries(known);
  if (limit.windowMs !== undefined) limit.window = undefined;
  return limit;
}

/** Returns a key for a limit's algorithm and window. Limits with the same key and name share a counter. */
export function windowKey(limit: Limit): string {
  const { algorithm = "fixed-window", windowMs, period, timeZone = "UTC", anchorDay = 1, anchorTime } = limit;
  return [algorithm, windowMs, period, timeZone, anchorDay, anchorTime].join();
}

/**
 * Extracts the rate limit result from a reply.
 * @param checks What the reply decides, for the log.
 * @throws {TallykeepError} if the reply contains no result.
 */
export function parseResult(
  operation: "check" | "charge",
  reply: Reply,
  checks: readonly Check[] = [],
): RateLimitResult {
  const body = Object(reply.body) as RateLimitResult & { code?: string; detail?: string };
  const { allowed, remaining, resetTime } = body;
  if (typeof allowed !== "boolean" || !Number.isInteger(resetTime) || (reply.status !== 200 && reply.status !== 429)) {
    const isHopeless = body.code === "cost_exceeds_limit" || body.code === "unknown_limit";
    if (operation !== "check" || !isHopeless) throw replyError(operation, reply);
    logHopeless(checks, normalizeName(String(body.detail ?? body.code)));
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
