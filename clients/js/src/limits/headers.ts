/** Rate limit response headers: those of the guide, and those of the IETF draft. */

import type { GuideResult, LimitResult, Limits, RateLimitConfig, RateLimitResult } from "./check.js";
import { rejectExtraOptions, rejectUnknownOptions, validateChoice } from "../util/validate.js";

/** A revision of draft-ietf-httpapi-ratelimit-headers. Its parameters were renamed more than once. */
export type StandardHeaders = "draft-12";

/** Options of {@link rateLimitHeaders}, which add headers to those of the guide. */
export interface RateLimitHeadersOptions {
  /** Adds `RateLimit` and, if a `config` is passed, `RateLimit-Policy`, as specified by this revision of the draft. */
  standardHeaders?: StandardHeaders | undefined;
  /** The `type` of the check. The draft's headers use it as the name of unnamed limits. */
  type: string;
}

/** The largest integer in a structured field (RFC 9651). */
const INTEGER_MAX = 999_999_999_999_999;

/**
 * Returns the response headers that the guide's callers set: `X-RateLimit-Remaining`, `X-RateLimit-Reset` (ISO 8601),
 * and `Retry-After` if the request is denied and waiting can help. Adds `X-RateLimit-Limit` if the result or the
 * `config` contains the limit. Soft and skipped limits get no headers. If the cluster did not decide the check, returns
 * at most `Retry-After`.
 *
 * @throws {TypeError} if an option is unknown, or `standardHeaders` is an unsupported revision.
 */
export function rateLimitHeaders(
  result: GuideResult & Partial<RateLimitResult>,
  config?: Limits,
  options?: RateLimitHeadersOptions,
): Record<string, string> {
  rejectExtraOptions(arguments, 3);
  if (options !== undefined) rejectUnknownOptions(options, ["standardHeaders", "type"]);
  if (config !== undefined && [config].flat().some((limit) => !("requests" in limit))) {
    throw new TypeError("the second argument must be the check's limits, or undefined: pass options as the third");
  }
  const { remaining, resetTime, retryAfter, counted } = result;
  const limits = selectEnforced(result.limits);
  const wait = retryAfter === undefined ? {} : { "Retry-After": String(retryAfter) };
  if (counted === false || limits?.length === 0) return wait;
  // If there are several limits, find the limit that determined the result.
  const decided = limits?.find((one) => one.remaining === remaining && one.resetTime === resetTime);
  const own: readonly RateLimitConfig[] = config === undefined ? [] : [config].flat().filter(({ soft }) => !soft);
  const limit = result.limit ?? decided?.limit ?? own[0]?.burst ?? own[0]?.requests;
  return {
    ...(limit === undefined ? {} : { "X-RateLimit-Limit": String(limit) }),
    "X-RateLimit-Remaining": String(remaining),
    "X-RateLimit-Reset": new Date(resetTime).toISOString(),
    ...wait,
    ...(options?.standardHeaders === undefined ? {} : buildStandardHeaders(result, limits, own, options)),
  };
}

/** Returns the limits that the headers list, or undefined if the result's top-level fields describe its only limit. */
function selectEnforced(limits: readonly LimitResult[] = []): LimitResult[] | undefined {
  const consulted = limits.filter(({ skipped }) => !skipped);
  if (consulted.length <= 1 && !consulted[0]?.soft) return undefined;
  return consulted.filter(({ soft }) => !soft);
}

export function validateRevision(revision: StandardHeaders | undefined): void {
  if (revision !== undefined) validateChoice("standardHeaders", revision, ["draft-12"]);
}

/**
 * Builds the headers of the IETF draft. `RateLimit-Policy: "api";q=100;w=60` is a limit of 100 requests per 60 seconds.
 * `RateLimit: "api";a=99;w=42` means that up to 99 requests are allowed in the next 42 seconds.
 */
function buildStandardHeaders(
  result: GuideResult,
  limits: readonly LimitResult[] | undefined,
  config: readonly RateLimitConfig[],
  { standardHeaders, type }: RateLimitHeadersOptions,
): Record<string, string> {
  validateRevision(standardHeaders);
  const states = limits ?? [{ ...result, name: config[0]?.name ?? null }];
  const available = states.map((state, index) => {
    return formatItem(limitName(states, index, type), { a: state.remaining, w: secondsUntilRefill(state) });
  });
  const policies = config.map(({ requests, window, windowMs = window, algorithm }, index) => {
    // A calendar day or month has no fixed length.
    const seconds = windowMs === undefined ? {} : { w: Math.ceil(windowMs / 1000) };
    const unit = algorithm === "concurrency" ? ';qu="concurrent-requests"' : "";
    return formatItem(limitName(config, index, type), { q: requests, ...seconds }) + unit;
  });
  return {
    ...(policies.length === 0 ? {} : { "RateLimit-Policy": policies.join(", ") }),
    RateLimit: available.join(", "),
  };
}

/** Returns the name of the limit at `index`. Unnamed limits are called `type`, `type-2` and so on. */
function limitName(limits: readonly { name?: string | null | undefined }[], index: number, type: string): string {
  const number = limits.slice(0, index + 1).filter(({ name }) => typeof name !== "string").length;
  return limits[index]?.name ?? (number === 1 ? type : `${type}-${number}`);
}

/** Returns the seconds until more requests are available: at least 1, and equal to `Retry-After` for a denial. */
function secondsUntilRefill({ retryAfter, resetTime }: GuideResult): number {
  return retryAfter ?? Math.max(1, Math.ceil((resetTime - Date.now()) / 1000));
}

/** Formats a structured field item (RFC 9651): an ASCII string with integer parameters. */
function formatItem(name: string, parameters: Record<string, number>): string {
  const text = name.replace(/["\\]/g, "\\$&").replace(/[^ -~]+/g, encodeURIComponent);
  const integers = Object.entries(parameters).map(([key, value]) => `;${key}=${Math.min(value, INTEGER_MAX)}`);
  return `"${text}"${integers.join("")}`;
}
