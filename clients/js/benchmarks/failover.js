/**
 * Measures how long a counter is unavailable after the process that leads it is killed: a Durable Object in workerd's
 * cluster mode, and a limiter in tallykeep. Both have three processes on this machine. Also tests how workerd's own
 * `ratelimits` binding counts. The results are in docs/guide/workers.md.
 *
 * `node benchmarks/failover.js [TRIALS]` needs a built client, a tallykeep node (`TALLYKEEP_BIN`), and `moto_server` of
 * the PyPI package `moto[server,s3]`, which stands in for the object store of workerd's cluster.
 */

import { mkdtemp, rm, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { fileURLToPath } from "node:url";

import workerd from "workerd";

import { startCluster } from "../test/support/cluster.js";
import { reservePorts } from "../test/support/ports.js";
import { start, stop } from "../test/support/processes.js";
import { waitFor } from "../test/support/wait.js";

const IDS = [1, 2, 3];
const LIMIT = { requests: 1_000_000, windowMs: 3_600_000 };
/** The interval between requests while the counter is unavailable. */
const PROBE_INTERVAL_MS = 20;

/** A cluster of three workerd instances that share an S3 bucket. */
class Workerd {
  #directory;
  #environment;
  #ports;
  #processes = new Map();

  static async start(context) {
    const cluster = new Workerd();
    cluster.#directory = await mkdtemp(join(tmpdir(), "workerd-cluster-"));
    context.after(() => rm(cluster.#directory, { recursive: true, force: true }));
    const [bucketPort, ...ports] = await reservePorts(1 + 2 * IDS.length);
    cluster.#ports = ports;
    const store = start("moto_server", ["-H", "127.0.0.1", "-p", `${bucketPort}`], { stdio: "ignore" });
    context.after(() => stop(store));
    const bucket = `http://127.0.0.1:${bucketPort}/bucket`;
    await waitFor("there is a bucket", async () => (await fetch(bucket, { method: "PUT" })).ok);
    cluster.#environment = {
      ...process.env,
      AWS_ACCESS_KEY_ID: "id",
      AWS_SECRET_ACCESS_KEY: "secret",
      AWS_ENDPOINT_URL_S3: new URL(bucket).origin,
      WORKERD_CLUSTER_BUCKET: "s3://bucket/failover",
      WORKERD_CLUSTER_KEY: "a key of at least 32 bytes for a test",
    };
    context.after(() => Promise.all([...cluster.#processes.values()].map((child) => stop(child))));
    for (const id of IDS) await cluster.run(id);
    return cluster;
  }

  async run(id) {
    const file = join(this.#directory, `${id}.env`);
    await writeFile(file, `INSTANCE=${id}\n`);
    const peer = `127.0.0.1:${this.#ports[2 * id - 1]}`;
    const options = [
      "--experimental",
      "--env-file",
      file,
      "--data-dir",
      join(this.#directory, `${id}`),
      "--cluster-addr",
      peer,
      "--socket-addr",
      `http=127.0.0.1:${this.#ports[2 * id - 2]}`,
    ];
    const config = fileURLToPath(new URL("wrangler.json", import.meta.url));
    const stdio = ["ignore", "ignore", "ignore"];
    this.#processes.set(
      id,
      start(workerd.default ?? workerd, ["serve", ...options, config], { env: this.#environment, stdio }),
    );
    await waitFor(`instance ${id} is ready`, async () => (await fetch(`http://${peer}/ready`)).ok);
  }

  kill(id) {
    return stop(this.#processes.get(id));
  }

  async get(id, path = "/") {
    const response = await fetch(`http://127.0.0.1:${this.#ports[2 * id - 2]}${path}`);
    if (!response.ok) throw new Error(`${response.status}`);
    return response.json();
  }

  async count(id) {
    return (await this.get(id)).count;
  }

  async leader() {
    return (await this.get(1)).instance;
  }
}

/** Three tallykeep nodes, with the same interface as `Workerd`. */
class Tallykeep {
  #cluster;

  static async start(context) {
    const system = new Tallykeep();
    system.#cluster = await startCluster(context, IDS.length);
    return system;
  }

  async run(id) {
    this.#cluster.start(id);
    await this.#cluster.waitReady(id);
  }

  kill(id) {
    return this.#cluster.signal(id, "SIGKILL");
  }

  async count(id) {
    const body = JSON.stringify({ identifier: "a", config: LIMIT });
    const response = await fetch(`${this.#cluster.endpoint(id)}/check`, { method: "POST", body });
    if (!response.ok) throw new Error(`${response.status}`);
    return LIMIT.requests - (await response.json()).remaining;
  }

  leader() {
    return this.#cluster.leader();
  }
}

/** Kills the leader. Returns the seconds until a surviving process responds to a new request. */
async function measureDowntimeS(cluster) {
  const leader = await cluster.leader();
  const survivors = IDS.filter((id) => id !== leader);
  const before = await cluster.count(survivors[0]);
  const killedMs = performance.now();
  const killed = cluster.kill(leader);
  const count = await new Promise((resolve) => {
    let sent = 0;
    // Requests do not wait for each other, so that one that hangs cannot delay the result.
    const timer = setInterval(() => {
      const id = survivors[sent++ % survivors.length];
      cluster.count(id).then(
        (count) => resolve(count, clearInterval(timer)),
        () => {},
      );
    }, PROBE_INTERVAL_MS);
  });
  const durationS = (performance.now() - killedMs) / 1000;
  if (count <= before) throw new Error(`the count went from ${before} to ${count}`);
  await killed;
  await cluster.run(leader);
  return durationS;
}

async function countAllowedByNativeLimiter(cluster, id) {
  let allowed = 0;
  for (let call = 0; call < 10; call++) allowed += Number((await cluster.get(id, "/ratelimits")).success);
  return allowed;
}

const trials = Number(process.argv[2] ?? 10);
for (const [name, System] of Object.entries({ tallykeep: Tallykeep, workerd: Workerd })) {
  const cleanups = [];
  try {
    const cluster = await System.start({ after: (cleanup) => cleanups.unshift(cleanup) });
    const durationsS = [];
    for (let trial = 0; trial < trials; trial++) durationsS.push(await measureDowntimeS(cluster));
    durationsS.sort((a, b) => a - b);
    const [min, median, max] = [durationsS[0], durationsS[Math.floor(trials / 2)], durationsS.at(-1)];
    console.log(
      `${name}: unavailable for ${[min, median, max].map((s) => s.toFixed(2)).join(" / ")} s (minimum, median, maximum of ${trials})`,
    );
    if (System === Workerd) {
      const allowed = [await countAllowedByNativeLimiter(cluster, 1), await countAllowedByNativeLimiter(cluster, 2)];
      await cluster.kill(1);
      await cluster.run(1);
      allowed.push(await countAllowedByNativeLimiter(cluster, 1));
      console.log(
        `workerd's ratelimits, 5 a minute: allowed ${allowed.join(", ")} of 10 (instance 1, instance 2, instance 1 restarted)`,
      );
    }
  } finally {
    for (const cleanup of cleanups) await cleanup();
  }
}
