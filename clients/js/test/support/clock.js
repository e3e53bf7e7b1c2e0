/**
 * Freezes the client's clock, so that requests do not time out or get resent on a busy machine. Returns a function that
 * advances the clock.
 */
export function stopClock(context) {
  let nowMs = Math.ceil(performance.now());
  context.mock.method(performance, "now", () => nowMs);
  return (durationMs) => (nowMs += durationMs);
}
