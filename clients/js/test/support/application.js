/** The application that runtimes.test.js runs in each runtime. */

import { Client, checkRateLimit, durableObjects, logAudit } from "tallykeep-client";

import { runScenario } from "./scenarios.js";

const config = { requests: 5, windowMs: 600_000 };
/**
 * The client and test scenarios that `/prepare` has set up. All later requests share this client, as they would in a
 * real application.
 */
let prepared;

const ROUTES = {
  "/cases": async (request) => {
    const { type, cases } = await request.json();
    return tryAll(type, cases);
  },
  "/prepare": async (request) => {
    const { url, scenarios, killUrl } = await request.json();
    const killLeader = async () => (await fetch(killUrl)).text();
    const connect = () => new Client({ url, timeoutMs: 60_000 });
    prepared = { client: connect(), scenarios, killLeader };
  },
  // This route tests for a Deno bug that delays `setImmediate` callbacks (denoland/deno#34369). Reading a request body
  // would hide the bug, so the scenario's name is passed in the URL.
  "/scenario": (request, ctx) => {
    const { client, scenarios, ...options } = prepared;
    return runScenario(client, scenarios[new URL(request.url).searchParams.get("name")], { ...options, ctx });
  },
};

/** The request handler of the application. */
export async function handle(request, ctx) {
  try {
    return Response.json((await ROUTES[new URL(request.url).pathname]?.(request, ctx)) ?? null);
  } catch (error) {
    return Response.json(`${error.message}\n${error.stack}`, { status: 500 });
  }
}

/**
 * Creates a client for each set of options in `cases`, and calls `stub.fetch`, `checkRateLimit`, `logAudit` and
 * `export`. Returns each call's result or error code, and the errors that the client logged.
 */
export async function tryAll(type, cases) {
  const results = {};
  const getCode = (error) => error.code ?? (error.retryable ? "outage" : error.stack);
  for (const [name, options] of Object.entries(cases)) {
    const errors = [];
    console.error = (line) => errors.push(line);
    const client = new Client({ timeoutMs: 120_000, ...options });
    const env = durableObjects({ client });
    const stub = env.RATE_LIMITER.getByName(`${type}:a`);
    const init = { method: "POST", body: JSON.stringify({ identifier: "a", config }) };
    const outcomes = [
      await stub.fetch("https://any/check", init).then(async (response) => (await response.json()).remaining, getCode),
      await checkRateLimit(env, "a", type, config).then((result) => result.counted ?? result.remaining, getCode),
      (await logAudit(env, { type, action: name })).success,
      await client.export({ type }).then(async (body) => (await new Response(body).json()).count, getCode),
    ];
    results[name] = { outcomes, errors };
  }
  return results;
}
