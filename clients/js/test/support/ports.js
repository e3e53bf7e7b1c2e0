/**
 * Ports that stay free while no server listens on them.
 *
 * If the system picked the port, it could assign it to an outgoing connection while a node is stopped. So the ports come
 * from below the ephemeral range, as in tests/cluster/support/ports.rs. Node.js has no file locks, so the lock for a TCP
 * port is the UDP port with the same number, which the system also releases after a crash.
 */

import { randomInt } from "node:crypto";
import { createSocket } from "node:dgram";
import { once } from "node:events";
import { createServer } from "node:net";

const HOST = "127.0.0.1";
/** The range starts here because browsers and `fetch` block port 10080 and several lower ports. */
const RANGE_START = 10_100;
/** The range ends here because the Rust tests use the higher ports, with locks that this module cannot observe. */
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
