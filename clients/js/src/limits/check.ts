/** What a check and its result are, and how they are validated. */

import { isLongerThan } from "../util/bytes.js";
import { refusal, type Reply } from "../error.js";
import { isClean, nameOf } from "../util/name.js";

/** The members of a limit. */
interface LimitMembers {
  /** Requests that are admitted in `windowMs`, or with `concurrency` at the same time: 0 to 2^53-1. */
  requests: number;
  /** 1 to 34,560,000,000 (400 days). */
  windowMs?: number | undefined;
  /** The same as `windowMs`, as the guide's `RATE_LIMITS` call it. */
  window?: number | undefined;
  /** Instead of `windowMs`: a day, a week or a month of the calendar. */
  period?: "day" | "week" | "month" | undefined;
  /** The time zone of the `period`, such as `Europe/Berlin`: `UTC` by default. */
  timeZone?: string | undefined;
  /** The day on which the `period` begins: 1 to 31 of a month, or 1 (Monday) to 7 of a week. 1 by default. */
  anchorDay?: number | undefined;
  /**
   * How requests are counted: `fixed-window` by default. `concurrency` limits the requests at the same
   * time. Only `reserveRateLimit` can use it, because a request counts until its reservation ends.
   */
  algorithm?: "fixed-window" | "sliding-window" | "token-bucket" | "concurrency" | undefined;
  /** Requests that a `token-bucket` admits at once: 1 to 2^53-1, and by default `requests`. */
  burst?: number | undefined;
  /** Each name has its own count. 1 to 64 bytes. */
  name?: string | undefined;
}

/** How many requests are admitted in which time, or at the same time. */
export type RateLimitConfig = LimitMembers &
  ({ windowMs: number } | { window: number } | { period: "day" | "week" | "month" } | { algorithm: "concurrency" });

/** A limit, or 1 to 8 with different names or windows. */
export type Limits = RateLimitConfig | readonly RateLimitConfig[];

/** How many requests a check counts as: a number, or one for each limit name. */
export type Cost = number | Readonly<Record<string, number>>;

/** The guide's answer to `POST /check`, and the answer to `POST /charge`. */
export interface RateLimitResult {
  allowed: boolean;
  /** How many more requests are admitted now. */
  remaining: number;
  /** When all requests are available again, in milliseconds since the Unix epoch. */
  resetTime: number;
  /** Whole seconds to wait before the next attempt, at least 1. Missing if the request is allowed. */
  retryAfter?: number;
  /** The most requests that are admitted at once. Missing if the answer does not say. */
  limit?: number;
  /**
   * The result of each limit, if the check has several. The other members are then those of the limit
   * with the longest wait, or if the request is allowed, with the fewest requests left.
   */
  limits?: LimitResult[];
  /**
   * The result of each check, in order, if several were counted together. The other members are then those
   * of the check with the longest wait, or if all are allowed, with the fewest requests left.
   */
  results?: RateLimitResult[];
  /**
   * `true` if the limits refuse the request, otherwise missing. The request is allowed all the same,
   * because the policy of its `type` is a shadow policy.
   */
  wouldRefuse?: true;
  /**
   * `false` if the option `fallback` has decided, or if no limit could ever admit the cost; otherwise missing.
   * `remaining` and `resetTime` are then not the cluster's.
   */
  counted?: false;
}

/** The result of one of several limits. */
export interface LimitResult extends Pick<RateLimitResult, "allowed" | "remaining" | "resetTime" | "retryAfter"> {
  /** `null` for a limit without a name. */
  name: string | null;
  /** The most requests that are admitted at once. */
  limit: number;
}

/** A validated limit. */
export type Limit = Omit<LimitMembers, "window">;

/** A validated check, as the cluster accepts it. */
export interface Check {
  readonly type: string;
  readonly identifier: string;
  /** Undefined: the policy of the type applies. */
  readonly config: Limit | Limit[] | undefined;
  /** Null: no limit can admit it, so the check is refused without being sent. */
  readonly cost: Cost | undefined | null;
}

const ALGORITHMS = ["fixed-window", "sliding-window", "token-bucket", "concurrency"];
const PERIODS = ["day", "week", "month"];
const WINDOW_MS_MAX = 400 * 24 * 60 * 60 * 1000;
/** The most limits of one check. */
const LIMITS_MAX = 8;
/** The most bytes of a `type`. */
const NAME_BYTES_MAX = 512;
/** The most bytes of a limit's name. */
const LIMIT_NAME_BYTES_MAX = 64;

/**
 * Outsiders may choose the identifier and the cost, so no value of JSON is an error there.
 * @throws {TypeError} for a `type` or `config` out of bounds, and for a promise or a function.
 */
export function checkOf(identifier: unknown, type: string, config?: Limits, cost?: unknown): Check {
  checkName("type", type);
  const limits = config === undefined ? undefined : checkConfig(config);
  return { type, identifier: identifierOf(identifier), config: limits, cost: costOf(cost, limits) };
}

function identifierOf(identifier: unknown): string {
  if (typeof identifier === "string") return nameOf(identifier) || "-";
  refuseUnresolved("identifier", identifier);
  try {
    return identifierOf(String(identifier ?? ""));
  } catch {
    // `{"toString":1}` counts like any other object.
    return String({});
  }
}

/** A cost in whole requests. Null if it is negative, no number or higher than any limit, or has other names. */
function costOf(cost: unknown, config?: Limit | Limit[]): Check["cost"] {
  if (cost === undefined) return undefined;
  refuseUnresolved("cost", cost);
  if (typeof cost !== "object" || cost === null || Array.isArray(cost)) return wholeOf(cost);
  const costs = Object.entries(cost).map(([name, one]) => [name, wholeOf(one)] as const);
  const isValid = costs.every(([name, one]) => isName(name, LIMIT_NAME_BYTES_MAX) && one !== null);
  if (!isValid || costs.length === 0 || costs.length > LIMITS_MAX) return null;
  return config !== undefined && hasUnknownName(cost, [config].flat()) ? null : (Object.fromEntries(costs) as Cost);
}

/** Whether a cost has a name that none of the limits has. */
export function hasUnknownName(cost: unknown, limits: readonly Limit[]): boolean {
  return Object.keys(cost ?? {}).some((key) => !limits.some(({ name }) => name === key));
}

function wholeOf(cost: unknown): number | null {
  return typeof cost === "number" && cost >= 0 && cost <= Number.MAX_SAFE_INTEGER ? Math.ceil(cost) : null;
}

/**
 * A cost in whole requests, for calls that cannot be refused.
 * @throws {TypeError} if it is negative or no number.
 */
export function checkCost(member: string, cost: Cost | undefined): Cost | undefined {
  const whole = costOf(cost);
  if (whole !== null) return whole;
  throw new TypeError(`${member} must be a number from 0 to 2^53-1, or an object with one for each limit name`);
}

/** The cost in one limit. @param otherwise For a limit that the cost says nothing about. */
export function costIn({ name }: Limit, cost: Check["cost"], otherwise: number): number {
  if (typeof cost === "number") return cost;
  return cost && name !== undefined && Object.hasOwn(cost, name) ? cost[name]! : otherwise;
}

/** All promises have the same text, so a forgotten `await` would count all users as one. */
function refuseUnresolved(member: string, value: unknown): void {
  if (typeof value === "function" || typeof (value as PromiseLike<unknown> | null)?.then === "function") {
    throw new TypeError(`${member} must not be a promise or a function`);
  }
}

/**
 * Returns the limits as the cluster accepts them.
 * @throws {TypeError} that names the member and its bounds.
 */
export function checkConfig(config: Limits): Limit | Limit[] {
  if (!Array.isArray(config)) return checkLimit(config as RateLimitConfig);
  const limits = config.map(checkLimit);
  if (limits.length === 0 || limits.length > LIMITS_MAX) {
    throw new TypeError(`config must have 1 to ${LIMITS_MAX} limits`);
  }
  const keys = limits.map((limit) => limit.name ?? `\0${windowOf(limit)}`);
  if (new Set(keys).size < limits.length) {
    throw new TypeError("the limits of config must have different names, or without names different windows");
  }
  return limits.length === 1 ? limits[0]! : limits;
}

function checkLimit(limit: RateLimitConfig): Limit {
  const { requests, window, windowMs = window, period, timeZone, anchorDay, algorithm, burst, name } = limit ?? {};
  checkInteger("config.requests", requests, 0);
  if (period !== undefined) checkChoice("config.period", period, PERIODS);
  else if (algorithm !== "concurrency") checkInteger("config.windowMs", windowMs as number, 1, WINDOW_MS_MAX);
  if (timeZone !== undefined) checkName("config.timeZone", timeZone);
  if (anchorDay !== undefined) {
    if (period !== "week" && period !== "month") throw new TypeError("config.anchorDay is only for a week or a month");
    checkInteger("config.anchorDay", anchorDay, 1, period === "week" ? 7 : 31);
  }
  if (algorithm !== undefined) checkChoice("config.algorithm", algorithm, ALGORITHMS);
  if (burst !== undefined) checkInteger("config.burst", burst, 1);
  if (burst !== undefined && algorithm !== "token-bucket") {
    throw new TypeError("config.burst is only for a token-bucket");
  }
  if (name !== undefined) checkName("config.name", name, LIMIT_NAME_BYTES_MAX);
  return { requests, windowMs, period, timeZone, anchorDay, algorithm, burst, name };
}

/** The algorithm and window of a limit. Limits share a count if these and their names are the same. */
export function windowOf(limit: Limit): string {
  const { algorithm = "fixed-window", windowMs, period, timeZone = "UTC", anchorDay = 1 } = limit;
  return [algorithm, windowMs, period, timeZone, anchorDay].join();
}

export function checkChoice(name: string, value: string, choices: readonly string[]): void {
  if (!choices.includes(value)) throw new TypeError(`${name} must be one of ${choices.join(", ")}`);
}

export function checkInteger(name: string, value: number, min: number, max = Number.MAX_SAFE_INTEGER): void {
  if (!Number.isSafeInteger(value) || value < min || value > max) {
    throw new TypeError(`${name} must be an integer from ${min} to ${max}`);
  }
}

/** @throws {TypeError} unless a `type`, or a limit's name, is one that the cluster accepts. */
export function checkName(member: string, name: string, bytesMax = NAME_BYTES_MAX): void {
  if (isName(name, bytesMax)) return;
  throw new TypeError(`${member} must be a string of 1 to ${bytesMax} bytes without control characters`);
}

function isName(name: unknown, bytesMax: number): boolean {
  return typeof name === "string" && name !== "" && isClean(name) && !isLongerThan(name, bytesMax);
}

/**
 * The result in a reply.
 * @throws {TallykeepError} if it has none.
 */
export function resultOf(what: "check" | "charge", reply: Reply): RateLimitResult {
  const body = Object(reply.body) as RateLimitResult & { code?: string };
  const { allowed, remaining, resetTime } = body;
  if (typeof allowed !== "boolean" || !Number.isInteger(resetTime) || (reply.status !== 200 && reply.status !== 429)) {
    if (what === "check" && (body.code === "cost_exceeds_limit" || body.code === "unknown_limit")) return refused();
    throw refusal(what, reply);
  }
  const result: RateLimitResult = { allowed, remaining, resetTime };
  if (!allowed) result.retryAfter = body.retryAfter ?? 60;
  if (body.limit !== undefined) result.limit = body.limit;
  if (body.limits !== undefined) result.limits = body.limits;
  if (body.results !== undefined) result.results = body.results;
  if (body.wouldRefuse) result.wouldRefuse = true;
  return result;
}

/** The result of a check that is refused without a count. */
export function refused(): RateLimitResult {
  return { allowed: false, remaining: 0, resetTime: Date.now() + 1_000, retryAfter: 1, counted: false };
}
