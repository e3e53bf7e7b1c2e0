/** The guide's `checkRateLimit`; charges, refunds and resets. */

import { utf8 } from "./bytes.js";
import { bodyOf, type Check } from "./checks.js";
import { type FetchNamespace, post, type RateLimiterEnv, refusal, type Reply, reply } from "./env.js";
import { NOT_TALLYKEEP, TallykeepError, TOO_MANY_CALLS } from "./error.js";
import { isClean, nameOf } from "./name.js";
import { ObjectNamespace } from "./namespace.js";
import { Outage } from "./outage.js";

/** The members of a limit. */
interface LimitMembers {
  /** Requests that are admitted in `windowMs`, or with `concurrency` at the same time: 0 to 2^53-1. */
  requests: number;
  /** 1 to 34,560,000,000 (400 days). */
  windowMs?: number | undefined;
  /** Instead of `windowMs`: a day or a month of the calendar. */
  period?: "day" | "month" | undefined;
  /** The time zone of the `period`, such as `Europe/Berlin`: `UTC` by default. */
  timeZone?: string | undefined;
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
  ({ windowMs: number } | { period: "day" | "month" } | { algorithm: "concurrency" });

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
   * `false` in an outage, otherwise missing. The request is then allowed without being counted, and
   * `remaining` and `resetTime` have no meaning.
   */
  counted?: false;
}

/** The result of one of several limits. */
export interface LimitResult
  extends Pick<RateLimitResult, "allowed" | "remaining" | "resetTime" | "retryAfter"> {
  /** `null` for a limit without a name. */
  name: string | null;
  /** The most requests that are admitted at once. */
  limit: number;
}

const ALGORITHMS = ["fixed-window", "sliding-window", "token-bucket", "concurrency"];
const PERIODS = ["day", "month"];
const WINDOW_MS_MAX = 400 * 24 * 60 * 60 * 1000;
/** The most limits of one check. */
const LIMITS_MAX = 8;
/** The most bytes of a `type`. */
const NAME_BYTES_MAX = 512;
/** The most bytes of a limit's name. */
const LIMIT_NAME_BYTES_MAX = 64;

/**
 * Counts a request of `identifier` against the limit of this `type` (guide, "Rate Limiter" and
 * "Naming Strategies"). `type` is a name that you choose. Limits with the same `type` share one
 * count. `config` is a limit, or an array of 1 to 8 limits with different names or windows: the
 * request is counted in all of them, or in none. Without a `config`, the cluster applies its stored policy for
 * `type` (`tallykeep policy`).
 *
 * `cost` is how many requests it counts as: 1 by default. It is a number, or an object with a number
 * for each limit name, such as `{ tokens: 1800 }`. Limits that are not in it count 1. With 0, nothing is
 * counted, and the result only shows whether a request would be allowed.
 *
 * In an outage the request is allowed (guide, "Error Handling"), and the result has
 * `counted: false`. In an outage no node answers in time, or the answer is a 5xx other than a full
 * quota. `console.error` gets a line when it begins, and then one every ten seconds.
 *
 * Outsiders may choose the identifier. One that is not a valid name (over 512 bytes, or with
 * control characters) is counted under a name that is made from it, and an empty one as `-`. So
 * nobody can bypass a limit with such an identifier.
 *
 * @throws {TypeError} for an `env` without `RATE_LIMITER`, and a `type`, `config` or `cost` out of bounds.
 * @throws {TallykeepError} if the cluster refuses the check: the token is not valid or exceeds its
 * rate limit (429 `token_rate_limited`), `type` has no policy, or a quota is full (507
 * `object_full`, `objects_full`). Also if another server answers, if the certificate is not trusted
 * (`not_tallykeep`), and if this program makes more checks at once than it can send in time.
 */
export async function checkRateLimit(
  env: RateLimiterEnv,
  identifier: string,
  type: string,
  config?: Limits,
  cost?: Cost,
): Promise<RateLimitResult> {
  return allowedInOutage(env, count(env, identifier, type, config, cost));
}

/**
 * Like {@link checkRateLimit}, but always counts the whole `cost`, also beyond the limit: `allowed` is
 * always true. Use it for a cost that is known only afterwards. Checks are then refused until there is
 * room again. Limits that an object `cost` does not name count nothing, because the check has counted the
 * request already.
 *
 * In an outage this is an error too, so that you know that the cost may be missing. The cluster may have
 * counted it all the same. If you repeat the call, the cost may be counted twice.
 *
 * @throws {TypeError} as {@link checkRateLimit} does.
 * @throws {TallykeepError} as {@link checkRateLimit} does, and in an outage.
 */
export async function chargeRateLimit(
  env: RateLimiterEnv,
  identifier: string,
  type: string,
  config?: Limits,
  cost?: Cost,
): Promise<RateLimitResult> {
  const namespace = limiterOf(env);
  const check = checkOf(identifier, type, config, cost);
  return decision("charge", await ask(namespace, "charge", check, bodyOf(check)));
}

/**
 * Gives back requests that {@link checkRateLimit} or {@link chargeRateLimit} has counted, and never more
 * than that. Returns how many: of several limits, the most that one gave back. Windows stay the same.
 *
 * `amount` is a number for all limits, or an object with a number for each limit name, such as
 * `{ tokens: 300 }`. Limits that are not in it give nothing back.
 *
 * In an outage this is an error too. The cluster may have given the requests back all the same. If you
 * repeat the call, they may be given back twice.
 *
 * @throws {TypeError} for an `env` without `RATE_LIMITER`, and a `type` or `amount` out of bounds.
 * @throws {TallykeepError} as {@link checkRateLimit} does, and in an outage.
 */
export async function refundRateLimit(
  env: RateLimiterEnv,
  identifier: string,
  type: string,
  amount: Cost,
): Promise<number> {
  const namespace = limiterOf(env);
  const check = checkOf(identifier, type);
  checkCost("amount", amount);
  const body = JSON.stringify({ identifier: check.identifier, amount });
  const answer = await ask(namespace, "refund", check, body);
  const { refunded } = (answer.body ?? {}) as { refunded?: unknown };
  if (answer.status !== 200 || typeof refunded !== "number") throw refusal("refund", answer);
  return refunded;
}

/**
 * Deletes all that was counted of an identifier.
 *
 * @throws {TypeError} for an `env` without `RATE_LIMITER`, and a `type` out of bounds.
 * @throws {TallykeepError} as {@link checkRateLimit} does, and in an outage.
 */
export async function resetRateLimit(env: RateLimiterEnv, identifier: string, type: string): Promise<void> {
  const namespace = limiterOf(env);
  const check = checkOf(identifier, type);
  const answer = await ask(namespace, "reset", check, bodyOf(check));
  const { success } = (answer.body ?? {}) as { success?: unknown };
  if (answer.status !== 200 || success !== true) throw refusal("reset", answer);
}

/**
 * Like {@link checkRateLimit}, but an outage is an error too.
 * @throws {TallykeepError} {@link isOutage} tells whether it is an outage.
 */
export async function count(
  env: RateLimiterEnv,
  identifier: string | undefined,
  type: string,
  config: Limits | undefined,
  cost: Cost | undefined,
): Promise<RateLimitResult> {
  const namespace = limiterOf(env);
  const check = checkOf(identifier, type, config, cost);
  const checks = ObjectNamespace.checksOf(namespace);
  const answer = await (checks?.send(check) ?? ask(namespace, "check", check, bodyOf(check)));
  const result = decision("check", answer);
  outages.get(namespace)?.worked();
  return result;
}

/** Returns the result of a check. In an outage, the request is allowed without being counted. */
export async function allowedInOutage<Result extends RateLimitResult>(
  env: RateLimiterEnv,
  result: Promise<Result>,
): Promise<Result | RateLimitResult> {
  try {
    return await result;
  } catch (error) {
    if (!isOutage(error)) throw error;
    outageOf(env.RATE_LIMITER).failed(error);
    return { allowed: true, remaining: 0, resetTime: Date.now() + 60_000, counted: false };
  }
}

/** @throws {TypeError} for a `type`, `config` or `cost` out of bounds. */
export function checkOf(
  identifier: string | undefined,
  type: string,
  config?: Limits,
  cost?: Cost,
): Check {
  checkName("type", type);
  if (cost !== undefined) checkCost("cost", cost);
  return {
    type,
    identifier: identifierOf(identifier),
    config: config === undefined ? undefined : checkConfig(config),
    cost,
  };
}

/** An identifier as the cluster accepts it, because outsiders may choose it. */
export function identifierOf(identifier: string | undefined): string {
  return nameOf(String(identifier ?? "")) || "-";
}

/** @throws {TypeError} if `env` is missing or has no such binding. */
export function limiterOf(env: RateLimiterEnv): FetchNamespace {
  const namespace = env?.RATE_LIMITER;
  if (typeof namespace?.idFromName === "function") return namespace;
  throw new TypeError("env has no RATE_LIMITER: it must have the bindings of durableObjects(…)");
}

/**
 * Codes of errors that are no outage. {@link NOT_TALLYKEEP} would turn off the limiter for good. Outsiders can
 * cause the others, by more requests or more identifiers. If such an error let requests pass, a flood would
 * bypass the limit.
 */
const NO_OUTAGE = [
  NOT_TALLYKEEP, TOO_MANY_CALLS, "token_rate_limited", "object_full", "objects_full", "reservations_full",
];

/** Whether an error is an outage, and not the result of wrong or too many requests. */
export function isOutage(error: unknown): error is TallykeepError {
  if (!(error instanceof TallykeepError) || NO_OUTAGE.includes(error.code ?? "")) return false;
  return error.status === undefined || error.status >= 500;
}

const outages = new WeakMap<FetchNamespace, Outage>();

/** The log of a namespace's outages. */
export function outageOf(namespace: FetchNamespace): Outage {
  let outage = outages.get(namespace);
  if (outage === undefined) {
    outage = new Outage("a request was not counted", "requests were not counted");
    outages.set(namespace, outage);
  }
  return outage;
}

/** What a limiter can be asked. */
type Endpoint = "check" | "charge" | "refund" | "reset";

/** Sends a request to a limiter of any namespace, also of a foreign one such as Cloudflare's own. */
async function ask(
  namespace: FetchNamespace,
  endpoint: Endpoint,
  { type, identifier }: Check,
  body: string,
): Promise<Reply> {
  try {
    const url = `https://rate-limiter/${endpoint}`;
    return await reply(await post(namespace, `${type}:${identifier}`, url, body));
  } catch (cause) {
    if (cause instanceof TallykeepError) throw cause;
    const message = `the limiter gave no answer: ${cause instanceof Error ? cause.message : cause}`;
    throw new TallykeepError(message, { retryable: true, cause });
  }
}

/** @throws {TallykeepError} if the answer has no decision. */
export function decision(endpoint: Endpoint, answer: Reply): RateLimitResult {
  const { status, body } = answer;
  const result = body as RateLimitResult;
  const isDecided = typeof result?.allowed === "boolean" && Number.isInteger(result.resetTime);
  if (isDecided && (status === 200 || status === 429)) {
    const { allowed, remaining, resetTime, retryAfter, limits, results, wouldRefuse } = result;
    return {
      allowed,
      remaining,
      resetTime,
      ...(allowed ? {} : { retryAfter: retryAfter ?? 60 }),
      ...(limits === undefined ? {} : { limits }),
      ...(results === undefined ? {} : { results }),
      ...(wouldRefuse ? { wouldRefuse } : {}),
    };
  }
  throw refusal(endpoint, answer);
}

/**
 * Returns the limits as the cluster accepts them.
 * @throws {TypeError} that names the member and its bounds.
 */
export function checkConfig(config: Limits): Limits {
  const limits = [config].flat().map((limit) => {
    const { requests, windowMs, period, timeZone, algorithm, burst, name } = limit ?? {};
    checkInteger("config.requests", requests, 0);
    if (period !== undefined) checkChoice("config.period", period, PERIODS);
    else if (algorithm !== "concurrency") {
      checkInteger("config.windowMs", windowMs as number, 1, WINDOW_MS_MAX);
    }
    if (algorithm !== undefined) checkChoice("config.algorithm", algorithm, ALGORITHMS);
    if (burst !== undefined) checkInteger("config.burst", burst, 1);
    if (burst !== undefined && algorithm !== "token-bucket") {
      throw new TypeError("config.burst is only for a token-bucket");
    }
    if (name !== undefined) checkName("config.name", name, LIMIT_NAME_BYTES_MAX);
    return { requests, windowMs, period, timeZone, algorithm, burst, name } as RateLimitConfig;
  });
  const [first] = limits;
  if (first === undefined || limits.length > LIMITS_MAX) {
    throw new TypeError(`config must have 1 to ${LIMITS_MAX} limits`);
  }
  const keys = limits.map((limit) => limit.name ?? `\0${windowOf(limit)}`);
  if (new Set(keys).size < limits.length) {
    throw new TypeError("the limits of config must have different names, or without names different windows");
  }
  return limits.length === 1 ? first : limits;
}

/** The algorithm and window of a limit. Limits share a count if these and their names are the same. */
export function windowOf({ algorithm = "fixed-window", windowMs, period, timeZone = "UTC" }: RateLimitConfig): string {
  return [algorithm, windowMs, period, timeZone].join();
}

export function checkCost(name: string, cost: Cost): void {
  const costs = typeof cost === "object" && cost !== null ? Object.values(cost) : [cost];
  for (const one of costs) checkInteger(name, one, 0);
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
  const isName = typeof name === "string" && name !== "" && isClean(name);
  if (!isName || utf8(name).length > bytesMax) {
    throw new TypeError(
      `${member} must be a string of 1 to ${bytesMax} bytes without control characters`,
    );
  }
}
