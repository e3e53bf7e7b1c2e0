/** Workers in real workerd that reach a real cluster through the package. */

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { once } from "node:events";
import { readFile } from "node:fs/promises";
import http from "node:http";
import { join } from "node:path";
import test from "node:test";
import { fileURLToPath } from "node:url";

import { durableObjects } from "tallykeep-client";

import { startCluster } from "./support/cluster.js";
import { ALLOWED, checkingNode } from "./support/fake.js";
import { waitFor } from "./support/wait.js";
import { serveWorker, startWorker } from "./support/workerd.js";

const EXAMPLE = fileURLToPath(new URL("../examples/worker/", import.meta.url));

/** All entries of the log. */
async function entriesOf(cluster) {
  const answer = await fetch(`${cluster.endpoints[0]}/query`, {
    method: "POST",
    body: JSON.stringify({ limit: 1000 }),
  });
  return (await answer.json()).entries;
}

test("the example Worker limits and logs, also while a node is dead", async (t) => {
  const cluster = await startCluster(t, 3);
  // The page has the Worker, and the commands to build and to start it.
  const page = await readFile(new URL("../../../docs/guide/workers.md", import.meta.url), "utf8");
  assert.ok(page.includes(await readFile(join(EXAMPLE, "src/index.ts"), "utf8")));
  assert.match(page, /^TALLYKEEP_ENDPOINTS=\S+ npx workerd serve workerd\.capnp$/m);
  const [, build] = /^npx (esbuild .*)$/m.exec(page);
  execFileSync("npx", ["--no", ...build.split(" ")], { cwd: EXAMPLE, stdio: "pipe" });
  const environment = { TALLYKEEP_ENDPOINTS: cluster.endpoints.join(",") };
  const worker = await serveWorker(t, join(EXAMPLE, "workerd.capnp"), environment);
  // Neither a forged address nor a query string makes another client.
  const get = async (number, localAddress = "127.0.0.2") => {
    const options = { localAddress, headers: { "CF-Connecting-IP": `1.2.3.${number}` } };
    const [answer] = await once(http.get(`${worker.url}/api/wix/content?${number}`, options), "response");
    return new Response(answer, { status: answer.statusCode, headers: answer.headers });
  };

  for (let call = 1; call <= 100; call++) {
    if (call === 50) await cluster.signal(await cluster.leader(), "SIGKILL");
    const answer = await get(call);
    assert.equal(answer.status, 200, worker.output());
    assert.deepEqual(await answer.json(), { path: "/api/wix/content" });
    assert.equal(Number(answer.headers.get("x-ratelimit-remaining")), 100 - call);
  }
  const denied = await get(101);
  assert.equal(denied.status, 429);
  assert.equal(await denied.text(), "Rate limit exceeded");
  assert.equal(denied.headers.get("x-ratelimit-remaining"), "0");
  assert.ok(Number(denied.headers.get("retry-after")) <= 60);
  assert.ok(Date.parse(denied.headers.get("x-ratelimit-reset")) > Date.now());
  assert.equal((await get(1, "127.0.0.3")).status, 200);

  const survivor = durableObjects({ endpoints: cluster.endpoints }).AUDIT_LOGGER.getByName(
    new Date().toISOString().slice(0, 10),
  );
  await waitFor("every request is in the log", async () => {
    const answer = await survivor.fetch("https://audit-logger/query", {
      method: "POST",
      body: JSON.stringify({ limit: 1000 }),
    });
    const { entries } = await answer.json();
    const seen = (ip, status) => entries.filter((one) => one.ip === ip && one.details.status === status).length;
    return seen("127.0.0.2", 200) >= 98 && seen("127.0.0.2", 429) >= 1 && seen("127.0.0.3", 200) >= 1;
  });
  assert.doesNotMatch(worker.output(), /rror/);
});

test("in a Worker: bindings made outside of requests, entries shared by a request, and the fallback", async (t) => {
  const cluster = await startCluster(t);
  const [endpoint] = cluster.endpoints;
  const source = `
    import { checkRateLimit, durableObjects, flushAudit, logAudit } from "tallykeep-client";
    const live = durableObjects({ endpoints: [${JSON.stringify(endpoint)}] });
    const dead = durableObjects({ endpoints: ["http://127.0.0.1:1"], timeoutMs: 200 });
    export default {
      async fetch(request, env, ctx) {
        const { pathname } = new URL(request.url);
        const entry = (action) => ({ type: "worker", action });
        if (pathname === "/many") {
          for (let i = 0; i < 20; i++) logAudit(live, entry("many" + i), ctx);
          return new Response("at once");
        }
        if (pathname === "/alone") return Response.json(await logAudit(live, entry("alone")));
        if (pathname === "/wait") {
          ctx.waitUntil(logAudit(live, entry("wait")));
          return new Response("at once");
        }
        if (pathname === "/export") return live.AUDIT_LOGGER.getByName("d").fetch("https://a/export?format=csv");
        if (pathname === "/forward") return live.RATE_LIMITER.getByName("f").fetch("https://a/check", request);
        if (pathname === "/dead") {
          const config = { requests: 1, windowMs: 1000 };
          return Response.json([await checkRateLimit(dead, "a", "wix", config), await logAudit(dead, entry("dead"))]);
        }
        return new Response(null, { status: 404 });
      },
    };`;
  const worker = await startWorker(t, { "worker.js": source });
  const get = (path, init) => fetch(worker.url + path, init);

  // Concurrent requests. None may wait for another one's timers.
  const together = await Promise.all([get("/many"), get("/alone"), get("/wait"), get("/alone"), get("/many")]);
  assert.deepEqual(
    together.map(({ status }) => status),
    [200, 200, 200, 200, 200],
    worker.output(),
  );
  assert.equal((await together[1].json()).success, true);
  await waitFor("all entries are in the log", async () => (await entriesOf(cluster)).length === 43);

  const csv = await get("/export");
  assert.equal(csv.headers.get("content-disposition"), 'attachment; filename="audit-log.csv"');
  assert.equal(await csv.text(), "id,timestamp,type,action,userId,ip,details,other\r\n");
  const forwarded = await get("/forward", {
    method: "POST",
    body: JSON.stringify({ identifier: "i", config: { requests: 2, windowMs: 60_000 } }),
  });
  assert.equal((await forwarded.json()).remaining, 1);

  const [open, fallen] = await (await get("/dead")).json();
  assert.deepEqual([open.allowed, open.counted, fallen], [true, false, { success: false }]);
  assert.match(worker.output(), /"action":"dead"/);
});

/** A Worker that makes `count` checks at once, of the identifier `who`. */
function checkingWorker(t, options) {
  const source = `
    import { checkRateLimit, durableObjects } from "tallykeep-client";
    const env = durableObjects(${JSON.stringify(options)});
    export default {
      async fetch(request) {
        if (request.method !== "POST") return new Response("ready");
        const { who, count } = await request.json();
        const check = () => checkRateLimit(env, who, "api", { requests: 3, windowMs: 600_000 });
        return Response.json(await Promise.all(Array.from({ length: count }, check)));
      },
    };`;
  return startWorker(t, { "worker.js": source }).then(({ url }) => async (who, count = 1) => {
    return (await fetch(url, { method: "POST", body: JSON.stringify({ who, count }) })).json();
  });
}

test("a Worker batches the checks of one request, and no request waits for another's", async (t) => {
  const users = Array.from({ length: 20 }, (_, index) => `user${index}`);
  const node = await checkingNode(t, async () => {
    await waitFor("all are in flight at once", () => node.requests.length >= users.length);
    return ALLOWED;
  });
  const check = await checkingWorker(t, { endpoints: [node.endpoint], timeoutMs: 60_000 });
  assert.deepEqual(
    await Promise.all(users.map((who) => check(who, 3))),
    users.map(() => [ALLOWED, ALLOWED, ALLOWED]),
  );
  const batches = node.requests.map(({ body }) => JSON.parse(body).checks.map(({ identifier }) => identifier));
  assert.deepEqual(batches.sort(), users.map((who) => [who, who, who]).sort());
});

test("a Worker's requests share the count in the process, and notice the end of an outage", async (t) => {
  let isBack = false;
  const node = await checkingNode(t, async () => {
    // Later than a request that does not wait for it ends.
    await new Promise((resolve) => (isBack ? setTimeout(resolve, 50) : undefined));
    return ALLOWED;
  });
  const check = await checkingWorker(t, { endpoints: [node.endpoint], timeoutMs: 1_000 });
  const results = [];
  for (let request = 0; request < 5; request++) results.push(...(await check("a", 2)));
  assert.ok(results.every(({ counted }) => counted === false));
  assert.equal(results.filter(({ allowed }) => allowed).length, 3);
  isBack = true;
  await waitFor("the cluster decides again", async () =>
    (await check("a", 2)).every(({ counted }) => counted !== false),
  );
});

test("the helpers work on Cloudflare's own objects too", async (t) => {
  const source = `
    import { checkRateLimit, logAudit, rateLimitBinding } from "tallykeep-client";
    // As little of the guide's classes as is asked for: no /log/batch, and bodies of errors.
    export class RateLimiter {
      count = 0;
      async fetch(request) {
        const { identifier, config } = await request.json();
        if (identifier === "broken") throw new Error("broken");
        const allowed = this.count < config.requests;
        if (allowed) this.count += 1;
        const body = { allowed, remaining: config.requests - this.count, resetTime: Date.now() + config.windowMs };
        return Response.json(allowed ? body : { ...body, retryAfter: 60 }, { status: allowed ? 200 : 429 });
      }
    }
    export class AuditLogger {
      async fetch(request) {
        if (new URL(request.url).pathname !== "/log") return new Response("Not Found", { status: 404 });
        return Response.json({ success: true, id: "id of " + (await request.json()).action });
      }
    }
    export default {
      async fetch(request, env, ctx) {
        if (request.method === "OPTIONS") return new Response("ready");
        const config = { requests: 1, windowMs: 60_000 };
        const checks = [];
        for (const identifier of ["a", "a", "b", "broken", "broken", "c"]) checks.push(await checkRateLimit(env, identifier, "wix", config));
        const limiter = rateLimitBinding(env.RATE_LIMITER, { namespaceId: "n", simple: { limit: 1, period: 60 } });
        const limits = [await limiter.limit({ key: "k" }), await limiter.limit({ key: "k" })];
        const logs = await Promise.all(["x", "y"].map((action) => logAudit(env, { type: "t", action }, ctx)));
        return Response.json({ checks, limits, logs });
      },
    };`;
  const worker = await startWorker(t, { "worker.js": source }, { objects: true });
  const { checks, limits, logs } = await (await fetch(worker.url)).json();
  assert.deepEqual(
    checks.map(({ allowed }) => allowed),
    [true, false, true, true, false, true],
  );
  assert.deepEqual(
    checks.map(({ counted }) => counted ?? true),
    [true, true, true, false, false, true],
  );
  assert.deepEqual(
    checks.slice(0, 3).map(({ retryAfter }) => retryAfter ?? null),
    [null, 60, null],
  );
  assert.deepEqual(limits, [{ success: true }, { success: false }]);
  assert.deepEqual(logs, [
    { success: true, id: "id of x" },
    { success: true, id: "id of y" },
  ]);
});
