/** The framework-independent part of the Express and Hono middleware. */

import type { Client } from "../client.js";
import { validateConfig, type Cost, type Limits, type RateLimitResult } from "../limits/check.js";
import type { WaitUntil } from "../env.js";
import { throwWithoutStatus } from "../error.js";
import { rejectUnknownOptions, validateName } from "../util/validate.js";
import type { Id } from "../util/values.js";
import { validateRevision, rateLimitHeaders, type StandardHeaders } from "../limits/headers.js";

/** A value, or a promise of it. */
type Awaitable<Value> = Value | Promise<Value>;

/** The options shared by all middleware. Options that are functions may be async. */
export interface LimitOptions<Request> {
  /** The client that counts the requests. Its `fallback` option applies during an outage. */
  client: Client;
  /** A name that you choose. Limits with the same `type`, name and window share one counter. */
  type: string;
  /**
   * The limit, an array of limits, or a function that returns them for a request. If omitted, the cluster applies its
   * stored policy for `type`.
   */
  limits?: Limits | ((request: Request) => Awaitable<Limits | undefined>) | undefined;
  /** Returns the cost of a request, in the same format as for `client.check`. */
  cost?: ((request: Request) => Awaitable<Cost | undefined>) | undefined;
  /** Returns true if a request should pass without being counted. */
  skip?: ((request: Request) => Awaitable<boolean>) | undefined;
  /**
   * The body of every denial, whatever its status: a string, an object that is sent as JSON, or a function that returns
   * either. The default is a text that names the result's `reason`, such as `Rate limit exceeded`.
   */
  message?: Message | ((result: RateLimitResult, request: Request) => Awaitable<Message>) | undefined;
  /** Adds the `RateLimit` and `RateLimit-Policy` headers, as specified by this revision of the IETF draft. */
  standardHeaders?: StandardHeaders | undefined;
}

/** The user or customer whose request is counted. All requests with an undefined identifier share one counter. */
export type Identifier = Awaitable<Id | null | undefined>;

/** A response body: a string, or an object that is sent as JSON. */
export type Message = string | object;

/** The decision of one middleware. */
interface Verdict {
  readonly result: RateLimitResult;
  readonly headers: Record<string, string>;
  /** Decides whether another request would be allowed, without counting it. */
  readonly recheck: () => Promise<Verdict>;
}

/** The response to a denied request, apart from its headers. */
interface Denial {
  readonly status: 402 | 403 | 429;
  readonly message: Message;
}

/** The default responses by `reason`. An outage is not a 503, for which a load balancer could eject the application. */
const DENIALS = new Map<string | undefined, Denial>([
  ["blocked", { status: 403, message: "Access blocked" }],
  ["insufficient_credits", { status: 402, message: "Insufficient credits" }],
  ["outage", { status: 429, message: "Rate limiter outage, try again shortly" }],
]);
const RATE_LIMITED: Denial = { status: 429, message: "Rate limit exceeded" };
/** Matches an item of a standard header, and captures its name. */
const HEADER_ITEM = /("(?:[^"\\]|\\.)*")[^,]*/g;
const OPTION_NAMES = ["client", "type", "limits", "cost", "identifier", "skip", "message", "standardHeaders"];

/** The decisions of all middleware that a request has passed through, because they share one response. */
const verdictsByRequest = new WeakMap<object, Verdict[]>();

/**
 * Returns a function that checks a request, and returns the response if it is denied. That function throws
 * in the same cases as `client.check`.
 * @throws {TypeError} if an option is invalid.
 */
export function createChecker<Request extends object>(
  options: Omit<LimitOptions<Request>, "client">,
  identifier: (request: Request) => Identifier,
) {
  rejectUnknownOptions(options, OPTION_NAMES);
  const { type, limits, cost, skip, standardHeaders, message } = options;
  validateName("type", type);
  const fixed = limits === undefined || typeof limits === "function" ? [] : [validateConfig(limits)].flat();
  if (fixed.some(({ algorithm }) => algorithm === "concurrency")) {
    throw new TypeError("a middleware cannot enforce a concurrency limit: call client.reserve in your handler");
  }
  if (typeof identifier !== "function")
    throw new TypeError("identifier must be a function that returns a request's id");
  for (const [name, option] of Object.entries({ cost, skip })) {
    if (option !== undefined && typeof option !== "function")
      throw new TypeError(`${name} must be a function of the request`);
  }
  if (!["undefined", "string", "object", "function"].includes(typeof message)) {
    throw new TypeError("message must be a string, an object or a function");
  }
  validateRevision(standardHeaders);
  return async (request: Request, client: Client, ctx?: WaitUntil): Promise<Denial | undefined> => {
    if (await skip?.(request)) return undefined;
    const own = typeof limits === "function" ? await limits(request) : limits;
    const subject = (await identifier(request)) ?? "";
    const decide = (cost: Cost | undefined) =>
      client.check({ identifier: subject, type, limits: own, cost, ctx }).catch(throwWithoutStatus);
    const amount = await cost?.(request);
    const toVerdict = (result: RateLimitResult): Verdict => ({
      result,
      headers: rateLimitHeaders(result, own, { standardHeaders, type }),
      recheck: async () => toVerdict(result.remaining === 0 ? await decide(0) : predictRepeat(result, amount)),
    });
    const verdict = toVerdict(await decide(amount));
    let verdicts = verdictsByRequest.get(request) ?? [];
    // If this request has exhausted the limit of an earlier middleware, a retry must wait for that limit too.
    if (verdict.result.retryAfterMs !== undefined) verdicts = await Promise.all(verdicts.map((one) => one.recheck()));
    verdicts.push(verdict);
    verdictsByRequest.set(request, verdicts);
    if (verdict.result.allowed) return undefined;
    const result = combineDenials(verdicts);
    const denial = DENIALS.get(result.reason) ?? RATE_LIMITED;
    if (message === undefined) return denial;
    return { ...denial, message: typeof message === "function" ? await message(result, request) : message };
  };
}

/**
 * Combines the decisions of all middleware as the cluster combines the limits of one check: the result has the longest
 * wait, and a block or a lack of credits is its reason even if another limit makes the caller wait longer.
 */
function combineDenials(verdicts: readonly Verdict[]): RateLimitResult {
  const { result } = verdicts.reduce(selectStricter);
  const reasons = verdicts.map((verdict) => verdict.result.reason);
  const reason = (["blocked", "insufficient_credits"] as const).find((one) => reasons.includes(one));
  return reason === undefined ? result : { ...result, reason };
}

/**
 * Returns the headers for the decisions on a request so far. They describe the strictest decision, except that the
 * headers of the IETF draft list all limits.
 */
export function collectHeaders(request: object): Record<string, string> {
  const verdicts = verdictsByRequest.get(request);
  if (verdicts === undefined) return {};
  const { result, headers } = verdicts.reduce(selectStricter);
  // A list of only the other limits would promise requests that are denied.
  if (!result.counted || (!result.allowed && headers.RateLimit === undefined)) return headers;
  const merged = { ...headers };
  for (const name of ["RateLimit-Policy", "RateLimit"]) {
    const items = [...verdicts, { headers }].flatMap((one) => [...(one.headers[name] ?? "").matchAll(HEADER_ITEM)]);
    // The draft forbids two items with one name. The last one remains, which is that of the strictest decision.
    const byName = new Map(items.map(([item, itemName]) => [itemName, item]));
    if (byName.size > 0) merged[name] = [...byName.values()].join(", ");
  }
  return merged;
}

/** Denies until the reset if what remains is less than `cost`. Asking the cluster could count that cost again. */
function predictRepeat(result: RateLimitResult, cost: Cost | undefined): RateLimitResult {
  if (!result.counted || typeof cost !== "number" || cost <= result.remaining) return result;
  const retryAfterMs = Math.max(1, result.resetTime - Date.now());
  // Only metered limits have `held`, which is not spent yet.
  const lacksCredits = result.limits?.some(
    ({ held, remaining, soft, skipped }) => held !== undefined && !soft && !skipped && remaining + held < cost,
  );
  return {
    ...result,
    allowed: false,
    reason: lacksCredits ? "insufficient_credits" : "rate_limited",
    retryAfterMs,
    retryAfter: Math.ceil(retryAfterMs / 1000),
  };
}

/** Returns the denial with the longer wait or, if both are allowed, the decision with fewer remaining requests. */
function selectStricter(a: Verdict, b: Verdict): Verdict {
  if (a.result.allowed !== b.result.allowed) return a.result.allowed ? b : a;
  if (!a.result.allowed) return (a.result.retryAfterMs ?? Infinity) > (b.result.retryAfterMs ?? Infinity) ? a : b;
  // What remains after a decision of the fallback is unknown, so it may be less. Soft limits have no headers.
  const remainingOf = ({ result, headers }: Verdict) =>
    result.counted ? Number(headers["X-RateLimit-Remaining"] ?? Infinity) : -1;
  if (remainingOf(a) !== remainingOf(b)) return remainingOf(a) < remainingOf(b) ? a : b;
  return a.result.resetTime > b.result.resetTime ? a : b;
}
