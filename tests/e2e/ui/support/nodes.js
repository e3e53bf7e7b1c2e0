/** Starts clusters with sample data, using the JavaScript client's test support. */

import assert from "node:assert/strict";
import { after } from "node:test";

import { startCluster } from "../../../../clients/js/test/support/cluster.js";

/** Returns a context whose `after` callbacks run in reverse order once all tests of the file have finished. */
export function createFileContext() {
  const cleanups = [];
  after(async () => {
    for (const cleanup of cleanups.reverse()) await cleanup();
  });
  return { after: (cleanup) => cleanups.push(cleanup) };
}

export async function send(endpoint, path, body) {
  const response = await fetch(endpoint + path, { method: "POST", body: JSON.stringify(body) });
  return { status: response.status, body: await response.json() };
}

/** Stores a policy, or a plan if `path` is `TYPE/plans/PLAN`. */
export async function putPolicy(endpoint, path, body) {
  const options = { method: "PUT", headers: { "Content-Type": "application/json" }, body: JSON.stringify(body) };
  const response = await fetch(`${endpoint}/admin/policies/${path}`, options);
  assert.equal(response.status, 200, await response.text());
}

export async function changeTerms(endpoint, type, identifier, change) {
  const { status, body } = await send(endpoint, "/terms", { type, identifier, ...change });
  assert.equal(status, 200, JSON.stringify(body));
}

/** Starts three nodes, with one exhausted limiter, twelve limiters within their limits, and twelve audit entries. */
export async function startClusterWithData(context) {
  const cluster = await startCluster(context, 3);
  const endpoint = cluster.endpoint(1);
  for (let sent = 0; sent < 12; sent += 1) {
    await send(endpoint, "/check", { identifier: "user-7", type: "wix", config: { requests: 5, windowMs: 3_600_000 } });
    await send(endpoint, "/check", {
      identifier: `user-${sent}`,
      type: "gamma",
      config: { requests: 50, windowMs: 3_600_000 },
    });
    await send(endpoint, "/log", {
      type: sent % 3 ? "wix_request" : "payment",
      action: sent % 3 ? "api_call" : "captured",
      userId: `user-${sent % 4}`,
      ip: `203.0.113.${sent}`,
      details: { path: "/api/wix/content", method: "POST", sent },
    });
  }
  return cluster;
}
