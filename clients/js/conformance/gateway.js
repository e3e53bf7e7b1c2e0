/** A Worker that receives calls as JSON, and performs them on the reference Durable Objects. */

import { AuditLogger, RateLimiter } from "./objects.js";
import { perform } from "./perform.js";

export { AuditLogger, RateLimiter };

export default {
  async fetch(request, env) {
    if (request.method !== "POST") return new Response("ready");
    return Response.json(await perform(env, await request.json()));
  },
};
