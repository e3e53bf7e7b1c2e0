/** Delivers commits and releases, whatever happens to their callers (docs/guide/clients.md). */

import type { WaitUntil } from "../env.js";
import { expectField, isUndecided, timeoutError } from "../error.js";
import { Backlog, RESEND_MS, RESEND_PAUSE_MS } from "../transport/backlog.js";
import { Batcher } from "../transport/batcher.js";
import type { BindingRoute } from "../transport/cluster.js";
import { FailureLog } from "../util/failure-log.js";
import { IS_WORKERS, runAtExit, sleep } from "../util/platform.js";
import type { Cost } from "./check.js";

const FLUSH_POLL_MS = 5;

export type Settlement = { reservation: string; action: "commit" | "release"; cost: Cost | undefined };

/** A settlement that the cluster has neither acknowledged nor rejected. */
interface PendingSettlement {
  readonly owner: Settlements;
  readonly json: string;
  /** When resending ends, on the `performance.now()` clock. */
  readonly endMs: number;
}

/** The pending settlements of all bindings, oldest first. */
const unsettled = new Set<PendingSettlement>();
const backlog = new Backlog();
export const settlementFailures = new FailureLog("a reservation was not settled", "reservations were not settled");

/** The commits and releases of one binding. */
export class Settlements {
  /** For each `Reservation.run` in progress, the function that commits its cost so far. */
  readonly openScopes = new Set<() => Promise<void>>();
  readonly #batcher: Batcher;
  /** The releases that wait for the reservation of a cancelled call. */
  readonly #expected = new Set<Promise<unknown>>();
  #acknowledgedMs = 0;

  constructor(private readonly route: BindingRoute) {
    this.#batcher = new Batcher(route, "settlements");
    runAtExit(abandonAtExit);
  }

  /**
   * Queues a settlement, and returns the outcome of its first attempt.
   * @param mayResend Whether to resend it in the background if that attempt gets no decision.
   */
  send(settlement: Settlement, mayResend: boolean, ctx: WaitUntil | undefined): Promise<void> {
    if (IS_WORKERS) abandonLost();
    const pending = { owner: this, json: JSON.stringify(settlement), endMs: performance.now() + RESEND_MS };
    unsettled.add(pending);
    const sent = this.#post(pending, settlement.action);
    const ended = sent.catch(async (error) => {
      const canResend = mayResend && isUndecided(error) && (!IS_WORKERS || ctx !== undefined);
      if (canResend) await this.#resend(pending, settlement.action);
      else unsettled.delete(pending);
    });
    ctx?.waitUntil(ended);
    return sent;
  }

  /** Keeps a flush, and the request of a Worker, waiting for a release that can start only later. */
  expect(release: Promise<unknown>, ctx: WaitUntil | undefined): void {
    const ended = release.catch((error) => settlementFailures.recordFailure(error));
    ctx?.waitUntil(ended);
    // A Worker must not await the promises of other requests.
    if (IS_WORKERS) return;
    this.#expected.add(ended);
    void ended.then(() => this.#expected.delete(ended));
  }

  /** Waits for the settlements so far, or abandons them once the cluster has acknowledged nothing for a timeout. */
  async flush(): Promise<void> {
    const startMs = performance.now();
    const patienceMs = RESEND_PAUSE_MS + this.route.cluster.settings.timeoutMs;
    await Promise.all(this.#expected);
    for (const pending of [...unsettled].filter(({ owner }) => owner === this)) {
      while (unsettled.has(pending) && performance.now() < Math.max(startMs, this.#acknowledgedMs) + patienceMs) {
        await sleep(FLUSH_POLL_MS);
      }
      abandon(pending, timeoutError());
    }
  }

  async #post(pending: PendingSettlement, action: string): Promise<void> {
    expectField(action, await this.#batcher.call(pending.json), "state");
    this.#acknowledgedMs = performance.now();
    unsettled.delete(pending);
  }

  /** Resolves when the settlement needs no further attempt. */
  #resend(pending: PendingSettlement, action: string): Promise<void> {
    return new Promise((resolve) => {
      // In a Worker, one request must not depend on the timers of another.
      (IS_WORKERS ? new Backlog() : backlog).add(async () => {
        try {
          if (unsettled.has(pending)) await this.#post(pending, action);
        } catch (error) {
          if (isUndecided(error) && performance.now() < pending.endMs) return false;
          abandon(pending, error);
        }
        resolve();
        return true;
      });
    });
  }
}

/** Gives up on a settlement, and writes it to the console as an item that `POST /settle/batch` accepts. */
function abandon(pending: PendingSettlement, error: unknown): void {
  if (!unsettled.delete(pending)) return;
  settlementFailures.recordFailure(error);
  console.log(pending.json);
}

/** In a Worker, a settlement gets neither a response nor a timeout if its request ends without waiting for it. */
function abandonLost(): void {
  for (const pending of unsettled) {
    if (performance.now() < pending.endMs + RESEND_MS) return;
    abandon(pending, timeoutError());
  }
}

function abandonAtExit(): void {
  for (const pending of unsettled) abandon(pending, "the program exited before the cluster responded");
}
