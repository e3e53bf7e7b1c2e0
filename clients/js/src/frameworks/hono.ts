/** Hono middleware, and a store for hono-rate-limiter: `import … from "tallykeep-client/hono"`. */

import type { Context, Env, MiddlewareHandler } from "hono";

import { requireNamespace, type RateLimiterEnv, type WaitUntil } from "../env.js";
import { IS_WORKERS } from "../util/platform.js";
import { type Identifier, type LimitOptions, createChecker } from "./middleware.js";

export { type StoreOptions, TallykeepStore } from "./store.js";

/** Options of {@link rateLimit}. */
// biome-ignore lint/suspicious/noExplicitAny: Hono's own default
export interface HonoRateLimitOptions<E extends Env = any> extends Omit<LimitOptions<Context<E>>, "env"> {
  /** The `env` that contains the rate limiter binding. The default is the context's `env`. */
  env?: RateLimiterEnv | undefined;
  /**
   * The identifier to count. There is no default, because the header that can be trusted depends on your proxy. On
   * Cloudflare it is `(c) => networkOf(c.req.header("CF-Connecting-IP"))`.
   */
  identifier: (context: Context<E>) => Identifier;
}

/**
 * Creates middleware that counts each request, and responds with a 429 if it is over the limit. Both allowed and denied
 * requests get the guide's headers. Configuration errors, such as a missing `RATE_LIMITER` or an invalid token, are
 * thrown.
 *
 * @throws {TypeError} if an option is invalid.
 */
// biome-ignore lint/suspicious/noExplicitAny: Hono's own default
export function rateLimit<E extends Env = any>(options: HonoRateLimitOptions<E>): MiddlewareHandler<E> {
  const { env, identifier } = options;
  const check = createChecker(options, identifier);
  if (env !== undefined) requireNamespace(env, "RATE_LIMITER");
  return async (context, next) => {
    const bindings = env ?? (context.env as RateLimiterEnv);
    const { headers, denial } = await check(context, bindings, IS_WORKERS ? findCtx(context) : undefined);
    if (denial !== undefined) {
      const { message } = denial;
      return typeof message === "string" ? context.text(message, 429, headers) : context.json(message, 429, headers);
    }
    await next();
    // Set the headers only now, because the handler may have created its own response.
    for (const [name, value] of Object.entries(headers)) context.header(name, value);
  };
}

function findCtx(context: Context): WaitUntil | undefined {
  try {
    return context.executionCtx;
  } catch {
    // The Worker has not passed its `ctx` to the application.
    return undefined;
  }
}
