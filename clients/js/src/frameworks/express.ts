/** Express middleware, and a store for express-rate-limit: `import … from "tallykeep-client/express"`. */

import type { NextFunction, Request, Response } from "express";

import { getLimiter } from "../client.js";
import { type Identifier, type LimitOptions, collectHeaders, createChecker } from "./middleware.js";
import { networkOf } from "../limits/network.js";
import { rejectExtraOptions } from "../util/validate.js";

export { type StoreOptions, TallykeepStore } from "./store.js";

/** Options of {@link rateLimit}. */
export interface ExpressRateLimitOptions<Req extends Request = Request> extends LimitOptions<Req> {
  /**
   * The identifier to count: `networkOf(request.ip)` by default. Express's `trust proxy` setting determines
   * `request.ip`.
   */
  identifier?: ((request: Req) => Identifier) | undefined;
}

/**
 * Creates middleware that counts each request. It responds with a 403 for a block, a 402 for too few credits, and a 429
 * for any other denial. Both allowed and denied requests get the guide's headers. Configuration errors, such as a
 * `type` without a policy or an invalid token, are passed to Express's error handler.
 *
 * @throws {TypeError} if an option is invalid.
 */
export function rateLimit<Req extends Request = Request>(
  options: ExpressRateLimitOptions<Req>,
): (request: Req, response: Response, next: NextFunction) => Promise<void> {
  rejectExtraOptions(arguments, 1);
  const { client, identifier = (request: Req) => networkOf(request.ip) } = options;
  const check = createChecker(options, identifier);
  getLimiter(client);
  return async (request, response, next) => {
    try {
      const earlier = collectHeaders(request);
      const denial = await check(request, client);
      for (const name of Object.keys(earlier)) response.removeHeader(name);
      response.set(collectHeaders(request));
      if (denial !== undefined) return void response.status(denial.status).send(denial.message);
    } catch (error) {
      // Express 4 ignores the returned promise.
      return next(error);
    }
    next();
  };
}
