/** The application that runtimes.test.js runs in each runtime. */

import { checkRateLimit, durableObjects, exportAudit, logAudit } from "tallykeep-client";

const config = { requests: 5, windowMs: 600_000 };

/** Makes each kind of call with each set of options. Returns the results or error codes, and the logged errors. */
export async function tryAll(type, cases) {
  const results = {};
  const getCode = (error) => error.code ?? (error.retryable ? "outage" : error.stack);
  for (const [name, options] of Object.entries(cases)) {
    const errors = [];
    console.error = (line) => errors.push(line);
    const env = durableObjects({ timeoutMs: 120_000, ...options });
    const stub = env.RATE_LIMITER.getByName(`${type}:a`);
    const init = { method: "POST", body: JSON.stringify({ identifier: "a", config }) };
    const outcomes = [
      await stub.fetch("https://any/check", init).then(async (response) => (await response.json()).remaining, getCode),
      await checkRateLimit(env, "a", type, config).then((result) => result.counted ?? result.remaining, getCode),
      (await logAudit(env, { type, action: name })).success,
      await exportAudit(env, "json", { type }).then(async (body) => (await new Response(body).json()).count, getCode),
    ];
    results[name] = { outcomes, errors };
  }
  return results;
}
