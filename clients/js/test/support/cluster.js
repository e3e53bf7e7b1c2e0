/** Runs a cluster of real nodes without TLS or tokens. Each node is a process with its own data directory. */

import { execFile } from "node:child_process";
import { accessSync, constants, openSync, readFileSync } from "node:fs";
import { mkdtemp, rm, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { fileURLToPath } from "node:url";
import { promisify } from "node:util";

import { reservePorts } from "./ports.js";
import { start, stop } from "./processes.js";
import { waitFor } from "./wait.js";

const root = fileURLToPath(new URL("../../../../", import.meta.url));

/** The path of the `tallykeep` binary under test. */
export const binary = process.env.TALLYKEEP_BIN ?? join(root, "target/debug/tallykeep");

/** This setting saves disk space: by default, a node preallocates about 145 MiB of write-ahead logs at each start. */
const SMALL_LOG = "snapshot_log_bytes = 1048576\n";

/**
 * Starts `count` nodes and waits until all are ready. They are stopped in `context.after`. `settings` contains TOML
 * tables to append to each node's configuration.
 */
export async function startCluster(
  context,
  count = 1,
  { wrangler = join(root, "cluster/wrangler.toml"), settings = "" } = {},
) {
  accessSync(binary, constants.X_OK);
  const directory = await mkdtemp(join(tmpdir(), "tallykeep-js-"));
  const ports = await reservePorts(count * 2);
  const nodes = Array.from({ length: count }, (_, index) => ({
    id: index + 1,
    http: `127.0.0.1:${ports[index * 2]}`,
    peer: `127.0.0.1:${ports[index * 2 + 1]}`,
  }));
  const cluster = new Cluster(directory, nodes, { wrangler, settings });
  context.after(() => cluster.end());
  for (const { id } of nodes) {
    await cluster.configure(id);
    cluster.start(id);
  }
  await Promise.all(nodes.map(({ id }) => cluster.waitReady(id)));
  return cluster;
}

class Cluster {
  #directory;
  #nodes;
  #options;
  #processes = new Map();

  constructor(directory, nodes, options) {
    this.#directory = directory;
    this.#nodes = nodes;
    this.#options = options;
  }

  /** The URLs of all nodes, in the order of their ids. */
  get endpoints() {
    return this.#nodes.map(({ http }) => `http://${http}`);
  }

  endpoint(id) {
    return this.endpoints[id - 1];
  }

  file(id, extension) {
    return join(this.#directory, `node${id}.${extension}`);
  }

  /** Writes a node's configuration file. */
  async configure(id) {
    const { wrangler, settings } = this.#options;
    const head = `cluster = "js"\nid = ${id}\ndata = "data${id}"\nwrangler = ${JSON.stringify(wrangler)}\n`;
    const tables = this.#nodes.map(
      ({ id, http, peer }) => `[[nodes]]\nid = ${id}\nhttp = "${http}"\npeer = "${peer}"\n`,
    );
    await writeFile(this.file(id, "toml"), head + SMALL_LOG + tables.join("") + settings);
  }

  /** Adds a standby, waits until it is ready, and returns its id. */
  async addStandby() {
    const id = this.#nodes.length + 1;
    const [http, peer] = (await reservePorts(2)).map((port) => `127.0.0.1:${port}`);
    this.#nodes.push({ id, http, peer });
    await this.configure(id);
    this.start(id);
    const node = ["--id", String(id), "--http", http, "--peer", peer];
    await promisify(execFile)(binary, ["members", "add", ...node, "--standby", "--endpoint", this.endpoint(1)]);
    await this.waitReady(id);
    return id;
  }

  start(id) {
    const log = openSync(this.file(id, "log"), "a");
    const child = start(binary, ["serve", "--config", this.file(id, "toml")], { stdio: ["ignore", "ignore", log] });
    this.#processes.set(id, child);
  }

  async waitReady(id) {
    try {
      await waitFor(`node ${id} is ready`, async () => {
        const { exitCode } = this.#processes.get(id);
        if (exitCode !== null) throw new Error(`node ${id} exited with code ${exitCode}`);
        const response = await fetch(`${this.endpoint(id)}/readyz`);
        await response.text();
        return response.status === 200;
      });
    } catch (error) {
      throw new Error(readFileSync(this.file(id, "log"), "utf8").slice(-4000), { cause: error });
    }
  }

  /** Waits until a running node is the leader, and returns its id. */
  async leader() {
    return waitFor("a leader is known", async () => {
      for (const id of this.#processes.keys()) {
        const response = await fetch(`${this.endpoint(id)}/admin/cluster`).catch(() => undefined);
        const report = await response?.json();
        const leader = report?.nodes?.find((node) => node.role === "leader");
        if (leader && this.#processes.has(leader.id)) return leader.id;
      }
      return undefined;
    });
  }

  /** Sends a signal to a node. After SIGKILL or SIGTERM, waits for it to exit. */
  async signal(id, signal) {
    const child = this.#processes.get(id);
    if (signal !== "SIGKILL" && signal !== "SIGTERM") return void child.kill(signal);
    this.#processes.delete(id);
    await stop(child, signal);
  }

  async end() {
    for (const id of [...this.#processes.keys()]) await this.signal(id, "SIGKILL");
    await rm(this.#directory, { recursive: true, force: true });
  }
}
