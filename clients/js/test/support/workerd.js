/** Runs a Worker in real workerd. */

import { copyFile, mkdir, mkdtemp, readdir, readFile, rm, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { fileURLToPath } from "node:url";

import workerd from "workerd";

import { freePorts } from "./ports.js";
import { start, stop } from "./processes.js";
import { waitFor } from "./wait.js";

const dist = fileURLToPath(new URL("../../dist/", import.meta.url));

/**
 * Starts a Worker of these modules, `{ name: source }`. The first is the main one, and all can import
 * `tallykeep-client`. `objects` says whether it has the guide's two classes itself, and `onDisk` whether these keep
 * their state in files. `ca` is the path of a certificate to trust.
 * Returns its URL and output. `context.after` ends it.
 */
export async function startWorker(context, modules, { objects = false, onDisk = false, ca } = {}) {
  const folder = await mkdtemp(join(tmpdir(), "tallykeep-workerd-"));
  let worker;
  context.after(async () => {
    await worker?.end();
    await rm(folder, { recursive: true, force: true });
  });
  const all = Object.entries(modules);
  for (const file of await readdir(dist, { recursive: true })) {
    if (!file.endsWith(".js") || file === "transport/node.js") continue;
    // workerd finds `./env.js` beside the module that imports it, so `index.js` becomes `tallykeep-client`.
    const source = await readFile(join(dist, file), "utf8");
    // A bundler would look `#transport` up in package.json.
    const resolved = source.replace('"#transport"', '"./fetch.js"');
    all.push([file === "index.js" ? "tallykeep-client" : file, resolved]);
  }
  const embedded = await Promise.all(
    all.map(async ([name, source], index) => {
      await writeFile(join(folder, `${index}.js`), source);
      return `(name = ${JSON.stringify(name)}, esModule = embed "${index}.js")`;
    }),
  );
  const classes = [
    ["RATE_LIMITER", "RateLimiter"],
    ["AUDIT_LOGGER", "AuditLogger"],
  ];
  const bindings = classes.map(([name, type]) => `(name = "${name}", durableObjectNamespace = "${type}")`);
  // Without a disk, an object would lose its storage when it is evicted after 10 idle seconds.
  const lifetime = onDisk ? "enableSql = true" : "preventEviction = true";
  const namespaces = classes.map(
    ([, type]) => `(className = "${type}", uniqueKey = "wix-gamma-integration-${type}", ${lifetime})`,
  );
  const storage = onDisk ? `localDisk = "storage"` : "inMemory = void";
  if (onDisk) await mkdir(join(folder, "storage"));
  if (ca) await copyFile(ca, join(folder, "ca.crt"));
  const tls = `tlsOptions = (trustedCertificates = [${ca ? 'embed "ca.crt"' : ""}])`;
  const config = `
using Workerd = import "/workerd/workerd.capnp";
const config :Workerd.Config = (
  services = [
    (name = "main", worker = .mainWorker),
    (name = "internet", network = (allow = ["public", "private", "local"], ${tls})),
    ${onDisk ? `(name = "storage", disk = (path = ${JSON.stringify(join(folder, "storage"))}, writable = true)),` : ""}
  ],
  sockets = [(name = "http", address = "*:8080", http = (), service = "main")],
);
const mainWorker :Workerd.Worker = (
  compatibilityDate = "2026-11-01",
  modules = [${embedded.join(", ")}],
  ${objects ? `bindings = [${bindings.join(", ")}], durableObjectNamespaces = [${namespaces.join(", ")}], durableObjectStorage = (${storage}),` : ""}
);
`;
  const file = join(folder, "worker.capnp");
  await writeFile(file, config);
  worker = await serveWorker(context, file);
  return worker;
}

/** Starts workerd with this configuration, on a free port. Returns its URL and output. `context.after` ends it. */
export async function serveWorker(context, file, environment = {}) {
  const [port] = await freePorts(1);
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
      const answer = await fetch(url, { method: "OPTIONS" });
      await answer.text();
      return true;
    });
    if (child.exitCode !== null) throw new Error(`workerd ended with ${child.exitCode}`);
  } catch (error) {
    throw new Error(output, { cause: error });
  }
  return { url, output: () => output, end };
}
