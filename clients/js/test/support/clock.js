/** Stops the client's clock, so that no attempt is slow on a busy machine. Returns a function that moves it. */
export function stopClock(context) {
  let nowMs = Math.ceil(performance.now());
  context.mock.method(performance, "now", () => nowMs);
  return (durationMs) => (nowMs += durationMs);
}
