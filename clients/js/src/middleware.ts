/** What the middlewares have in common. */

import type { RateLimiterEnv } from "./env.js";
import type { TallykeepError } from "./error.js";
import { refuseUnknown } from "./options.js";
import {
  checkConfig, checkName, type Cost, count, isOutage, type Limits, outageOf, type RateLimitResult,
} from "./rate-limit.js";
import { checkStandardHeaders, rateLimitHeaders, type StandardHeaders } from "./rate-limit-headers.js";

/** The options of all middlewares. */
export interface LimitOptions<Request> {
  /** `durableObjects(…)`, or another `env` with a `RATE_LIMITER`. */
  env: RateLimiterEnv;
  /** A name that you choose. Limits with the same `type` share one count. */
  type: string;
  /**
   * The limit, an array of limits, or a function that returns them for a request. Without one, the
   * cluster applies its stored policy for `type`.
   */
  config?: Limits | ((request: Request) => Limits | undefined) | undefined;
  /** A function that returns the `cost` of a request, as `checkRateLimit` accepts it. */
  cost?: ((request: Request) => Cost | undefined) | undefined;
  /** A function that returns whether a request passes without being counted. */
  skip?: ((request: Request) => boolean | Promise<boolean>) | undefined;
  /**
   * The body of the 429: a text, an object that is sent as JSON, or a function that returns one of them.
   * `Rate limit exceeded` by default, as in the guide.
   */
  message?: Message | ((result: RateLimitResult, request: Request) => Message) | undefined;
  /** Adds `RateLimit` and `RateLimit-Policy` to the headers, as this revision of the IETF's draft has them. */
  standardHeaders?: StandardHeaders | undefined;
  /** Whether requests pass in an outage: true by default. Otherwise they get a 503. */
  failOpen?: boolean | undefined;
  /** Called for each request that an outage left uncounted. Without it, the console gets a line. */
  onError?: ((error: TallykeepError, request: Request) => void) | undefined;
}

/** Who is counted. All requests with `undefined` share one count. */
export type Identifier = string | undefined | Promise<string | undefined>;

/** A text, or an object that is sent as JSON. */
export type Message = string | object;

/** The decision on a request, and the headers of its response. */
export interface Verdict {
  headers: Record<string, string>;
  /** Undefined: the request passes. */
  refusal?: { status: 429 | 503; message: Message };
}

const KNOWN = [
  "env", "type", "config", "cost", "identifier", "skip", "message", "standardHeaders", "failOpen", "onError",
];

/**
 * Returns a function that checks requests. It rejects for all errors but outages, like `checkRateLimit`.
 * @throws {TypeError} for options out of bounds.
 */
export function limiter<Request>(options: Omit<LimitOptions<Request>, "env">) {
  refuseUnknown(options, KNOWN);
  const { type, config, cost, skip, standardHeaders, failOpen = true, onError } = options;
  const { message = "Rate limit exceeded" } = options;
  checkName("type", type);
  if (config !== undefined && typeof config !== "function") checkConfig(config);
  for (const [name, option] of Object.entries({ cost, skip, onError })) {
    if (option !== undefined && typeof option !== "function") throw new TypeError(`${name} must be a function`);
  }
  if (!["string", "object", "function"].includes(typeof message)) {
    throw new TypeError("message must be a string, an object or a function");
  }
  checkStandardHeaders(standardHeaders);
  if (typeof failOpen !== "boolean") throw new TypeError("failOpen must be true or false");
  return async (
    request: Request,
    identifier: string | undefined,
    env: RateLimiterEnv,
  ): Promise<Verdict> => {
    if (await skip?.(request)) return { headers: {} };
    const limit = typeof config === "function" ? config(request) : config;
    try {
      const result = await count(env, identifier, type, limit, cost?.(request));
      const headers = rateLimitHeaders(result, limit, { standardHeaders, type });
      if (result.allowed) return { headers };
      const own = typeof message === "function" ? message(result, request) : message;
      return { headers, refusal: { status: 429, message: own } };
    } catch (error) {
      if (!isOutage(error)) throw error;
      if (onError === undefined) outageOf(env.RATE_LIMITER).failed(error);
      else onError(error, request);
      if (failOpen) return { headers: {} };
      const refusal = { status: 503, message: "Rate limits cannot be checked at the moment" } as const;
      return { headers: { "Retry-After": "1" }, refusal };
    }
  };
}
