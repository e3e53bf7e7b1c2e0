/** Polls while the page is visible. */

/**
 * Calls `look(signal)` at once, and then every `intervalMs` after it has ended, while the page is visible. `look`
 * handles its own errors. Returns `stop()`, which ends the polling, and `again()`, which polls at once.
 */
export function poll(intervalMs, look) {
  const ended = new AbortController();
  let timer;
  let isLooking = false;

  async function round() {
    clearTimeout(timer);
    if (ended.signal.aborted || isLooking || document.hidden) return;
    isLooking = true;
    try {
      await look(ended.signal);
    } catch (error) {
      if (!ended.signal.aborted) console.error(error);
    } finally {
      isLooking = false;
    }
    if (!ended.signal.aborted) timer = setTimeout(round, intervalMs);
  }

  document.addEventListener("visibilitychange", round, { signal: ended.signal });
  document.addEventListener("token", round, { signal: ended.signal });
  round();
  return {
    again: round,
    stop() {
      ended.abort();
      clearTimeout(timer);
    },
  };
}
