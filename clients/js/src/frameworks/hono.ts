/** Hono middleware, and a store for hono-rate-limiter: `import … from "tallykeep-client/hono"`. */

import type { Context, Env, MiddlewareHandler } from "hono";

import { namespaceOf, type RateLimiterEnv } from "../env.js";
import { type Identifier, type LimitOptions, limiter } from "./middleware.js";

export { type StoreOptions, TallykeepStore } from "./store.js";

/** Options of {@link rateLimit}. */
// biome-ignore lint/suspicious/noExplicitAny: Hono's own default
export interface HonoRateLimitOptions<E extends Env = any> extends Omit<LimitOptions<Context<E>>, "env"> {
  /** The `env` with the limiter: the context's own by default. */
  env?: RateLimiterEnv | undefined;
  /**
   * The identifier to count. There is no default, because the proxy in front decides which header
   * can be trusted. On Cloudflare it is `(c) => networkOf(c.req.header("CF-Connecting-IP"))`.
   */
  identifier: (context: Context<E>) => Identifier;
}

/**
 * Counts each request. A request over the limit gets a 429. Allowed and refused requests
 * get the guide's headers. Mistakes, such as a context without `RATE_LIMITER` or a wrong token,
 * are thrown.
 *
 * @throws {TypeError} for options out of bounds.
 */
// biome-ignore lint/suspicious/noExplicitAny: Hono's own default
export function rateLimit<E extends Env = any>(options: HonoRateLimitOptions<E>): MiddlewareHandler<E> {
  const { env, identifier } = options;
  const check = limiter(options, identifier);
  if (env !== undefined) namespaceOf(env, "RATE_LIMITER");
  return async (context, next) => {
    const bindings = env ?? (context.env as RateLimiterEnv);
    const { headers, refusal } = await check(context, bindings);
    const set = () => {
      for (const [name, value] of Object.entries(headers)) context.header(name, value);
    };
    if (refusal !== undefined) {
      set();
      const { message } = refusal;
      return typeof message === "string" ? context.text(message, 429) : context.json(message, 429);
    }
    await next();
    // Only now there is a response to set the headers on, however the handler made it.
    set();
    return undefined;
  };
}
