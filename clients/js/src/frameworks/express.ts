/** Express middleware, and a store for express-rate-limit: `import … from "tallykeep-client/express"`. */

import type { NextFunction, Request, Response } from "express";

import { namespaceOf } from "../env.js";
import { type Identifier, type LimitOptions, limiter } from "./middleware.js";
import { networkOf } from "../limits/network.js";

export { type StoreOptions, TallykeepStore } from "./store.js";

/** Options of {@link rateLimit}. */
export interface ExpressRateLimitOptions<Req extends Request = Request> extends LimitOptions<Req> {
  /** The identifier to count: `networkOf(request.ip)` by default. Express's setting `trust proxy` applies to it. */
  identifier?: ((request: Req) => Identifier) | undefined;
}

/**
 * Counts each request. A request over the limit gets a 429. Allowed and refused requests
 * get the guide's headers. Mistakes, such as a `type` without a policy or a wrong token, go to
 * Express's error handler.
 *
 * @throws {TypeError} for options out of bounds.
 */
export function rateLimit<Req extends Request = Request>(
  options: ExpressRateLimitOptions<Req>,
): (request: Req, response: Response, next: NextFunction) => Promise<void> {
  const { env, identifier = (request: Req) => networkOf(request.ip) } = options;
  const check = limiter(options, identifier);
  namespaceOf(env, "RATE_LIMITER");
  return async (request, response, next) => {
    try {
      const { headers, refusal } = await check(request, env);
      response.set(headers);
      if (refusal !== undefined) return void response.status(429).send(refusal.message);
    } catch (error) {
      // Express 4 ignores the returned promise.
      return next(error);
    }
    next();
  };
}
