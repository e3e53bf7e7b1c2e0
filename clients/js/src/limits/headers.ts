/** The headers that tell callers their limits: the guide's, and those of the IETF's draft. */

import { checkChoice, type LimitResult, type Limits, type RateLimitConfig, type RateLimitResult } from "./check.js";

/** A revision of draft-ietf-httpapi-ratelimit-headers. Its parameters were renamed more than once. */
export type StandardHeaders = "draft-12";

/** Headers besides the guide's. */
export interface RateLimitHeadersOptions {
  /** Adds `RateLimit` and, with the `config`, `RateLimit-Policy`, as this revision of the draft has them. */
  standardHeaders?: StandardHeaders | undefined;
  /** The `type` of the check. The draft's headers name a limit without a name by it. */
  type: string;
}

/** The greatest integer of a structured field (RFC 9651). */
const INTEGER_MAX = 999_999_999_999_999;

/**
 * The headers of the guide's callers: `X-RateLimit-Remaining` and `X-RateLimit-Reset` (ISO 8601), and
 * `Retry-After` if the request is not allowed. `X-RateLimit-Limit` too, if the result or the `config` has
 * the limit. If no decision has arrived, there is only `Retry-After`.
 *
 * @throws {TypeError} for a revision of `standardHeaders` that this package does not know.
 */
export function rateLimitHeaders(
  result: RateLimitResult,
  config?: Limits,
  options?: RateLimitHeadersOptions,
): Record<string, string> {
  const { allowed, remaining, resetTime, retryAfter, counted, limits } = result;
  const wait = allowed ? {} : { "Retry-After": String(retryAfter ?? 60) };
  if (counted === false) return wait;
  // Of several limits, the one that decided.
  const decided = limits?.find((one) => one.remaining === remaining && one.resetTime === resetTime);
  const own: readonly RateLimitConfig[] = config === undefined ? [] : [config].flat();
  const limit = result.limit ?? decided?.limit ?? own[0]?.burst ?? own[0]?.requests;
  return {
    ...(limit === undefined ? {} : { "X-RateLimit-Limit": String(limit) }),
    "X-RateLimit-Remaining": String(remaining),
    "X-RateLimit-Reset": new Date(resetTime).toISOString(),
    ...wait,
    ...(options?.standardHeaders === undefined ? {} : standardHeadersOf(result, own, options)),
  };
}

export function checkStandardHeaders(revision: StandardHeaders | undefined): void {
  if (revision !== undefined) checkChoice("standardHeaders", revision, ["draft-12"]);
}

/**
 * `RateLimit-Policy: "api";q=100;w=60` is a limit of 100 in 60 seconds. `RateLimit: "api";a=99;w=42` says that
 * a caller who uses at most 99 in the next 42 seconds is not refused.
 */
function standardHeadersOf(
  result: RateLimitResult,
  config: readonly RateLimitConfig[],
  { standardHeaders, type }: RateLimitHeadersOptions,
): Record<string, string> {
  checkStandardHeaders(standardHeaders);
  const states = result.limits ?? [{ ...result, name: config[0]?.name ?? null }];
  const available = states.map((state, index) => {
    return item(nameAt(states, index, type), { a: state.remaining, w: secondsUntilMore(state) });
  });
  const policies = config.map(({ requests, window, windowMs = window, algorithm }, index) => {
    // A day or a month of the calendar has no fixed length.
    const seconds = windowMs === undefined ? {} : { w: Math.ceil(windowMs / 1000) };
    const unit = algorithm === "concurrency" ? ';qu="concurrent-requests"' : "";
    return item(nameAt(config, index, type), { q: requests, ...seconds }) + unit;
  });
  return {
    ...(policies.length === 0 ? {} : { "RateLimit-Policy": policies.join(", ") }),
    RateLimit: available.join(", "),
  };
}

/** Limits without a name are called `type`, `type-2` and so on. */
function nameAt(limits: readonly { name?: string | null | undefined }[], index: number, type: string): string {
  const number = limits.slice(0, index + 1).filter(({ name }) => typeof name !== "string").length;
  return limits[index]?.name ?? (number === 1 ? type : `${type}-${number}`);
}

/** At least 1, and for a refused request the same as `Retry-After`. */
function secondsUntilMore({ retryAfter, resetTime }: Omit<LimitResult, "name" | "limit">): number {
  return retryAfter ?? Math.max(1, Math.ceil((resetTime - Date.now()) / 1000));
}

/** A string of RFC 9651, which has only ASCII, with integers as parameters. */
function item(name: string, parameters: Record<string, number>): string {
  const text = name.replace(/["\\]/g, "\\$&").replace(/[^ -~]+/g, encodeURIComponent);
  const integers = Object.entries(parameters).map(([key, value]) => `;${key}=${Math.min(value, INTEGER_MAX)}`);
  return `"${text}"${integers.join("")}`;
}
