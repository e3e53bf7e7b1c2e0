/** The guide's own calls of `stub.fetch`, for Node.js and for Workers. */

/** "Naming Strategies" and "API Endpoints": a client without this package's helpers. */
export async function ownCheck(env, type, identifier, config) {
  try {
    const id = env.RATE_LIMITER.idFromName(`${type}:${identifier}`);
    const stub = env.RATE_LIMITER.get(id);
    const response = await stub.fetch("https://rate-limiter/check", {
      method: "POST",
      headers: { "Content-Type": "application/json" },
      body: JSON.stringify({ identifier, config }),
    });
    // Whatever the status is.
    return await response.json();
  } catch (error) {
    console.error("Rate limit check error:", error);
    // Fail open - allow request if rate limiter fails
    return { allowed: true, remaining: 0, resetTime: Date.now() + 60000 };
  }
}

export async function ownLog(env, entry) {
  const dateKey = new Date().toISOString().split("T")[0]; // YYYY-MM-DD
  const id = env.AUDIT_LOGGER.idFromName(dateKey);
  const stub = env.AUDIT_LOGGER.get(id);
  return stub.fetch("https://audit-logger/log", {
    method: "POST",
    headers: { "Content-Type": "application/json" },
    body: JSON.stringify(entry),
  });
}
