/** Marks the usage that waits to be reported as pending, in lines that add up to it. */

import { PendingLog } from "../util/pending-log.js";
import { type Cost, costForLimit, mapCost } from "./check.js";
import type { Charge } from "./reports.js";

/** How long usage is summed before it is written. */
const INTERVAL_MS = 2_000;

const log = new PendingLog("charge", "charges");

export class PendingCharges {
  /** What has been added to each sum since its last line. */
  readonly #unwritten = new Map<Charge, Cost>();
  #timer: ReturnType<typeof setTimeout> | undefined;

  /** Notes that `cost` has been added to `sum`. */
  add(sum: Charge, cost: Cost): void {
    const earlier = this.#unwritten.get(sum);
    this.#unwritten.set(
      sum,
      mapCost(cost, (amount, name) => amount + costForLimit({ name }, earlier, 0)),
    );
    if (this.#timer !== undefined) return;
    this.#timer = setTimeout(() => this.#write(), INTERVAL_MS);
    this.#timer.unref?.();
  }

  /** Forgets sums that have been delivered or given up. */
  delete(sums: readonly Charge[]): void {
    for (const sum of sums) {
      this.#unwritten.delete(sum);
      log.delete(sum);
    }
  }

  #write(): void {
    this.#timer = undefined;
    for (const [sum, cost] of this.#unwritten) log.write(sum, JSON.stringify({ ...sum, cost }));
    this.#unwritten.clear();
  }
}
