/**
 * The Worker that runs in workerd. It receives each call as JSON, and performs it on the Durable Objects of objects.js.
 */

import { AuditLogger, RateLimiter } from "./objects.js";
import { perform } from "./perform.js";

export { AuditLogger, RateLimiter };

export default {
  async fetch(request, env) {
    if (request.method !== "POST") return new Response("ready");
    return Response.json(await perform(env, await request.json()));
  },
};
