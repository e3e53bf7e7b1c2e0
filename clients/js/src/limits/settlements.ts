/** Delivers commits and releases, whatever happens to their callers (docs/guide/clients.md). */

import type { WaitUntil } from "../env.js";
import { expectField, isUndecided } from "../error.js";
import { Batcher } from "../transport/batcher.js";
import type { BindingRoute } from "../transport/cluster.js";
import { Outbox, RESEND_MS } from "../transport/outbox.js";
import { FailureLog } from "../util/failure-log.js";
import { IS_WORKERS } from "../util/platform.js";
import type { Cost } from "./check.js";

export type Settlement = { reservation: string; action: "commit" | "release"; cost: Cost | undefined };

export const settlementFailures = new FailureLog("a reservation was not settled", "reservations were not settled");

/** The commits and releases of one binding. */
export class Settlements {
  /** For each `Reservation.run` in progress, the function that commits its cost so far. */
  readonly openScopes = new Set<() => Promise<void>>();
  readonly #batcher: Batcher;
  /** The releases that wait for the reservation of a cancelled call. */
  readonly #expected = new Set<Promise<unknown>>();
  readonly #outbox: Outbox<Settlement>;

  constructor(route: BindingRoute) {
    this.#batcher = new Batcher(route, "settlements");
    this.#outbox = new Outbox(route.cluster.settings.timeoutMs, abandonSettlement);
  }

  /**
   * Queues a settlement, and returns the outcome of its first attempt.
   * @param mayResend Whether to resend it in the background if that attempt gets no decision.
   */
  send(settlement: Settlement, mayResend: boolean, ctx: WaitUntil | undefined): Promise<void> {
    const endMs = performance.now() + RESEND_MS;
    this.#outbox.add(settlement, ctx);
    const sent = this.#post(settlement);
    sent.catch((error) => {
      const canResend = mayResend && isUndecided(error) && (!IS_WORKERS || ctx !== undefined);
      if (canResend) this.#outbox.resend([settlement], () => this.#postAgain(settlement, endMs));
      else this.#outbox.delete(settlement);
    });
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
    await Promise.all(this.#expected);
    await this.#outbox.flush(startMs);
  }

  async #post(settlement: Settlement): Promise<void> {
    expectField(settlement.action, await this.#batcher.call(JSON.stringify(settlement)), "state");
    this.#outbox.acknowledgedMs = performance.now();
    this.#outbox.delete(settlement);
  }

  /** Returns false if the settlement needs another attempt. */
  async #postAgain(settlement: Settlement, endMs: number): Promise<boolean> {
    try {
      if (this.#outbox.has(settlement)) await this.#post(settlement);
    } catch (error) {
      if (isUndecided(error) && performance.now() < endMs) return false;
      this.#outbox.abandon(settlement, error);
    }
    return true;
  }
}

/** Writes a settlement to the console, as an item that `POST /settle/batch` accepts. */
export function abandonSettlement(settlement: Settlement, error: unknown): void {
  settlementFailures.recordFailure(error);
  console.log(JSON.stringify(settlement));
}
