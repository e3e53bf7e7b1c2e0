/** Calls `stub.fetch` directly, as code written for Durable Objects does. Runs in Node.js and in Workers. */

/** Checks a rate limit without this package's helpers. */
export async function checkWithStub(env, type, identifier, config) {
  try {
    const id = env.RATE_LIMITER.idFromName(`${type}:${identifier}`);
    const stub = env.RATE_LIMITER.get(id);
    const response = await stub.fetch("https://rate-limiter/check", {
      method: "POST",
      headers: { "Content-Type": "application/json" },
      body: JSON.stringify({ identifier, config }),
    });
    // The status code is not checked, because a denial (429) also has a JSON result.
    return await response.json();
  } catch (error) {
    console.error("Rate limit check error:", error);
    // Fail open - allow request if rate limiter fails
    return { allowed: true, remaining: 0, resetTime: Date.now() + 60000 };
  }
}

export async function logWithStub(env, entry) {
  const dateKey = new Date().toISOString().split("T")[0]; // YYYY-MM-DD
  const id = env.AUDIT_LOGGER.idFromName(dateKey);
  const stub = env.AUDIT_LOGGER.get(id);
  return stub.fetch("https://audit-logger/log", {
    method: "POST",
    headers: { "Content-Type": "application/json" },
    body: JSON.stringify(entry),
  });
}
