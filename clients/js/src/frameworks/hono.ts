/** Hono middleware, and a store for hono-rate-limiter: `import … from "tallykeep-client/hono"`. */

import type { Context, Env, MiddlewareHandler } from "hono";

import { type Client, getLimiter } from "../client.js";
import type { WaitUntil } from "../env.js";
import { IS_WORKERS } from "../util/platform.js";
import { type Identifier, type LimitOptions, collectHeaders, createChecker } from "./middleware.js";
import { rejectExtraOptions } from "../util/validate.js";

export { type StoreOptions, TallykeepStore } from "./store.js";

/** Options of {@link rateLimit}. */
// biome-ignore lint/suspicious/noExplicitAny: Hono's own default
export interface HonoRateLimitOptions<E extends Env = any> extends Omit<LimitOptions<Context<E>>, "client"> {
  /**
   * The client, or a function that returns it, for a Worker whose connection string is in the context's `env`. The
   * function must return the same client each time, because a client keeps the counts of its fallback.
   */
  client: Client | ((context: Context<E>) => Client);
  /**
   * The identifier to count. There is no default, because each runtime reports the address in its own way. With
   * the `getConnInfo` of Hono's adapter for yours, it is `(c) => networkOf(getConnInfo(c).remote.address)`.
   */
  identifier: (context: Context<E>) => Identifier;
}

/**
 * Creates middleware that counts each request. It responds with a 403 for a block, a 402 for too few credits, and a 429
 * for any other denial. Both allowed and denied requests get the guide's headers. Configuration errors, such as a
 * `type` without a policy or an invalid token, are thrown.
 *
 * @throws {TypeError} if an option is invalid.
 */
// biome-ignore lint/suspicious/noExplicitAny: Hono's own default
export function rateLimit<E extends Env = any>(options: HonoRateLimitOptions<E>): MiddlewareHandler<E> {
  rejectExtraOptions(arguments, 1);
  const { client, identifier } = options;
  const check = createChecker(options, identifier);
  if (typeof client !== "function") getLimiter(client);
  return async (context, next) => {
    const ctx = IS_WORKERS ? findCtx(context) : undefined;
    const denial = await check(context, typeof client === "function" ? client(context) : client, ctx);
    if (denial !== undefined) {
      const { status, message } = denial;
      const headers = collectHeaders(context);
      return typeof message === "string"
        ? context.text(message, status, headers)
        : context.json(message, status, headers);
    }
    await next();
    // A later middleware or the handler has denied the request, and these headers could contradict its own.
    const { status, headers } = context.res;
    if (status === 429 || ((status === 402 || status === 403) && headers.has("X-RateLimit-Remaining"))) return;
    // Set the headers only now, because the handler may have created its own response.
    for (const [name, value] of Object.entries(collectHeaders(context))) context.header(name, value);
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
