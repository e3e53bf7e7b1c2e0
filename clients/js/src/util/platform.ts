/** Differences between the platforms that this package runs on. */

/**
 * Whether this is Cloudflare's runtime. There, one incoming request must not wait for the timers, connections or
 * promises of another request, and a request's unfinished work is dropped when it ends.
 */
export const IS_WORKERS = globalThis.navigator?.userAgent === "Cloudflare-Workers";

/**
 * Whether the APIs of Node.js work. The edge runtime of Next.js defines some of them as functions that throw, and
 * `next build` warns about their names unless they are read from `globalThis`.
 */
export const HAS_NODE_APIS =
  !IS_WORKERS && !("EdgeRuntime" in globalThis) && typeof globalThis.setImmediate === "function";

/** Calls `hook` when the process exits, where the platform allows it. Passing the same hook again changes nothing. */
export function runAtExit(hook: () => void): void {
  if (HAS_NODE_APIS) globalThis.process?.off?.("exit", hook)?.on("exit", hook);
}

/** Inside `Deno.serve`, Deno 2.8.0 does not wake up for the callbacks of `setImmediate` (denoland/deno#34369). */
const HAS_IMMEDIATE = HAS_NODE_APIS && !("Deno" in globalThis);

/**
 * Calls `callback` after the work that is currently ready. Node.js first reads all readable sockets, so concurrent
 * incoming requests are handled before the callback.
 */
export function whenIdle(callback: () => void): void {
  if (HAS_IMMEDIATE) globalThis.setImmediate(callback);
  else queueMicrotask(callback);
}

/**
 * Calls `callback` after `delayMs`. Returns a function that cancels the timer.
 *
 * After the event loop was blocked, the timer would fire before responses that have already arrived are read. So the
 * callback waits for one more turn of the event loop.
 */
export function startTimer(callback: () => void, delayMs: number): () => void {
  let timer = setTimeout(() => {
    timer = setTimeout(callback, 0);
  }, Math.round(delayMs));
  return () => clearTimeout(timer);
}

/** Resolves after `delayMs`, or rejects with the signal's reason as soon as it is aborted. */
export function sleep(delayMs: number, signal?: AbortSignal): Promise<void> {
  let timer: ReturnType<typeof setTimeout>;
  const elapsed = new Promise<void>((resolve) => (timer = setTimeout(resolve, Math.ceil(delayMs))));
  return raceAbort(elapsed, signal, () => clearTimeout(timer));
}

/** Returns the outcome of `promise`, unless the signal is aborted first: then calls `onAbort`, and throws its reason. */
export function raceAbort<Value>(promise: Promise<Value>, signal: AbortSignal | undefined, onAbort?: () => void) {
  if (signal === undefined) return promise;
  return new Promise<Value>((resolve, reject) => {
    const abort = () => {
      reject(signal.reason);
      onAbort?.();
    };
    // The listener is removed first, so that a value is either returned or abandoned, and never both.
    const end = (settle: typeof reject) => (outcome: unknown) => {
      signal.removeEventListener("abort", abort);
      settle(outcome);
    };
    promise.then(end(resolve), end(reject));
    if (signal.aborted) abort();
    else signal.addEventListener("abort", abort, { once: true });
  });
}
