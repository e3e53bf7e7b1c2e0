/** Differences between the platforms that this package runs on. */

/**
 * Whether this is Cloudflare's runtime. There one incoming request must not wait for the timers, connections or
 * promises of another one, and what a request has left running is dropped when it ends.
 */
export const IS_WORKERS = globalThis.navigator?.userAgent === "Cloudflare-Workers";

/**
 * Calls `callback` once the program has nothing else to do. Node first reads all sockets that are ready, so the
 * requests of several users come before it.
 */
export function whenIdle(callback: () => void): void {
  if (!IS_WORKERS && typeof setImmediate === "function") setImmediate(callback);
  else queueMicrotask(callback);
}

/**
 * Calls `callback` after `delayMs`. Returns a function that cancels the timer.
 *
 * After a busy time, the timer and the answers are due together, and the timer runs first. So the
 * callback waits for another turn of the event loop, which reads the answers that have arrived.
 */
export function later(callback: () => void, delayMs: number): () => void {
  let timer = setTimeout(() => {
    timer = setTimeout(callback, 0);
  }, Math.round(delayMs));
  return () => clearTimeout(timer);
}
