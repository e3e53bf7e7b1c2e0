/** Correct and incorrect configurations in each runtime, against a cluster that is installed as moving-in.md says. */

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { once } from "node:events";
import { mkdtemp, readFile, rm, writeFile } from "node:fs/promises";
import { createServer } from "node:net";
import { join } from "node:path";
import test from "node:test";
import { fileURLToPath } from "node:url";
import { promisify } from "node:util";

import { deadEndpoint } from "./support/fake.js";
import { installCluster } from "./support/installed.js";
import { startWorker } from "./support/workerd.js";

const read = (path) => readFile(new URL(path, import.meta.url), "utf8");
const page = await read("../../../docs/guide/moving-in.md");
// Inside the package, so that `tallykeep-client` is this one.
const folder = await mkdtemp(fileURLToPath(new URL("./.work-", import.meta.url)));
test.after(() => rm(folder, { recursive: true, force: true }));
const [, name, bindings] = /<<'END'\n(.*?)\n(.*?)END/s.exec(page);
await writeFile(join(folder, "wrangler.toml"), `${name}\n[env.production]\n${bindings}`);
const init = /`tallykeep init (.*?)`/.exec(page)[1].split(" ");
const cluster = await installCluster(test, 1, ...init.map((word) => word.replace("../gate", folder)));

// Like a node that dies during the TLS handshake, or a TCP proxy without a node behind it.
const closing = createServer((socket) => socket.on("error", () => {}).once("data", () => socket.end()));
await once(closing.listen(0, "127.0.0.1").unref(), "listening");

const withoutCa = cluster.url.replace(/\?.*/, "");
const failsWith = (code) => [code, code, false, code];
const OUTAGE = ["outage", false, false, "outage"];
/** The options of each case, the outcomes of its calls, and the line that `stub.fetch` logs. */
const CASES = {
  correct: [{ scriptName: "gate-production" }, [4, 3, true, 1], /^$/],
  staging: [{ scriptName: "gate-staging" }, failsWith("script_not_allowed"), /another environment/],
  wrongToken: [{ token: "wrong" }, failsWith("unauthenticated"), /401/],
  wrongScope: [{ token: await cluster.createToken(["metrics"]) }, failsWith("scope_missing"), /403.*scope/],
  plain: [{ url: withoutCa.replace("+https", "") }, failsWith("not_tls"), /https/i],
  closing: [{ url: `tallykeep+https://127.0.0.1:${closing.address().port}`, timeoutMs: 100 }, OUTAGE, /failed/],
  dead: [{ url: (await deadEndpoint()).replace("http", "tallykeep+https") }, OUTAGE, /cannot be reached(?!.*likely)/],
};
const UNTRUSTED = { untrusted: [{ url: withoutCa }, failsWith("not_tallykeep"), /certificate/] };

/** Returns the source of an expression that runs the cases. */
function buildCall(type, cases, defaults) {
  const options = Object.entries(cases).map(([name, [own]]) => [name, { ...defaults, ...own }]);
  return `tryAll("${type}", ${JSON.stringify(Object.fromEntries(options))})`;
}

function assertResults(output, cases) {
  const results = JSON.parse(/^.*"outcomes".*$/m.exec(output)?.[0] ?? assert.fail(output));
  for (const [name, [, outcomes, line]] of Object.entries(cases)) {
    assert.deepEqual(results[name].outcomes, outcomes, `${name}: ${JSON.stringify(results[name])}`);
    assert.match(results[name].errors[0] ?? "", line);
  }
}

/** The time limit is below the calls' timeout, so a call that waits despite a refused connection fails the test. */
async function run(program, args, variables) {
  const caches = { DENO_DIR: join(folder, "deno"), DENO_NO_UPDATE_CHECK: "1", BUN_RUNTIME_TRANSPILER_CACHE_PATH: "0" };
  const env = { ...process.env, TALLYKEEP_URL: cluster.url, NO_PROXY: "*", ...caches, ...variables };
  return (await promisify(execFile)(program, args, { cwd: folder, env, timeout: 60_000 })).stdout;
}

for (const [program, ...args] of [
  ["node"],
  ["deno", "run", "--no-lock", "--allow-net", "--allow-env=TALLYKEEP_URL"],
  ["bun"],
]) {
  test(program, async () => {
    const cases = { ...CASES, ...UNTRUSTED };
    const source = `
      import { tryAll } from "../support/application.js";
      console.log(JSON.stringify(await ${buildCall(program, cases)}));`;
    await writeFile(join(folder, "main.js"), source);
    const output = await run(program, [...args, "main.js"]);
    assertResults(output, cases);
    assert.match(output, /"action":"dead"}\n$/, "an entry that waits to be resent is written at the exit");
  });
}

test("the edge runtime", async () => {
  for (const [cases, variables] of [[CASES, { NODE_EXTRA_CA_CERTS: cluster.ca }], [UNTRUSTED]]) {
    assertResults(await run("node", ["../support/edge.js", buildCall("edge", cases)], variables), cases);
  }
});

test("workerd", async (t) => {
  for (const [cases, ca] of [[CASES, cluster.ca], [UNTRUSTED]]) {
    const source = `
      import { tryAll } from "application.js";
      const run = () => ${buildCall("workerd", cases, { url: cluster.url })};
      export default { fetch: async ({ method }) => Response.json(method === "GET" && (await run())) };`;
    const modules = { "worker.js": source, "application.js": await read("support/application.js") };
    const worker = await startWorker(t, modules, { ca });
    assertResults(await (await fetch(worker.url)).text(), cases);
  }
});

test("the program of moving-in.md is counted in the cluster", async () => {
  const source = /```js\n(.*?)```/s.exec(page)[1].replace('"gate"', '"gate-production"');
  assert.match(await run("node", ["--input-type=module", "--eval", source]), /remaining: 99.*remaining: 98/s);
  assert.match(await cluster.runFromPage(page, "objects limiter"), /^100\/1m +2 /m);
});
