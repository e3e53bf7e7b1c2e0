/**
 * Freezes the client's clock, so that a busy machine causes no timeouts or hedging. Returns a function that advances
 * it.
 */
export function stopClock(context) {
  let nowMs = Math.ceil(performance.now());
  context.mock.method(performance, "now", () => nowMs);
  return (durationMs) => (nowMs += durationMs);
}
