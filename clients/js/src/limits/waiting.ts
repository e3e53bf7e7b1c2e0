/** Queues the denied calls that wait for the same limits, so that only the first of them polls the cluster. */

import { IS_WORKERS, raceAbort } from "../util/platform.js";
import { validateInteger } from "../util/validate.js";
import type { Check, RateLimitResult } from "./check.js";
import type { DecisionBody } from "./limiter.js";

const WAIT_MS_MAX = 24 * 60 * 60 * 1000;
/** The bounds of the random delay. Even the smallest must outweigh the differences between the callers' latencies. */
const JITTER_MS_MIN = 5;
const JITTER_MS_MAX = 1_000;

/** How long a call waits for its turn. */
export interface WaitOptions {
  /**
   * How long a denied call waits for its turn: 0 to 86,400,000 (a day), 0 by default. It then returns the latest
   * denial, or does so earlier if waiting cannot help in time. It cannot be combined with an `idempotencyKey`.
   */
  waitMs?: number | undefined;
  /**
   * Cancels the call, which then throws the signal's reason. A check may still be counted. A reservation is released,
   * unless the call has an `idempotencyKey`.
   */
  signal?: AbortSignal | undefined;
}

class WaitQueue {
  callers = 0;
  /** The latest denial. */
  denial: RateLimitResult | undefined;
  /** The retry time, on the `performance.now()` clock. */
  retryAtMs = 0;
  /** How many callers may ask without waiting for each other. */
  room = 0;
  /** Resolves when one of the queue's reservations is settled, also while the first caller's check is in flight. */
  settled!: Promise<void>;
  wake!: () => void;
  #last: Promise<unknown> = Promise.resolve();

  constructor() {
    this.forgetSettlements();
  }

  forgetSettlements(): void {
    this.settled = new Promise((resolve) => (this.wake = resolve));
  }

  recordDenial(denial: RateLimitResult): void {
    this.denial = denial;
    this.retryAtMs = performance.now() + (denial.retryAfterMs ?? 0);
    this.room = 0;
  }

  /** Waits for the earlier callers. Returns a function that admits the next one, or undefined at the deadline. */
  async reachFront(deadlineMs: number, signal: AbortSignal | undefined): Promise<(() => void) | undefined> {
    const earlier = this.#last;
    const { promise: left, resolve: leave } = Promise.withResolvers<void>();
    this.#last = earlier.then(() => left);
    let isFirst = false;
    try {
      isFirst = await raceTimer(earlier, deadlineMs - performance.now(), signal);
      return isFirst ? leave : undefined;
    } finally {
      if (!isFirst) leave();
    }
  }
}

/** The queues of one client. Each exists while it has callers. */
export class WaitQueues {
  readonly #byScope = new WeakMap<object, Map<string, WaitQueue>>();

  /**
   * Calls `decide` at once, and after a denial whenever it is this caller's turn, until its result is final.
   * @param abandon Receives the call that was in flight when the signal was aborted.
   */
  async waitForTurn<Result extends RateLimitResult>(
    body: DecisionBody,
    options: WaitOptions & { idempotencyKey?: string | undefined; ctx?: object | undefined },
    decide: () => Promise<Result>,
    abandon?: (late: Promise<Result>) => void,
  ): Promise<Result> {
    const { waitMs = 0, signal, idempotencyKey, ctx } = options;
    validateInteger("waitMs", waitMs, 0, WAIT_MS_MAX);
    // The cluster may store a denial under the key, and would then repeat it.
    if (waitMs > 0 && idempotencyKey !== undefined)
      throw new TypeError("waitMs cannot be combined with idempotencyKey");
    const deadlineMs = performance.now() + waitMs;
    const mayRetry = ({ retryAfterMs = Infinity }: Result) => retryAfterMs < deadlineMs - performance.now();
    const ask = () => {
      signal?.throwIfAborted();
      const decided = decide();
      return raceAbort(decided, signal, () => abandon?.(decided));
    };
    let result = await ask();
    if (!mayRetry(result)) return result;

    const scope = this.#getScope(ctx);
    const queues = this.#byScope.get(scope) ?? new Map<string, WaitQueue>();
    const key = buildKey(body);
    const queue = queues.get(key) ?? new WaitQueue();
    this.#byScope.set(scope, queues.set(key, queue));
    queue.callers++;
    queue.recordDenial(result);
    const giveUp = () => ({ ...queue.denial }) as Result;
    let leaveFront: (() => void) | undefined;
    try {
      do {
        leaveFront ??= await queue.reachFront(deadlineMs, signal);
        if (leaveFront === undefined || queue.retryAtMs > deadlineMs) return giveUp();
        if (queue.room > 0) {
          queue.room--;
          leaveFront();
          leaveFront = undefined;
        }
        await sleepUntilRetry(queue, deadlineMs, signal);
        if (leaveFront !== undefined) queue.forgetSettlements();
        result = await ask();
        if (!result.allowed) queue.recordDenial(result);
        else if (leaveFront !== undefined) {
          queue.room = countRoom("checks" in body ? body.checks : [body], result);
          queue.retryAtMs = 0;
        }
      } while (mayRetry(result));
      return result;
    } finally {
      leaveFront?.();
      if (--queue.callers === 0) queues.delete(key);
    }
  }

  /** Lets the first caller that waits with `body` ask at once, because such a reservation has been settled. */
  wake(body: DecisionBody, ctx: object | undefined): void {
    this.#byScope.get(this.#getScope(ctx))?.get(buildKey(body))?.wake();
  }

  #getScope(ctx: object | undefined): object {
    // A Worker may drop a request at any time, so only the calls with the same `ctx` can wait for each other.
    return IS_WORKERS ? (ctx ?? {}) : this;
  }
}

function buildKey(body: DecisionBody): string {
  const subject = { ...body, ttlMs: body.ttlMs !== undefined, onExpiry: undefined };
  return JSON.stringify(subject, (name, value) => (name === "entry" && typeof value === "object" ? undefined : value));
}

/** Returns whether `event` happens within `waitMs`. */
function raceTimer(event: Promise<unknown>, waitMs: number, signal: AbortSignal | undefined): Promise<boolean> {
  let timer: ReturnType<typeof setTimeout> | undefined;
  const ended = new Promise<boolean>((resolve) => {
    timer = setTimeout(resolve, Math.max(0, Math.ceil(waitMs)), false);
    void event.then(() => resolve(true));
  });
  return raceAbort(ended, signal).finally(() => clearTimeout(timer));
}

async function sleepUntilRetry(queue: WaitQueue, deadlineMs: number, signal: AbortSignal | undefined): Promise<void> {
  const { retryAtMs, settled } = queue;
  const pauseMs = retryAtMs - performance.now();
  if (pauseMs <= 0) return;
  // All processes receive the same retry time. Without jitter, the fastest connection would always win. Half of the
  // spare time is left for the callers behind this one.
  const jitterMsMax = Math.min(Math.max(JITTER_MS_MIN, pauseMs / 10), JITTER_MS_MAX, (deadlineMs - retryAtMs) / 2);
  await raceTimer(settled, pauseMs + Math.random() * jitterMsMax, signal);
}

/** Returns how many more calls with these checks fit into what an allowed one has left. */
function countRoom(checks: readonly Check[], result: RateLimitResult): number {
  const rooms = checks.flatMap(({ cost }, index) => {
    const { remaining, limits } = result.results?.[index] ?? result;
    const findCost = (name: string | null) => (typeof cost === "number" ? cost : cost?.[name ?? ""]) || 1;
    // The result of a single limit has no name, but the cost can name only that limit.
    if (limits === undefined) return remaining / findCost(Object.keys(cost ?? {})[0] ?? null);
    return limits.filter((one) => !one.soft && !one.skipped).map((one) => one.remaining / findCost(one.name));
  });
  return Math.floor(Math.min(...rooms));
}
