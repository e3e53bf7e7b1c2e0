/**
 * Reserves TCP ports, so that a stopped node can restart on the same port.
 *
 * While a node is stopped, the operating system could give an ephemeral port to an outgoing connection. So this module
 * picks ports below the ephemeral range.
 *
 * Test processes must also avoid each other's ports, but Node.js has no file locks. Instead, a process locks a TCP port
 * by binding the UDP port with the same number. The operating system releases that lock even after a crash.
 */

import { randomInt } from "node:crypto";
import { createSocket } from "node:dgram";
import { once } from "node:events";
import { createServer } from "node:net";

const HOST = "127.0.0.1";
/** The range starts here because browsers and `fetch` block port 10080 and several lower ports. */
const RANGE_START = 10_100;
/** The range ends here because the Rust tests use the higher ports. */
const RANGE_END = 12_000;
const ATTEMPTS_MAX = 10_000;

/** Reserves `count` TCP ports of 127.0.0.1 until this process exits. */
export async function reservePorts(count) {
  const ports = [];
  for (let attempt = 0; ports.length < count; attempt++) {
    if (attempt === ATTEMPTS_MAX) throw new Error(`no free port between ${RANGE_START} and ${RANGE_END}`);
    const port = randomInt(RANGE_START, RANGE_END);
    if (await tryReserve(port)) ports.push(port);
  }
  return ports;
}

/** Locks `port`. Returns false if it is already locked, or if a process listens on it. */
async function tryReserve(port) {
  const lock = createSocket("udp4");
  const probe = createServer((socket) => socket.destroy());
  try {
    await new Promise((resolve, reject) => lock.once("error", reject).bind(port, HOST, resolve));
    await once(probe.listen(port, HOST), "listening");
  } catch (error) {
    lock.close();
    if (error.code === "EADDRINUSE") return false;
    throw error;
  }
  await once(probe.close(), "close");
  lock.unref();
  return true;
}
