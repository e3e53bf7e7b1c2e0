/** The framework-independent part of the Express and Hono middleware. */

import { validateConfig, validateName, type Cost, type Limits, type RateLimitResult } from "../limits/check.js";
import type { RateLimiterEnv, WaitUntil } from "../env.js";
import { throwWithoutStatus } from "../error.js";
import { rejectUnknownOptions } from "../options.js";
import { checkRateLimit } from "../limits/rate-limit.js";
import { validateRevision, rateLimitHeaders, type StandardHeaders } from "../limits/headers.js";

/** A value, or a promise of it. */
type Awaitable<Value> = Value | Promise<Value>;

/** The options shared by all middleware. Options that are functions may be async. */
export interface LimitOptions<Request> {
  /** The result of `durableObjects(…)`, or any other `env` with a `RATE_LIMITER` binding. */
  env: RateLimiterEnv;
  /** A name that you choose. Limits with the same `type` share one counter. */
  type: string;
  /**
   * The limit, an array of limits, or a function that returns them for a request. If omitted, the cluster applies its
   * stored policy for `type`.
   */
  config?: Limits | ((request: Request) => Awaitable<Limits | undefined>) | undefined;
  /** Returns the cost of a request, in the same format as for `checkRateLimit`. */
  cost?: ((request: Request) => Awaitable<Cost | undefined>) | undefined;
  /** Returns true if a request should pass without being counted. */
  skip?: ((request: Request) => Awaitable<boolean>) | undefined;
  /**
   * The body of the 429: a string, an object that is sent as JSON, or a function that returns either.
   * `Rate limit exceeded` by default, as in the guide.
   */
  message?: Message | ((result: RateLimitResult, request: Request) => Awaitable<Message>) | undefined;
  /** Adds the `RateLimit` and `RateLimit-Policy` headers, as specified by this revision of the IETF draft. */
  standardHeaders?: StandardHeaders | undefined;
}

/** The client whose request is counted. All requests with an undefined identifier share one counter. */
export type Identifier = Awaitable<string | undefined>;

/** A response body: a string, or an object that is sent as JSON. */
export type Message = string | object;

/** The decision for a request, and the headers to set on its response. */
export interface Verdict {
  headers: Record<string, string>;
  /** The body of the 429 response, or undefined if the request is allowed. */
  denial?: { message: Message };
}

const OPTION_NAMES = ["env", "type", "config", "cost", "identifier", "skip", "message", "standardHeaders"];

/**
 * Returns a function that checks requests. That function throws in the same cases as `checkRateLimit`.
 * @throws {TypeError} if an option is invalid.
 */
export function createChecker<Request>(
  options: Omit<LimitOptions<Request>, "env">,
  identifier: (request: Request) => Identifier,
) {
  rejectUnknownOptions(options, OPTION_NAMES);
  const { type, config, cost, skip, standardHeaders, message = "Rate limit exceeded" } = options;
  validateName("type", type);
  if (config !== undefined && typeof config !== "function") validateConfig(config);
  if (typeof identifier !== "function") throw new TypeError("identifier must be a function");
  for (const [name, option] of Object.entries({ cost, skip })) {
    if (option !== undefined && typeof option !== "function") throw new TypeError(`${name} must be a function`);
  }
  if (!["string", "object", "function"].includes(typeof message)) {
    throw new TypeError("message must be a string, an object or a function");
  }
  validateRevision(standardHeaders);
  return async (request: Request, env: RateLimiterEnv, ctx?: WaitUntil): Promise<Verdict> => {
    if (await skip?.(request)) return { headers: {} };
    const limit = typeof config === "function" ? await config(request) : config;
    const checked = checkRateLimit(env, (await identifier(request)) ?? "", type, limit, await cost?.(request), ctx);
    const result = await checked.catch(throwWithoutStatus);
    const headers = rateLimitHeaders(result, limit, { standardHeaders, type });
    if (result.allowed) return { headers };
    return { headers, denial: { message: typeof message === "function" ? await message(result, request) : message } };
  };
}
