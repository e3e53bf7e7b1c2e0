/**
 * Tests the client inside an HTTP request handler of each JavaScript runtime. The tests run the call sequences of
 * tests/data/scenarios.json, and check the errors that a misconfigured client reports.
 */

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { once } from "node:events";
import { mkdtemp, readFile, rm } from "node:fs/promises";
import { createServer } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import test from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { fileURLToPath } from "node:url";
import { promisify } from "node:util";

import { Client } from "tallykeep-client";

import { deadEndpoint, startFakeNode } from "./support/fake.js";
import { installCluster } from "./support/installed.js";
import { start, stop } from "./support/processes.js";
import { waitFor } from "./support/wait.js";
import { startWorker } from "./support/workerd.js";

const resolve = (path) => fileURLToPath(new URL(path, import.meta.url));
const read = (path) => readFile(resolve(path), "utf8");
const { setup, scenarios } = JSON.parse(await read("../../../tests/data/scenarios.json"));

const cluster = await installCluster(test, 3, "--wrangler", resolve("../../../cluster/wrangler.toml"));
for (const command of setup) await cluster.run(...command);
const url = await cluster.createToken(["check", "log", "read", "billing"], "--connection-string");

const directory = await mkdtemp(join(tmpdir(), "tallykeep-runtimes-"));
test.after(() => rm(directory, { recursive: true, force: true }));
const caches = { DENO_DIR: directory, DENO_NO_UPDATE_CHECK: "1", BUN_RUNTIME_TRANSPILER_CACHE_PATH: "0" };
const env = { ...process.env, TALLYKEEP_URL: cluster.url, NO_PROXY: "*", ...caches };
/**
 * How long a test waits for the application. This is shorter than the client's 120 s timeout, so the test fails if the
 * client keeps retrying a refused connection.
 */
const TIME_LIMIT_MS = 60_000;

// Simulates a node that crashes during the TLS handshake, or a TCP proxy without a node behind it.
const closing = createServer((socket) => socket.on("error", () => {}).once("data", () => socket.end()));
await once(closing.listen(0, "127.0.0.1").unref(), "listening");

const withoutCa = cluster.url.replace(/\?.*/, "");
const failsWith = (code) => [code, code, false, code];
const OUTAGE = ["outage", false, false, "outage"];
/**
 * The client configurations to test. Each is an array of:
 * - the client's options,
 * - the expected results of the four calls in `tryAll`,
 * - a pattern for the error message that `stub.fetch` should log.
 */
const CASES = {
  correct: [{ scriptName: "wix-gamma-integration" }, [4, 3, true, 1], /^$/],
  staging: [{ scriptName: "gate-staging" }, failsWith("script_not_allowed"), /another environment/],
  wrongToken: [{ token: "wrong" }, failsWith("unauthenticated"), /401/],
  wrongScope: [{ token: await cluster.createToken(["metrics"]) }, failsWith("scope_missing"), /403.*scope/],
  plain: [{ url: withoutCa.replace("+https", "") }, failsWith("not_tls"), /https/i],
  closing: [{ url: `tallykeep+https://127.0.0.1:${closing.address().port}`, timeoutMs: 100 }, OUTAGE, /failed/],
  dead: [{ url: (await deadEndpoint()).replace("http", "tallykeep+https") }, OUTAGE, /cannot be reached(?!.*likely)/],
};
const UNTRUSTED = { untrusted: [{ url: withoutCa }, failsWith("not_tallykeep"), /certificate/] };

/** Maps the name of each test case to its client options, merged with `defaults`. */
function listOptions(cases, defaults) {
  return Object.fromEntries(Object.entries(cases).map(([name, [own]]) => [name, { ...defaults, ...own }]));
}

function assertResults(results, cases) {
  for (const [name, [, outcomes, line]] of Object.entries(cases)) {
    assert.deepEqual(results[name].outcomes, outcomes, `${name}: ${JSON.stringify(results[name])}`);
    assert.match(results[name].errors[0] ?? "", line);
  }
}

/** Sends a request to an application, and returns its result. */
async function call(routeUrl, body, limitMs = TIME_LIMIT_MS) {
  const init = body && { method: "POST", body: JSON.stringify(body) };
  const response = await fetch(routeUrl, { ...init, signal: AbortSignal.timeout(limitMs) });
  const result = await response.json();
  assert.equal(response.status, 200, result);
  return result;
}

/** Runs each scenario in a separate request, and then restarts the leader if a scenario has killed it. */
async function runScenarios(t, serverUrl) {
  // Look up the leader in advance, so that it can be killed quickly, while calls are still in flight.
  const leader = await cluster.leader();
  const killer = await startFakeNode(t, async (_, response) => {
    await cluster.signal(leader, "SIGKILL");
    response.end();
  });
  await call(`${serverUrl}/prepare`, { url, scenarios, killUrl: killer.endpoint });
  try {
    for (const [index, name] of Object.keys(scenarios).entries()) {
      // An idle Deno server can delay the client's callbacks by about 30 s (denoland/deno#34369). To detect that bug,
      // let the server become idle before one scenario, and give that scenario only 15 s.
      const isIdle = index === 1;
      if (isIdle) await sleep(500);
      await call(`${serverUrl}/scenario?${new URLSearchParams({ name })}`, undefined, isIdle ? 15_000 : TIME_LIMIT_MS);
    }
  } finally {
    if (killer.requests.length > 0) await cluster.start(leader);
  }
  assert.equal(killer.requests.length, 1);
}

for (const [program, ...args] of [
  ["node"],
  ["deno", "run", "--no-lock", "--allow-net", "--allow-env=TALLYKEEP_URL"],
  ["bun"],
]) {
  test(`in ${program}, rate limit, billing and audit calls return the results listed in scenarios.json`, async (t) => {
    const child = start(program, [...args, resolve("support/server.js")], { env, stdio: ["pipe", "pipe", "inherit"] });
    t.after(() => stop(child));
    let output = "";
    child.stdout.on("data", (chunk) => (output += chunk));
    const serverUrl = `http://127.0.0.1:${await waitFor("the server listens", () => /^(\d+)\n/.exec(output)?.[1])}`;

    await runScenarios(t, serverUrl);
    const cases = { ...CASES, ...UNTRUSTED };
    assertResults(await call(`${serverUrl}/cases`, { type: program, cases: listOptions(cases) }), cases);

    child.stdin.end();
    await once(child, "close", { signal: AbortSignal.timeout(TIME_LIMIT_MS) });
    assert.match(output, /"action":"dead"}\n$/, "an entry that waits to be resent is written at the exit");
  });
}

test("in workerd, rate limit, billing and audit calls return the results listed in scenarios.json", async (t) => {
  const modules = {
    "worker.js": `
      import { handle } from "application.js";
      export default { fetch: (request, _, ctx) => handle(request, ctx) };`,
    "application.js": await read("support/application.js"),
    "scenarios.js": await read("support/scenarios.js"),
  };
  for (const [cases, ca] of [[CASES, cluster.ca], [UNTRUSTED]]) {
    const worker = await startWorker(t, modules, { ca });
    if (ca !== undefined) await runScenarios(t, worker.url);
    const results = await call(`${worker.url}/cases`, { type: "workerd", cases: listOptions(cases, { url }) });
    assertResults(results, cases);
  }
});

test("in workerd, ctx.waitUntil lets a reservation commit finish after the response is sent", async (t) => {
  const source = `
    import { Client } from "tallykeep-client";
    // Delay the commit until after the response, when workerd cancels all work not passed to ctx.waitUntil.
    async function fetchLate(input, init) {
      if (String(input).includes("/settle/")) await scheduler.wait(100);
      return fetch(input, init);
    }
    const client = new Client({ url: "${url}", timeoutMs: 60_000, fetch: fetchLate });
    export default {
      async fetch(request, _, ctx) {
        if (request.method !== "POST") return new Response();
        const { reservation } = await client.reserve({ identifier: "late", type: "model", cost: { tokens: 20 }, ctx });
        reservation.commit({ tokens: 7 });
        return Response.json("served");
      },
    };`;
  const worker = await startWorker(t, { "worker.js": source }, { ca: cluster.ca });
  await call(worker.url, {});
  const client = new Client({ url });
  const queryTotal = async () => (await client.queryUsage({ identifier: "late", type: "model" })).periods[0]?.total;
  assert.equal(await waitFor("the commit is billed", queryTotal), 7);
});

test("in the Next.js edge runtime, calls succeed with valid settings, and fail with a wrong token or CA", async () => {
  for (const [cases, variables] of [[CASES, { NODE_EXTRA_CA_CERTS: cluster.ca }], [UNTRUSTED]]) {
    const args = [resolve("support/edge.js"), `tryAll("edge", ${JSON.stringify(listOptions(cases))})`];
    const options = { env: { ...env, ...variables }, timeout: TIME_LIMIT_MS };
    const { stdout } = await promisify(execFile)("node", args, options);
    assertResults(JSON.parse(/^.*"outcomes".*$/m.exec(stdout)?.[0] ?? assert.fail(stdout)), cases);
  }
});
