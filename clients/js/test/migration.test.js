/**
 * Migrates a Worker from Durable Objects to tallykeep, using the code and commands of docs/guide/workers.md. An
 * access log is replayed against the Worker throughout the migration.
 *
 * Set `ACCESS_LOG` to the path of an access log for a longer test. It replays that whole file against a cluster of
 * three machines, and finally replaces each machine.
 */

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { once } from "node:events";
import { copyFile, mkdir, mkdtemp, readFile, rm, writeFile } from "node:fs/promises";
import http from "node:http";
import { dirname, join } from "node:path";
import test from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { fileURLToPath } from "node:url";
import { promisify } from "node:util";

import { installCluster } from "./support/installed.js";
import { waitFor } from "./support/wait.js";
import { serveWorker, startWorker } from "./support/workerd.js";

const { ACCESS_LOG } = process.env;
/** The request limit in support/gate.js, and in the `ratelimit` binding that workers.md configures. */
const LIMIT = 10;
const PROCESSES = 2;
const FLOODER = "127.2.0.1";
const DAY_MS = 86_400_000;

const resolve = (path) => fileURLToPath(new URL(path, import.meta.url));
const read = (path) => readFile(resolve(path), "utf8");
const dayOf = (timeMs) => new Date(timeMs).toISOString().slice(0, 10);
const page = await read("../../../docs/guide/workers.md");

/** Returns the only code block of workers.md that contains `text`. */
function findBlock(text) {
  const blocks = [...page.matchAll(/^( *)```\w+\n(.*?)^\1```$/gms)].filter((match) => match[2].includes(text));
  assert.equal(blocks.length, 1, text);
  const [, indent, code] = blocks[0];
  return code.replace(new RegExp(`^${indent}`, "gm"), "");
}

/** Applies a diff from workers.md to `source`. The diff abbreviates the body of each removed function as `{…}`. */
function applyDiff(source, diff) {
  for (const hunk of diff.trim().split("\n\n")) {
    const lines = (sign) => hunk.split("\n").flatMap((line) => (line.startsWith(sign) ? line.slice(1) : []));
    const escaped = lines("-").map((line) => line.replace(/[.(){}]/g, "\\$&"));
    const removed = new RegExp(escaped.join("\\s*").replaceAll("{…", "{.*?\\n"), "s");
    assert.match(source, removed);
    source = source.replace(removed, lines("+").join("\n"));
  }
  return source;
}

/**
 * Returns the requests of the access log. Each client address is replaced with a distinct loopback address, so that the
 * test can send that client's requests from a real source address.
 */
async function readVisits() {
  const lines = (await readFile(ACCESS_LOG ?? resolve("../../../examples/access.log"), "utf8")).trimEnd().split("\n");
  const addresses = new Map();
  return lines.slice(0, ACCESS_LOG ? undefined : 150).map((line) => {
    const { 0: client, 6: path } = line.split(" ");
    const { size } = addresses;
    if (!addresses.has(client)) addresses.set(client, `127.1.${Math.floor(size / 250)}.${(size % 250) + 1}`);
    return { ip: addresses.get(client), path };
  });
}

/**
 * Starts the old Worker, which uses native Durable Objects. The test needs an audit log from yesterday to import, so
 * the Worker's clock runs a day behind until the test requests `/midnight`.
 */
async function startOldWorker(t, source) {
  const main = `
    import app from "./app.js";
    export { AuditLogger, RateLimiter } from "./app.js";
    let lagMs = ${DAY_MS};
    globalThis.Date = class extends Date {
      constructor(timeMs = new.target.now()) { super(timeMs); }
      static now() { return super.now() - lagMs; }
    };
    export default {
      fetch(request, env, ctx) {
        if (!request.url.endsWith("/midnight")) return app.fetch(request, env, ctx);
        lagMs = 0;
        return new Response();
      },
    };`;
  const modules = {
    "gate/main.js": main,
    "gate/app.js": source.replace("// The export route goes here.", () => findBlock("idFromName(day)")),
    "gate/guide.js": await read("support/guide.js"),
    "gate/objects.js": await read("../conformance/objects.js"),
  };
  return startWorker(t, modules, { objects: true });
}

/** Writes and builds the new Worker in `directory`, following workers.md. */
async function buildNewWorker(directory, source, ca) {
  const app = applyDiff(source.replace(/^export { AuditLogger.*$/m, ""), findBlock("-async function"));
  await mkdir(join(directory, "src"));
  await writeFile(join(directory, "src/app.js"), app);
  await writeFile(join(directory, "src/index.ts"), findBlock("rateLimitBinding("));
  await copyFile(resolve("support/guide.js"), join(directory, "src/guide.js"));
  await copyFile(resolve("../examples/worker/workerd.capnp"), join(directory, "workerd.capnp"));
  await copyFile(ca, join(directory, "ca.crt"));
  const [, build] = /^npx (esbuild .*)$/m.exec(page);
  await promisify(execFile)("npx", ["--no", ...build.split(" ")], { cwd: directory });
}

/** Counts the allowed requests for each IP address. */
function countAllowed(requests) {
  const counts = new Map();
  for (const { ip, status } of requests) counts.set(ip, (counts.get(ip) ?? 0) + (status === 200 ? 1 : 0));
  return counts;
}

test("migrating a Worker under load by following workers.md enforces its limits and loses no audit entry", async (t) => {
  // Work inside the package's directory, so that `tallykeep-client` can be imported by name.
  const home = await mkdtemp(resolve("./.work-"));
  t.after(() => rm(home, { recursive: true, force: true }));
  const repository = join(home, "tallykeep");
  await mkdir(repository);
  const variables = { FIXTURE: resolve("../../../tests/support/installed.sh") };
  /**
   * Finds the code block that contains `text` in workers.md, and runs the block in bash. Adds `--all --json` to each
   * `tallykeep query` command, so that the test can parse the complete result.
   */
  const runBlock = async (text, own) => {
    const program = `tallykeep() { [ "$1" != query ] || set -- "$@" --all --json; "$FIXTURE" "$CLUSTER" run "$@"; }`;
    const env = { ...process.env, no_proxy: "*", ...variables, ...own };
    const options = { cwd: repository, env, maxBuffer: Infinity };
    return (await promisify(execFile)("bash", ["-ec", `${program}\n${findBlock(text)}`], options)).stdout;
  };

  const visits = await readVisits();
  const served = [];
  /**
   * Sends a request from `ip`. The old Worker gets the true address in `CF-Connecting-IP`, as it would on Cloudflare.
   * The new Worker gets a forged address in that header, to test that it ignores the header.
   */
  const send = async (worker, { ip, path }, number = 0) => {
    const claimed = worker === old ? ip : `10.0.${number >> 8}.${number % 256}`;
    const options = {
      localAddress: ip,
      agent: false,
      headers: { "CF-Connecting-IP": claimed, "Request-Number": number },
    };
    const [response] = await once(http.get(worker.url + path, options), "response");
    const body = (await response.toArray()).join("");
    assert.ok([200, 429].includes(response.statusCode), `${response.statusCode}: ${worker.output()}`);
    return { status: response.statusCode, reset: response.headers["x-ratelimit-reset"], body };
  };
  const visit = async (worker, request) => {
    const record = { ip: request.ip, isOld: worker === old };
    return Object.assign(record, await send(worker, request, served.push(record) - 1));
  };
  let next = 0;
  /**
   * Replays the next `count` lines of the access log, alternating between `workers`. The replay runs slowly while the
   * optional promise `meanwhile` is pending.
   */
  const serve = async (workers, count, meanwhile) => {
    const [first, end] = [served.length, Math.min(next + count, visits.length)];
    const call = async () => {
      while (next < end) {
        await visit(workers[next % workers.length], visits[next++]);
        if (meanwhile) await Promise.race([meanwhile, sleep(20_000 / count)]);
      }
    };
    await Promise.all([meanwhile, ...Array.from({ length: 4 }, call)]);
    return served.slice(first);
  };
  const share = (fraction) => Math.ceil(visits.length * fraction);
  const flood = async (workers) => {
    const requests = workers.flatMap((worker) => Array(2 * LIMIT).fill(worker));
    return Promise.all(requests.map((worker) => visit(worker, { ip: FLOODER, path: "/" })));
  };
  const countSearches = async (workers) => {
    const requests = workers.flatMap((worker) => Array(2 * LIMIT).fill(worker));
    const search = (worker, number) => send(worker, { ip: FLOODER, path: "/api/search" }, number);
    return (await Promise.all(requests.map(search))).filter(({ body }) => JSON.parse(body).success).length;
  };

  const startMs = Date.now();
  const [yesterday, today] = [dayOf(startMs - DAY_MS), dayOf(startMs)];
  const source = await read("support/gate.js");
  const old = await startOldWorker(t, source);
  variables.OLD_WORKER = old.url;
  /** Waits until the old Worker has logged all its requests. Returns the dates of its daily audit logs. */
  const waitUntilIdle = () =>
    waitFor("the old Worker has logged its requests", async () => {
      const days = [...new Set([yesterday, today, dayOf(Date.now())])];
      let count = 0;
      for (const day of days) count += (await (await fetch(`${old.url}/old-log/${day}`)).json()).count;
      return count === served.filter(({ isOld }) => isOld).length && days;
    });

  // Install the cluster and build the new Worker.
  await runBlock("mkdir ../gate");
  const machines = ACCESS_LOG ? [1, 2, 3] : [1];
  const init = /`tallykeep init (.*?)`/.exec(page)[1].split(" ");
  const installing = installCluster(t, machines.length, ...init.map((word) => word.replace(/^\.\./, home)));
  await serve([old], share(0.2), installing);
  const cluster = await installing;
  variables.CLUSTER = dirname(cluster.ca);
  await buildNewWorker(join(home, "gate"), source, cluster.ca);
  await waitUntilIdle();
  await fetch(`${old.url}/midnight`);

  // Step 4: import yesterday's audit log.
  const importYesterday = async () => {
    await runBlock("curl", { day: yesterday });
  };
  await serve([old], share(0.15), importYesterday());

  // Switch the traffic. For a while, both the old and the new Worker serve requests.
  const TALLYKEEP_URL = await cluster.runFromPage(page, "tokens create");
  const start = () => serveWorker(t, join(home, "gate/workerd.capnp"), { TALLYKEEP_URL });
  const moved = [];
  while (moved.length < PROCESSES) moved.push(await start());
  const { reset } = await visit(moved[0], { ip: FLOODER, path: "/" });
  assert.match(await runBlock("objects list"), new RegExp(`wix:${FLOODER}`));
  await serve([old, ...moved], share(0.2));
  const remainingDays = (await waitUntilIdle()).slice(1);
  const importRemainingDays = async () => {
    for (const day of remainingDays) await runBlock("curl", { day });
  };
  await serve(moved, share(0.15), importRemainingDays());
  await old.end();

  // The two Worker processes share one limit for the address FLOODER. One request from that address was counted above,
  // so LIMIT - 1 remain.
  assert.equal(countAllowed(await flood(moved)).get(FLOODER), LIMIT - 1);
  assert.equal(await countSearches(moved), LIMIT);
  for (const worker of moved) assert.doesNotMatch(worker.output(), /tallykeep:/);

  // Keep the outage short, because a Worker stops resending its audit entries after 25 s.
  await Promise.all(machines.map((id) => cluster.signal(id, "SIGKILL")));
  const outage = [...(await serve(moved, Math.min(share(0.15), 100))), ...(await flood(moved))];
  assert.equal(await countSearches(moved), PROCESSES * LIMIT);
  await cluster.start(...machines);
  for (const worker of moved) {
    // Wait until the Worker uses the cluster again. Only the cluster returns the same reset time as before the outage.
    await waitFor("the cluster decides", async () => (await visit(worker, { ip: FLOODER, path: "/" })).reset === reset);
  }
  const allowedInOutage = countAllowed(outage);
  assert.equal(allowedInOutage.get(FLOODER), PROCESSES * LIMIT);
  for (const [ip, count] of allowedInOutage) assert.ok(count > 0 && count <= PROCESSES * LIMIT, `${ip}: ${count}`);

  if (ACCESS_LOG) for (const id of machines) await serve(moved, share(0.08), cluster.call("replace", id));
  await serve(moved, visits.length);

  // Outside the outage, the new Worker has enforced every limit exactly.
  const counted = served.filter((request) => !request.isOld && !outage.includes(request));
  for (const [ip, count] of countAllowed(counted)) {
    assert.equal(count, Math.min(LIMIT, counted.filter((request) => request.ip === ip).length), ip);
  }

  const entries = await waitFor("every request is in the log", async () => {
    const all = (await runBlock("tallykeep query")).trimEnd().split("\n");
    return all.length >= served.length && all.map((line) => JSON.parse(line));
  });
  assert.deepEqual(
    entries.map(({ ip, details }) => [details.number, ip, details.status]).sort(([a], [b]) => a - b),
    served.map(({ ip, status }, number) => [number, ip, status]),
  );

  const lateCount = served.filter(({ isOld }) => isOld).length - share(0.2);
  const deniedCount = served.filter(({ status }) => status === 429).length;
  t.diagnostic(`${visits.length} lines, ${served.length} requests with the floods, ${deniedCount} denied`);
  t.diagnostic(`${entries.length} entries: ${share(0.2)} imported before the switch, ${lateCount} afterwards`);
  t.diagnostic(
    `outage: ${outage.length} requests, at most ${Math.max(...allowedInOutage.values())} allowed per address`,
  );
});
