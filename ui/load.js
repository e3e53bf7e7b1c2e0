// @ts-check
/** Loads what a view shows, and loads it again when it may be out of date. */

import { fill } from "./dom.js";
import { problemBox } from "./problem.js";

const RETRY_MS = 2_000;
/** A timer with a longer delay would fire at once. */
const DELAY_MS_MAX = 2 ** 31 - 1;

/** Makes the current view load its data again. */
export function reload() {
  document.dispatchEvent(new Event("stale"));
}

/**
 * Calls `task` after `delayMs`, unless `signal` is aborted by then.
 * @param {number} delayMs
 * @param {AbortSignal} signal
 * @param {() => void} task
 */
export function schedule(delayMs, signal, task) {
  setTimeout(() => signal.aborted || task(), Math.min(delayMs, DELAY_MS_MAX));
}

/**
 * Returns true if a request that failed with `error` may succeed later, as it is.
 * @param {{ status?: number }} error
 */
export const isTemporary = ({ status = 400 }) => status === 0 || status === 429 || status >= 500;

/**
 * Calls `task` now, after each `reload`, and repeatedly during an outage. Returns a function that calls it again.
 * @param {Element} element shows the task's error, until the task replaces it
 * @param {AbortSignal} until
 * @param {(signal: AbortSignal) => Promise<unknown>} task its signal is aborted by the next call, or with `until`
 * @param {number} lagMs how long a change takes to appear in what the task reads
 */
export function startLoading(element, until, task, lagMs = 0) {
  let latest = new AbortController();
  function load() {
    latest.abort();
    latest = new AbortController();
    const signal = AbortSignal.any([latest.signal, until]);
    task(signal).catch((error) => {
      if (signal.aborted) return;
      fill(element, problemBox(error, load));
      if (isTemporary(error)) schedule(RETRY_MS, signal, load);
    });
  }
  document.addEventListener("stale", () => schedule(lagMs, until, load), { signal: until });
  load();
  return load;
}
