/** Starts child processes, and ensures that they do not outlive the test. */

import { spawn } from "node:child_process";
import { once } from "node:events";

const running = new Set();
// Kill the children on exit, because an uncaught error ends a test file without running its `after` hooks.
process.on("exit", () => running.forEach((child) => child.kill("SIGKILL")));

/** Spawns a child process that is killed when this process exits. */
export function start(command, args, options) {
  const child = spawn(command, args, options);
  running.add(child);
  child.once("exit", () => running.delete(child));
  return child;
}

/** Sends a signal to a process, and waits for it to exit. */
export async function stop(child, signal = "SIGKILL") {
  const ended = child.exitCode !== null || child.signalCode !== null;
  const exit = ended ? undefined : once(child, "exit");
  child.kill(signal);
  await exit;
}
