/** Polls while the page is visible. */

/**
 * Calls `task(signal)` immediately, and again `intervalMs` after each call ends, while the page is visible. `task`
 * handles its own errors. Returns `stop()`, which ends the polling, and `again()`, which polls immediately.
 */
export function poll(intervalMs, task) {
  const ended = new AbortController();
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
  document.addEventListener("token", runOnce, { signal: ended.signal });
  runOnce();
  return {
    again: runOnce,
    stop() {
      ended.abort();
      clearTimeout(timer);
    },
  };
}
