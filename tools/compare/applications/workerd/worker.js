// A minimal Durable Object rate limiter, with the API described in docs/reference/compatibility.md.

export default {
  // Each pair of type and identifier has its own object.
  async fetch(request, env) {
    const body = await request.text();
    const { identifier, type } = JSON.parse(body);
    const id = env.RATE_LIMITER.idFromName(type ? `${type}:${identifier}` : identifier);
    const { pathname } = new URL(request.url);
    return env.RATE_LIMITER.get(id).fetch(`https://rate-limiter${pathname}`, {
      method: "POST",
      headers: { "Content-Type": "application/json" },
      body,
    });
  },
};

export class RateLimiter {
  constructor(state) {
    this.storage = state.storage;
  }

  async fetch(request) {
    const { pathname } = new URL(request.url);
    const { identifier, config } = await request.json();
    // The window's start and count are stored under one key.
    const key = `ratelimit:${identifier}`;
    if (pathname === "/check") return this.check(key, config);
    if (pathname === "/reset") {
      await this.storage.delete(key);
      return Response.json({ success: true });
    }
    return new Response("Not Found", { status: 404 });
  }

  async check(key, { requests, windowMs }) {
    const now = Date.now();
    let window = await this.storage.get(key);
    const isNew = !window || now >= window.windowStart + windowMs;
    if (isNew) window = { count: 0, windowStart: now };
    const resetTime = window.windowStart + windowMs;

    if (window.count >= requests) {
      const retryAfter = Math.max(1, Math.ceil((resetTime - now) / 1000));
      return makeResponse(429, { allowed: false, remaining: 0, resetTime, retryAfter });
    }
    window.count += 1;
    // There is no need to await the write, because the runtime holds back the response until the
    // write is on disk. Without an await, the write and the alarm below are committed together.
    this.storage.put(key, window);
    // Set the cleanup alarm once per window, so that later requests write only one key.
    if (isNew) this.storage.setAlarm(resetTime);
    return makeResponse(200, { allowed: true, remaining: requests - window.count, resetTime });
  }

  // Runs when the window ends. The object contains only one limiter, so all its data can be
  // deleted.
  async alarm() {
    await this.storage.deleteAll();
  }
}

function makeResponse(status, body) {
  return Response.json(body, {
    status,
    headers: {
      "X-RateLimit-Remaining": String(body.remaining),
      "X-RateLimit-Reset": new Date(body.resetTime).toISOString(),
    },
  });
}
