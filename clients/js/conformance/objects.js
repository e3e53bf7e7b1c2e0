/**
 * The reference rate limiter and audit logger, which run in workerd. They behave like the original classes from the
 * Durable Objects Guide, and have the same defects (see `docs/reference/compatibility.md`).
 */

const DAY_MS = 24 * 60 * 60 * 1000;
const RETENTION_MS = 30 * DAY_MS;

const jsonResponse = (body, status = 200, headers = {}) =>
  new Response(JSON.stringify(body), { status, headers: { "Content-Type": "application/json", ...headers } });
const notFound = () => new Response("Not Found", { status: 404 });

export class RateLimiter {
  constructor(state) {
    this.storage = state.storage;
  }

  async fetch(request) {
    const { pathname } = new URL(request.url);
    if (pathname !== "/check" && pathname !== "/reset") return notFound();
    // The HTTP method is ignored, so a PUT works like a POST.
    try {
      const { identifier, config } = await request.json();
      return await (pathname === "/check"
        ? this.check(`ratelimit:${identifier}`, config)
        : this.reset(`ratelimit:${identifier}`));
    } catch {
      return jsonResponse({ error: "Invalid request" }, 400);
    }
  }

  async check(key, { requests, windowMs }) {
    const now = Date.now();
    let window = await this.storage.get(key);
    if (window === undefined || now - window.windowStart >= windowMs) window = { count: 0, windowStart: now };
    const resetTime = window.windowStart + windowMs;
    const allowed = !(window.count >= requests);
    if (allowed) {
      window.count += 1;
      // The count is stored first, so the request stays counted even if `setAlarm` throws.
      await this.storage.put(key, window);
      await this.storage.setAlarm(resetTime + 10_000);
    }
    const remaining = allowed ? requests - window.count : 0;
    const headers = {
      "X-RateLimit-Remaining": String(remaining),
      "X-RateLimit-Reset": new Date(resetTime).toISOString(),
    };
    if (allowed) return jsonResponse({ allowed, remaining, resetTime }, 200, headers);
    const retryAfter = Math.ceil((resetTime - now) / 1000);
    return jsonResponse({ allowed, remaining, resetTime, retryAfter }, 429, headers);
  }

  async reset(key) {
    await this.storage.delete(key);
    return jsonResponse({ success: true });
  }

  async alarm() {
    const oldest = Date.now() - 60 * 60 * 1000;
    for (const [key, { windowStart }] of await this.storage.list({ prefix: "ratelimit:" })) {
      if (windowStart < oldest) await this.storage.delete(key);
    }
  }
}

export class AuditLogger {
  constructor(state) {
    this.storage = state.storage;
  }

  async fetch(request) {
    const { pathname, searchParams } = new URL(request.url);
    const route = `${request.method} ${pathname}`;
    if (route === "POST /log") return this.guarded("log entry", async () => this.log(await request.json()));
    if (route === "POST /query") return this.guarded("query logs", async () => this.query(await request.json()));
    if (route === "GET /export") return this.guarded("export logs", () => this.export(searchParams.get("format")));
    return notFound();
  }

  async guarded(action, run) {
    try {
      return await run();
    } catch {
      return jsonResponse({ error: `Failed to ${action}` }, 500);
    }
  }

  async log(fields) {
    // The client's fields come last, so they can overwrite the id and the timestamp.
    const entry = { id: crypto.randomUUID().replaceAll("-", ""), timestamp: Date.now(), ...fields };
    await this.storage.put(`log:${entry.timestamp}:${entry.id}`, entry);
    await this.storage.setAlarm(Date.now() + RETENTION_MS);
    return jsonResponse({ success: true, id: entry.id });
  }

  async query({ startTime, endTime, type, limit = 100 }) {
    const entries = (await this.newestFirst()).filter(
      (entry) =>
        !(startTime && entry.timestamp < startTime) &&
        !(endTime && entry.timestamp > endTime) &&
        !(type && entry.type !== type),
    );
    const page = entries.slice(0, limit);
    return jsonResponse({ entries: page, count: page.length });
  }

  async export(format) {
    const entries = await this.newestFirst();
    if (format !== "csv") return jsonResponse({ entries, count: entries.length });
    const rows = entries.map(({ id, timestamp, type, action, userId, ip, details }) => {
      const quoted = JSON.stringify(details).replaceAll('"', '""');
      return [id, new Date(timestamp).toISOString(), type, action, userId ?? "", ip ?? "", quoted].join(",");
    });
    return new Response(`id,timestamp,type,action,userId,ip,details\n${rows.join("\n")}`, {
      headers: { "Content-Type": "text/csv", "Content-Disposition": 'attachment; filename="audit-log.csv"' },
    });
  }

  async newestFirst() {
    const stored = await this.storage.list({ prefix: "log:" });
    return [...stored.values()].sort((a, b) => b.timestamp - a.timestamp);
  }

  async alarm() {
    for (const [key, { timestamp }] of await this.storage.list({ prefix: "log:" })) {
      if (timestamp < Date.now() - RETENTION_MS) await this.storage.delete(key);
    }
    await this.storage.setAlarm(Date.now() + DAY_MS);
  }
}
