/**
 * The Worker that failover.js measures. It has a counter in a Durable Object, and uses workerd's built-in rate limiter.
 */

import { DurableObject } from "cloudflare:workers";

export class Counter extends DurableObject {
  /** Returns the new count, and the workerd instance that hosts this object. */
  async hit() {
    const count = ((await this.ctx.storage.get("count")) ?? 0) + 1;
    await this.ctx.storage.put("count", count);
    return { count, instance: Number(this.env.INSTANCE) };
  }
}

export default {
  async fetch(request, env) {
    const isNative = new URL(request.url).pathname === "/ratelimits";
    return Response.json(isNative ? await env.LIMITER.limit({ key: "a" }) : await env.COUNTER.getByName("a").hit());
  },
};
