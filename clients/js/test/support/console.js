/** Mutes `console.error`. Returns a function that lists the lines logged so far. */
export function captureErrors(context) {
  const { mock } = context.mock.method(console, "error", () => {});
  return () => mock.calls.map((call) => call.arguments.join(" "));
}
