/** Resends unacknowledged requests in the background. */

import { IS_WORKERS } from "../util/platform.js";

/** How long a request is resent. Cloudflare ends `waitUntil` 30 s after the response. */
export const RESEND_MS = IS_WORKERS ? 25_000 : 300_000;
export const RESEND_PAUSE_MS = 1_000;
/** Maximum number of requests that are resent at the same time. */
const IN_FLIGHT_MAX = 16;

/** Sends a request once more. Resolves to true if it needs no further attempt. Never rejects. */
type Resend = () => Promise<boolean>;

/** Resolves when the rounds that have been started in this process have ended. */
let rounds: Promise<unknown> = Promise.resolve();
/** All backlogs pause together. Otherwise their overlapping attempts could keep the process alive. */
let sharedPause: Promise<unknown> | undefined;

function pause(): Promise<unknown> {
  const sleep = () => new Promise((resolve) => setTimeout(resolve, RESEND_PAUSE_MS).unref?.());
  if (IS_WORKERS) return sleep();
  sharedPause ??= rounds.then(sleep).then(() => (sharedPause = undefined));
  return sharedPause;
}

/** A queue of requests to resend, oldest first. Its user bounds its size. */
export class Backlog {
  readonly #waiting: Resend[] = [];

  add(resend: Resend): void {
    if (this.#waiting.push(resend) === 1) void this.#drain();
  }

  async #drain(): Promise<void> {
    for (let hasFailed = true; this.#waiting.length > 0; ) {
      if (hasFailed) await pause();
      const round = this.#waiting.slice(0, IN_FLIGHT_MAX);
      const attempts = Promise.all(round.map((resend) => resend()));
      if (!IS_WORKERS) rounds = rounds.then(() => attempts);
      const areDone = await attempts;
      this.#waiting.splice(0, round.length, ...round.filter((_, index) => !areDone[index]));
      hasFailed = areDone.includes(false);
    }
  }
}
