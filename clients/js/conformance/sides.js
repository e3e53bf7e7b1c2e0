/**
 * Starts the two implementations that are compared, called "sides". One is workerd, running the Durable Objects of
 * objects.js. The other is a three-node tallykeep cluster, accessed through tallykeep-client.
 */

import { readFile } from "node:fs/promises";

import { durableObjects } from "tallykeep-client";

import { startCluster } from "../test/support/cluster.js";
import { startWorker } from "../test/support/workerd.js";
import { Memory } from "./memory.js";
import { perform } from "./perform.js";

/**
 * Starts workerd and tallykeep, and returns a handle `{ name, memory, send(call) }` for each. Both are stopped in
 * `context.after`. If `objects` is set, workerd runs that file instead of `objects.js`.
 */
export async function startSides(context, { objects = new URL("objects.js", import.meta.url) } = {}) {
  const [cluster, original] = await Promise.all([startCluster(context, 3), startOriginal(context, objects)]);
  return { original, ours: ourSide(cluster.endpoints) };
}

async function startOriginal(context, objects) {
  const source = (name) => readFile(new URL(name, import.meta.url), "utf8");
  const modules = {
    "gateway.js": await source("gateway.js"),
    "perform.js": await source("perform.js"),
    "objects.js": await readFile(objects, "utf8"),
  };
  const worker = await startWorker(context, modules, { objects: true, onDisk: true });
  const send = async (call) => {
    const response = await fetch(worker.url, { method: "POST", body: JSON.stringify(call) });
    if (response.status !== 200) throw new Error(`workerd responded with ${response.status}: ${worker.output()}`);
    return response.json();
  };
  return { name: "original", memory: new Memory(), send };
}

function ourSide(endpoints) {
  const env = durableObjects({ endpoints });
  const send = (call) => (call.by === "path" ? byPath(endpoints[0], env, call) : perform(env, call));
  return { name: "tallykeep", memory: new Memory(), send };
}

/**
 * Sends a call with the object's name in the URL path. Uses plain `fetch`, because tallykeep-client would replace an
 * unusual name with the object's id, and the server would never see the name.
 */
async function byPath(endpoint, env, { object, method, path, headers, body }) {
  const url = `${endpoint}/do/${object.binding}/name/${encodeURIComponent(object.name)}${path}`;
  const response = await fetch(url, { method, headers, body });
  const id = env[object.binding].idFromName(object.name).toString();
  return { id, status: response.status, headers: Object.fromEntries(response.headers), body: await response.text() };
}
