/** Polls while the page is visible. */

/**
 * Calls `task(signal)` immediately, and again `intervalMs` after each call ends, while the page is visible. `task`
 * handles its own errors. Returns `stop()`, which ends the polling, and `again()`, which polls immediately. The
 * polling also ends when the optional signal `until` is aborted.
 */
export function poll(intervalMs, task, until) {
  const ended = new AbortController();
  until?.addEventListener("abort", () => ended.abort(), { signal: ended.signal });
  let timer;
  let isRunning = false;

  async function runOnce() {
    clearTimeout(timer);
    if (ended.signal.aborted || isRunning || document.hidden) return;
    isRunning = true;
    try {
      await task(ended.signal);
    } catch (error) {
      if (!ended.signal.aborted) console.error(error);
    } finally {
      isRunning = false;
    }
    if (!ended.signal.aborted) timer = setTimeout(runOnce, intervalMs);
  }

  document.addEventListener("visibilitychange", runOnce, { signal: ended.signal });
  runOnce();
  return { again: runOnce, stop: () => ended.abort() };
}
