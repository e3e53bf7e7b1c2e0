/** Runs a Worker in real workerd. */

import { copyFile, mkdir, mkdtemp, rm, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { fileURLToPath } from "node:url";

import { build } from "esbuild";
import workerd from "workerd";

import { reservePorts } from "./ports.js";
import { start, stop } from "./processes.js";
import { waitFor } from "./wait.js";

// workerd has no package resolution, and finds modules only by name. So bundle the package, as wrangler does.
const { outputFiles } = await build({
  entryPoints: [fileURLToPath(new URL("../../dist/index.js", import.meta.url))],
  conditions: ["workerd", "worker", "browser"],
  format: "esm",
  keepNames: true,
  bundle: true,
  write: false,
});

/**
 * Starts a Worker from `modules`, given as `{ name: source }`, and returns its URL and output. It is stopped in
 * `context.after`. The first module is the entry point, and all modules can import `tallykeep-client`.
 *
 * `objects` binds the Worker's `RateLimiter` and `AuditLogger` classes as native Durable Objects, and `onDisk` stores
 * their state in files. `ca` is the path of a certificate to trust.
 */
export async function startWorker(context, modules, { objects = false, onDisk = false, ca } = {}) {
  const directory = await mkdtemp(join(tmpdir(), "tallykeep-workerd-"));
  let worker;
  context.after(async () => {
    await worker?.end();
    await rm(directory, { recursive: true, force: true });
  });
  const all = Object.entries({ ...modules, "tallykeep-client": outputFiles[0].text });
  const embedded = await Promise.all(
    all.map(async ([name, source], index) => {
      await writeFile(join(directory, `${index}.js`), source);
      return `(name = ${JSON.stringify(name)}, esModule = embed "${index}.js")`;
    }),
  );
  const classes = [
    ["RATE_LIMITER", "RateLimiter"],
    ["AUDIT_LOGGER", "AuditLogger"],
  ];
  const bindings = classes.map(([name, type]) => `(name = "${name}", durableObjectNamespace = "${type}")`);
  // workerd evicts a Durable Object after 10 idle seconds, which erases in-memory storage. So prevent eviction unless
  // the storage is on disk.
  const lifetime = onDisk ? "enableSql = true" : "preventEviction = true";
  const namespaces = classes.map(
    ([, type]) => `(className = "${type}", uniqueKey = "wix-gamma-integration-${type}", ${lifetime})`,
  );
  const storage = onDisk ? `localDisk = "storage"` : "inMemory = void";
  if (onDisk) await mkdir(join(directory, "storage"));
  if (ca) await copyFile(ca, join(directory, "ca.crt"));
  const tls = `tlsOptions = (trustedCertificates = [${ca ? 'embed "ca.crt"' : ""}])`;
  const config = `
using Workerd = import "/workerd/workerd.capnp";
const config :Workerd.Config = (
  services = [
    (name = "main", worker = .mainWorker),
    (name = "internet", network = (allow = ["public", "private", "local"], ${tls})),
    ${onDisk ? `(name = "storage", disk = (path = ${JSON.stringify(join(directory, "storage"))}, writable = true)),` : ""}
  ],
  sockets = [(name = "http", address = "*:8080", http = (), service = "main")],
);
const mainWorker :Workerd.Worker = (
  compatibilityDate = "2026-11-01",
  modules = [${embedded.join(", ")}],
  ${objects ? `bindings = [${bindings.join(", ")}], durableObjectNamespaces = [${namespaces.join(", ")}], durableObjectStorage = (${storage}),` : ""}
);
`;
  const file = join(directory, "worker.capnp");
  await writeFile(file, config);
  worker = await serveWorker(context, file);
  return worker;
}

/**
 * Starts workerd with the configuration in `file`, and returns `{ url, output, end }`. The process is stopped in
 * `context.after`.
 */
export async function serveWorker(context, file, environment = {}) {
  const [port] = await reservePorts(1);
  const child = start(workerd.default ?? workerd, ["serve", file, "--socket-addr", `http=127.0.0.1:${port}`], {
    env: { ...process.env, ...environment },
    stdio: ["ignore", "pipe", "pipe"],
  });
  let output = "";
  child.stdout.on("data", (chunk) => (output += chunk));
  child.stderr.on("data", (chunk) => (output += chunk));
  const end = () => stop(child);
  context.after(end);
  const url = `http://127.0.0.1:${port}`;
  try {
    await waitFor("workerd listens", async () => {
      if (child.exitCode !== null) return true;
      const response = await fetch(url, { method: "OPTIONS" });
      await response.text();
      return true;
    });
    if (child.exitCode !== null) throw new Error(`workerd exited with code ${child.exitCode}`);
  } catch (error) {
    throw new Error(output, { cause: error });
  }
  return { url, output: () => output, end };
}
