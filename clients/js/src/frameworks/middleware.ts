/** What the middlewares have in common. */

import { checkConfig, checkName, type Cost, type Limits, type RateLimitResult } from "../limits/check.js";
import type { RateLimiterEnv } from "../env.js";
import { throwWithoutStatus } from "../error.js";
import { refuseUnknown } from "../options.js";
import { checkRateLimit } from "../limits/rate-limit.js";
import { checkStandardHeaders, rateLimitHeaders, type StandardHeaders } from "../limits/headers.js";

/** A value, or a promise of it. */
type Awaitable<Value> = Value | Promise<Value>;

/** The options of all middlewares. Their functions may be async. */
export interface LimitOptions<Request> {
  /** `durableObjects(…)`, or another `env` with a `RATE_LIMITER`. */
  env: RateLimiterEnv;
  /** A name that you choose. Limits with the same `type` share one count. */
  type: string;
  /**
   * The limit, an array of limits, or a function that returns them for a request. Without one, the
   * cluster applies its stored policy for `type`.
   */
  config?: Limits | ((request: Request) => Awaitable<Limits | undefined>) | undefined;
  /** A function that returns the `cost` of a request, as `checkRateLimit` accepts it. */
  cost?: ((request: Request) => Awaitable<Cost | undefined>) | undefined;
  /** A function that returns whether a request passes without being counted. */
  skip?: ((request: Request) => Awaitable<boolean>) | undefined;
  /**
   * The body of the 429: a text, an object that is sent as JSON, or a function that returns one of them.
   * `Rate limit exceeded` by default, as in the guide.
   */
  message?: Message | ((result: RateLimitResult, request: Request) => Awaitable<Message>) | undefined;
  /** Adds `RateLimit` and `RateLimit-Policy` to the headers, as this revision of the IETF's draft has them. */
  standardHeaders?: StandardHeaders | undefined;
}

/** Who is counted. All requests with `undefined` share one count. */
export type Identifier = Awaitable<string | undefined>;

/** A text, or an object that is sent as JSON. */
export type Message = string | object;

/** The decision on a request, and the headers of its response. */
export interface Verdict {
  headers: Record<string, string>;
  /** The body of the 429. Undefined: the request passes. */
  refusal?: { message: Message };
}

const KNOWN = ["env", "type", "config", "cost", "identifier", "skip", "message", "standardHeaders"];

/**
 * Returns a function that checks requests. It rejects for mistakes, like `checkRateLimit`.
 * @throws {TypeError} for options out of bounds.
 */
export function limiter<Request>(
  options: Omit<LimitOptions<Request>, "env">,
  identifier: (request: Request) => Identifier,
) {
  refuseUnknown(options, KNOWN);
  const { type, config, cost, skip, standardHeaders, message = "Rate limit exceeded" } = options;
  checkName("type", type);
  if (config !== undefined && typeof config !== "function") checkConfig(config);
  if (typeof identifier !== "function") throw new TypeError("identifier must be a function");
  for (const [name, option] of Object.entries({ cost, skip })) {
    if (option !== undefined && typeof option !== "function") throw new TypeError(`${name} must be a function`);
  }
  if (!["string", "object", "function"].includes(typeof message)) {
    throw new TypeError("message must be a string, an object or a function");
  }
  checkStandardHeaders(standardHeaders);
  return async (request: Request, env: RateLimiterEnv): Promise<Verdict> => {
    if (await skip?.(request)) return { headers: {} };
    const limit = typeof config === "function" ? await config(request) : config;
    const checked = checkRateLimit(env, (await identifier(request)) ?? "", type, limit, await cost?.(request));
    const result = await checked.catch(throwWithoutStatus);
    const headers = rateLimitHeaders(result, limit, { standardHeaders, type });
    if (result.allowed) return { headers };
    return { headers, refusal: { message: typeof message === "function" ? await message(result, request) : message } };
  };
}
