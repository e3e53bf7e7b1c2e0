/** Uses the package in a browser. This file is only type-checked. */

import { Client, durableObjects, rateLimitBinding } from "tallykeep-client";

const client = new Client({ endpoints: [location.origin], fetch: window.fetch.bind(window) });
const { RATE_LIMITER } = durableObjects({ client });

export async function remaining(): Promise<string | null> {
  const request = new Request("https://rate-limiter/check", { method: "POST", body: new FormData() });
  const response: Response = await RATE_LIMITER.getByName("a").fetch(request);
  return response.headers.get("X-RateLimit-Remaining");
}

export const limiter = rateLimitBinding(client, { namespaceId: "a", simple: { limit: 1, period: 1 } });
// @ts-expect-error
RATE_LIMITER.getByName("a").fetch({ url: "https://rate-limiter/check" });
