/** Polling, which the tests use instead of fixed sleeps. */

/**
 * Polls `condition` until it returns a truthy value, and returns that value. `description` appears in the timeout
 * error.
 */
export async function waitFor(description, condition, timeoutMs = 60_000) {
  const deadlineMs = Date.now() + timeoutMs;
  let last;
  for (;;) {
    try {
      const value = await condition();
      if (value) return value;
      last = undefined;
    } catch (error) {
      last = error;
    }
    if (Date.now() > deadlineMs)
      throw new Error(`timed out after ${timeoutMs} ms waiting until ${description}`, { cause: last });
    await new Promise((resolve) => setTimeout(resolve, 20));
  }
}
