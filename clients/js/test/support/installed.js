/**
 * Runs a cluster with TLS and API tokens. tests/support/installed.sh installs it with `tallykeep init` and
 * `tallykeep join`, as an operator would.
 */

import { execFile } from "node:child_process";
import { randomUUID } from "node:crypto";
import { mkdtempSync, readFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { fileURLToPath } from "node:url";
import { promisify } from "node:util";

import { createFetch } from "#transport";

const FIXTURE = fileURLToPath(new URL("../../../../tests/support/installed.sh", import.meta.url));

/**
 * Installs a cluster of `count` nodes, numbered from 1. `options` are extra arguments for `tallykeep init`. The cluster
 * is removed in `context.after`.
 */
export async function installCluster(context, count = 1, ...options) {
  const cluster = new InstalledCluster();
  context.after(() => cluster.call("destroy"));
  await cluster.call("create", count, ...options);
  cluster.url = await cluster.createToken(["check", "log", "read"], "--connection-string");
  return cluster;
}

class InstalledCluster {
  #directory = mkdtempSync(join(tmpdir(), "tallykeep-js-"));
  /** The path of the CA's certificate. */
  ca = join(this.#directory, "ca.crt");
  /** A connection string whose API token has the scopes `check`, `log` and `read`. */
  url;

  /** Creates a token, and returns what `tallykeep tokens create` prints. */
  createToken(scopes, ...options) {
    return this.run("tokens", "create", randomUUID(), ...scopes.map((scope) => `--scope=${scope}`), ...options);
  }

  /** Runs the `tallykeep` command with the operator's API token, and returns the output. */
  run(...args) {
    return this.call("run", ...args);
  }

  /**
   * Finds the line that starts with `tallykeep <subcommand>` in the documentation text `page`, and runs that command.
   */
  runFromPage(page, subcommand) {
    const [, command] = new RegExp(`^ *tallykeep (${subcommand} .*)$`, "m").exec(page);
    return this.run(...command.split(" "));
  }

  /** Returns the URL of a node. */
  endpoint(id) {
    return this.#read(`${id}/endpoint`);
  }

  /** Sends a request, by default to node 1 and with the operator's API token. */
  fetch(path, init, { node = 1, token = this.#read("operator.token") } = {}) {
    const headers = { ...init.headers, authorization: `Bearer ${token}` };
    return createFetch(this.#read("ca.crt"))(this.endpoint(node) + path, { ...init, headers });
  }

  #read(file) {
    return readFileSync(join(this.#directory, file), "utf8").trim();
  }

  /** Returns the leader's id. */
  async leader() {
    return Number(await this.call("leader"));
  }

  /** Sends a signal to a node. After SIGKILL or SIGTERM, waits for it to exit. */
  signal(id, name) {
    return this.call("signal", id, name);
  }

  /** Starts stopped nodes, and waits until they are ready. */
  start(...ids) {
    return this.call("start", ...ids);
  }

  /** Runs a command of tests/support/installed.sh, and throws if it fails. */
  async call(...args) {
    return (await promisify(execFile)(FIXTURE, [this.#directory, ...args])).stdout.trim();
  }
}
