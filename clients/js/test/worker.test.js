/** Tests Workers that run in workerd and use this package to reach a real cluster. */

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { once } from "node:events";
import { copyFile, cp, mkdtemp, readFile, rm } from "node:fs/promises";
import http from "node:http";
import { join } from "node:path";
import test from "node:test";
import { fileURLToPath } from "node:url";

import { Client } from "tallykeep-client";

import { ALLOWED, startCheckNode, startFakeNode, json, problem } from "./support/fake.js";
import { installCluster } from "./support/installed.js";
import { waitFor } from "./support/wait.js";
import { serveWorker, startWorker } from "./support/workerd.js";

const EXAMPLE = fileURLToPath(new URL("../examples/worker/", import.meta.url));
const GUIDE_WRANGLER = fileURLToPath(new URL("../../../cluster/wrangler.toml", import.meta.url));

/** Returns up to 1,000 audit entries of the given type. */
async function queryEntries(url, type) {
  return (await new Client({ url, timeoutMs: 60_000 }).query({ type, limit: 1_000 })).entries;
}

const read = (path) => readFile(new URL(path, import.meta.url), "utf8");
const cluster = await installCluster(test, 3, "--wrangler", GUIDE_WRANGLER);

test("the example Worker of workers.md keeps rate limiting and logging while the leader is killed", async (t) => {
  const page = await read("../../../docs/guide/workers.md");
  // Work inside the package's directory, so that `tallykeep-client` can be imported by name.
  const directory = await mkdtemp(fileURLToPath(new URL("./.work-", import.meta.url)));
  t.after(() => rm(directory, { recursive: true, force: true }));
  await cp(EXAMPLE, directory, { recursive: true });
  const TALLYKEEP_URL = await cluster.runFromPage(page, "tokens create");
  await copyFile(cluster.ca, join(directory, "ca.crt"));
  const [, build] = /^ *npx (esbuild .*)$/m.exec(page);
  execFileSync("npx", ["--no", ...build.split(" ")], { cwd: directory, stdio: "pipe" });
  const [, config] = /^ *TALLYKEEP_URL=\S+ npx workerd serve (\S+)$/m.exec(page);
  // `serveWorker` sends one request to see whether the Worker is ready, so the rate limiter must show a count of 1.
  const worker = await serveWorker(t, join(directory, config), { TALLYKEEP_URL });
  assert.match(await cluster.runFromPage(page, "objects limiter"), /^100\/1m +1 /m);
  const leader = await cluster.leader();
  // Each request has a different forged address header and query string. The Worker must ignore both, and count the
  // requests by their real source address.
  const get = async (number, localAddress = "127.0.0.2") => {
    const options = { localAddress, headers: { "CF-Connecting-IP": `1.2.3.${number}` } };
    const [response] = await once(http.get(`${worker.url}/api/wix/content?${number}`, options), "response");
    return new Response(response, { status: response.statusCode, headers: response.headers });
  };

  for (let call = 1; call <= 100; call++) {
    if (call === 50) {
      await cluster.signal(leader, "SIGKILL");
      t.after(() => cluster.start(leader));
    }
    const response = await get(call);
    assert.equal(response.status, 200, worker.output());
    assert.deepEqual(await response.json(), { path: "/api/wix/content" });
    assert.equal(Number(response.headers.get("x-ratelimit-remaining")), 100 - call);
  }
  const denied = await get(101);
  assert.equal(denied.status, 429);
  assert.equal(await denied.text(), "Rate limit exceeded");
  assert.equal(denied.headers.get("x-ratelimit-remaining"), "0");
  assert.ok(Number(denied.headers.get("retry-after")) <= 60);
  assert.ok(Date.parse(denied.headers.get("x-ratelimit-reset")) > Date.now());
  assert.equal((await get(1, "127.0.0.3")).status, 200);

  await waitFor("every request is in the log", async () => (await queryEntries(cluster.url, "api")).length === 103);
  assert.doesNotMatch(worker.output(), /rror/);
});

test("bindings created in a Worker's global scope can be shared by concurrent requests", async (t) => {
  const source = `
    import { checkRateLimit, durableObjects, logAudit } from "tallykeep-client";
    const live = durableObjects({ url: "${cluster.url}" });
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
  const worker = await startWorker(t, { "worker.js": source }, { ca: cluster.ca });
  const get = (path, init) => fetch(worker.url + path, init);

  // Send concurrent requests that share one client. workerd cancels a request's timers when that request ends, so the
  // client must not rely on one request's timer to send the entries of another.
  const together = await Promise.all([get("/many"), get("/alone"), get("/wait"), get("/alone"), get("/many")]);
  assert.deepEqual(
    together.map(({ status }) => status),
    [200, 200, 200, 200, 200],
    worker.output(),
  );
  assert.equal((await together[1].json()).success, true);
  await waitFor("all entries are in the log", async () => (await queryEntries(cluster.url, "worker")).length === 43);

  const csv = await get("/export");
  assert.equal(csv.headers.get("content-disposition"), 'attachment; filename="audit-log.csv"');
  assert.equal(await csv.text(), "id,timestamp,type,action,userId,ip,details,other\r\n");
  const forwarded = await get("/forward", {
    method: "POST",
    body: JSON.stringify({ identifier: "i", config: { requests: 2, windowMs: 60_000 } }),
  });
  assert.equal((await forwarded.json()).remaining, 1);

  const [checked, logged] = await (await get("/dead")).json();
  assert.deepEqual([checked.allowed, checked.counted, logged], [true, false, { success: false }]);
  assert.match(worker.output(), /"action":"dead"/);
});

test("a Worker bills usage allowed during an outage only if the check was given its execution context", async (t) => {
  const node = await startFakeNode(t, ({ url }, response) => {
    if (url.startsWith("/check/batch")) return problem(response, 503, "no_leader", { "Retry-After": "600" });
    json(response, 200, { results: [{ status: 200 }] });
  });
  const source = `
    import { Client } from "tallykeep-client";
    const client = new Client({ endpoints: ["${node.endpoint}"], fallback: "allow", timeoutMs: 60_000 });
    export default {
      async fetch(request, _, ctx) {
        await client.check({ identifier: "without", type: "t" });
        return Response.json(await client.check({ identifier: "with", type: "t", cost: 3, ctx }));
      },
    };`;
  // The readiness probe of `startWorker` already runs the handler, so the test sends no request itself.
  const worker = await startWorker(t, { "worker.js": source });
  const { body } = await waitFor("the usage report arrives", () =>
    node.requests.find(({ path }) => path.startsWith("/charge")),
  );
  assert.match(body, /^{"charges":\[{"type":"t","identifier":"with","cost":3,"time":\d+}]}$/);
  assert.match(worker.output(), /"identifier":"without"/);
});

test("a Worker releases an unacknowledged reservation after it has responded, and then bills the usage", async (t) => {
  const node = await startFakeNode(t, (_, response) => {
    if (node.requests.length === 1) return problem(response, 503, "unknown_outcome", { "Retry-After": "600" });
    json(response, 200, { results: [{ status: 200, ...ALLOWED, reservation: "lost", state: "any" }] });
  });
  const source = `
    import { Client } from "tallykeep-client";
    const client = new Client({ endpoints: ["${node.endpoint}"], fallback: "allow", timeoutMs: 60_000 });
    export default {
      async fetch(request, _, ctx) {
        const { reservation } = await client.reserve({ identifier: "a", type: "t", onExpiry: "charge", ctx });
        return new Response(await reservation.commit(7));
      },
    };`;
  await startWorker(t, { "worker.js": source });
  for (const text of ['"lost","action":"release"', '"cost":7']) {
    await waitFor(`${text} arrives`, () => node.requests.some(({ body }) => body.includes(text)));
  }
});

test("a Worker resends a failed audit entry only if logAudit was given its execution context", async (t) => {
  let hasRecovered = false;
  const node = await startFakeNode(t, (_, response, body) => {
    if (body.includes("dropped")) return;
    if (!hasRecovered) return problem(response, 503, "no_leader");
    json(response, 200, { results: [{ status: 200, id: "id" }] });
  });
  const source = `
    import { durableObjects, logAudit } from "tallykeep-client";
    const env = durableObjects({ endpoints: ["${node.endpoint}"], timeoutMs: 300 });
    export default {
      async fetch(request, _, ctx) {
        const action = new URL(request.url).pathname.slice(1);
        const logged = action && logAudit(env, { type: "t", action }, action === "resent" ? ctx : undefined);
        return Response.json(action === "dropped" ? null : await logged);
      },
    };`;
  const worker = await startWorker(t, { "worker.js": source });
  const log = async (action) => (await fetch(`${worker.url}/${action}`)).json();
  await log("dropped");
  assert.deepEqual(await log("resent"), { success: false, pending: true });
  for (const _ of [1, 2]) assert.deepEqual(await log("once"), { success: false });
  node.requests.length = 0;
  hasRecovered = true;
  await waitFor("the entry is resent", () => node.requests.some(({ body }) => body.includes("resent")));
  await log("later");
  await waitFor(
    "the others are on the console",
    () => /^{.*"dropped"/m.test(worker.output()) && /^{.*"once"/m.test(worker.output()),
  );
  assert.doesNotMatch(worker.output(), /^{.*"resent"/m);
  assert.match(worker.output(), /^tallykeep: pending entry: .*"resent"/m);
});

/** Starts a Worker. The returned function asks the Worker to run `count` concurrent checks for one user. */
function startCheckingWorker(t, options) {
  const source = `
    import { checkRateLimit, durableObjects } from "tallykeep-client";
    const env = durableObjects(${JSON.stringify(options)});
    export default {
      async fetch(request) {
        if (request.method !== "POST") return new Response("ready");
        const { user, count } = await request.json();
        const check = () => checkRateLimit(env, user, "api", { requests: 3, windowMs: 600_000 });
        return Response.json(await Promise.all(Array.from({ length: count }, check)));
      },
    };`;
  return startWorker(t, { "worker.js": source }).then(({ url }) => async (user, count = 1) => {
    return (await fetch(url, { method: "POST", body: JSON.stringify({ user, count }) })).json();
  });
}

test("a Worker batches checks within each request, but not across requests", async (t) => {
  const users = Array.from({ length: 20 }, (_, index) => `user${index}`);
  const node = await startCheckNode(t, async () => {
    await waitFor("all are in flight at once", () => node.requests.length >= users.length);
    return ALLOWED;
  });
  const check = await startCheckingWorker(t, { endpoints: [node.endpoint], timeoutMs: 60_000 });
  assert.deepEqual(
    await Promise.all(users.map((user) => check(user, 3))),
    users.map(() => [ALLOWED, ALLOWED, ALLOWED]),
  );
  const batches = node.requests.map(({ body }) => JSON.parse(body).checks.map(({ identifier }) => identifier));
  assert.deepEqual(batches.sort(), users.map((user) => [user, user, user]).sort());
});

test("all requests to a Worker share the same local counts until the outage ends", async (t) => {
  let hasRecovered = false;
  const node = await startCheckNode(t, async () => {
    // Never respond during the outage. After the outage, respond 50 ms late, to test that the Worker waits for the
    // response. workerd cancels any request that is still pending when the handler returns.
    await new Promise((resolve) => (hasRecovered ? setTimeout(resolve, 50) : undefined));
    return ALLOWED;
  });
  const check = await startCheckingWorker(t, { endpoints: [node.endpoint], timeoutMs: 1_000 });
  const results = [];
  for (let request = 0; request < 5; request++) results.push(...(await check("a", 2)));
  assert.ok(results.every(({ counted }) => counted === false));
  assert.equal(results.filter(({ allowed }) => allowed).length, 3);
  hasRecovered = true;
  await waitFor("the cluster decides again", async () =>
    (await check("a", 2)).every(({ counted }) => counted !== false),
  );
});

test("checkRateLimit and logAudit return the decisions and entry ids of native Durable Objects", async (t) => {
  const source = `
    import { checkRateLimit, logAudit } from "tallykeep-client";
    // Minimal Durable Object classes, without /log/batch or JSON error bodies.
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
        const logs = await Promise.all(["x", "y"].map((action) => logAudit(env, { type: "t", action }, ctx)));
        return Response.json({ checks, logs });
      },
    };`;
  const worker = await startWorker(t, { "worker.js": source }, { objects: true });
  const { checks, logs } = await (await fetch(worker.url)).json();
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
  assert.deepEqual(logs, [
    { success: true, id: "id of x" },
    { success: true, id: "id of y" },
  ]);
});
