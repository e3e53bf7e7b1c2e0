/** Reports what the fallback has allowed as late charges, so that it is billed (docs/guide/clients.md). */

import type { WaitUntil } from "../env.js";
import { batchItem, isUndecided, parseReply, replyError, timeoutError } from "../error.js";
import { Backlog, RESEND_MS, RESEND_PAUSE_MS } from "../transport/backlog.js";
import type { BindingRoute } from "../transport/cluster.js";
import type { WireRequest } from "../transport/transport.js";
import { FailureLog } from "../util/failure-log.js";
import { IS_WORKERS, runAtExit, sleep } from "../util/platform.js";
import { type Check, type Cost, costForLimit, listAmounts, mapCost, PROBE } from "./check.js";

const SUMS_MAX = 100_000;
/** A charge has less than 4 KiB of JSON, so that a batch stays within 1 MiB. */
const BATCH_CHARGES_MAX = 250;
const FLUSH_POLL_MS = 50;

type Charge = { type: string | undefined; identifier: string; cost: Cost; time: number };

const failures = new FailureLog("a charge was not reported", "charges were not reported");

/** The unreported usage of one binding. One batch is sent at a time, so only that one can have an unknown outcome. */
export class UsageReports {
  readonly #sums = new Map<string, Charge>();
  /** The sums that are being sent. They no longer grow, because a retry must have the same body. */
  readonly #batch: Charge[] = [];
  #request: WireRequest | undefined;
  /** When `#request` was created, on the `performance.now()` clock. */
  #createdMs = 0;
  #acknowledgedMs = 0;
  /** Defined while a backlog is sending the sums. */
  #cancelExitHook: (() => void) | undefined;

  constructor(private readonly route: BindingRoute) {}

  add({ type, identifier }: Check, cost: Cost, timeMs: number, ctx: WaitUntil | undefined): void {
    if (listAmounts(cost).every((amount) => amount === 0)) return;
    const charge = { type, identifier, cost, time: timeMs };
    if (!IS_WORKERS) return this.#sum(charge);
    if (ctx === undefined) return abandon([charge], "a Worker reports usage only if the check has a ctx");
    // In a Worker, one request must not depend on the timers of another.
    const own = new UsageReports(this.route);
    own.#sum(charge);
    ctx.waitUntil(own.flush(RESEND_MS));
  }

  /** Waits until all sums are reported, or abandons them once nothing was acknowledged for `patienceMs`. */
  async flush(patienceMs = RESEND_PAUSE_MS + this.route.cluster.settings.timeoutMs): Promise<void> {
    const startMs = performance.now();
    while (this.#cancelExitHook && performance.now() < Math.max(startMs, this.#acknowledgedMs) + patienceMs) {
      await sleep(FLUSH_POLL_MS);
    }
    this.#abandonAll(timeoutError());
  }

  #sum(charge: Charge): void {
    // Periods begin at whole seconds.
    const key = [charge.type, charge.identifier, Math.floor(charge.time / 1000), ...Object.keys(charge.cost)].join(
      "\0",
    );
    const earlier = this.#sums.get(key)?.cost;
    const cost = mapCost(charge.cost, (amount, name) => amount + costForLimit({ name }, earlier, 0));
    const isFull = earlier === undefined && this.#sums.size + this.#batch.length >= SUMS_MAX;
    if (isFull || !listAmounts(cost).every(Number.isSafeInteger)) return abandon([charge], "too much usage is waiting");
    this.#sums.set(key, { ...charge, cost });
    if (this.#cancelExitHook) return;
    this.#cancelExitHook = runAtExit(() => this.#abandonAll("the program exited before the cluster responded"));
    new Backlog().add(() => this.#sendAll());
  }

  /** Returns false if sums remain, to be sent after a pause. */
  async #sendAll(): Promise<boolean> {
    while (this.#batch.length + this.#sums.size > 0) {
      // A batch that was certainly not applied can get a new key, so it outlasts any outage.
      if (this.#batch.length === 0 || !this.#request?.mayBeApplied) this.#request = this.#buildRequest();
      const endMs = this.#createdMs + RESEND_MS;
      try {
        // A batch that is sent to unresponsive nodes has only five minutes left, so a probe must succeed first.
        const probe = JSON.stringify({ ...this.#batch[0], time: undefined, ...PROBE });
        if (!this.#request.mayBeApplied) await this.route.post("/check", probe);
        // A flush may have abandoned the batch meanwhile.
        if (this.#batch.length === 0) continue;
        const deadlineMs = Math.min(performance.now() + this.route.cluster.settings.timeoutMs, endMs);
        const reply = parseReply(await this.route.cluster.sendNow(this.#request, deadlineMs));
        if (reply.status !== 200) throw replyError("charge", reply);
        this.#acknowledgedMs = performance.now();
        this.#batch.splice(0).forEach((charge, index) => {
          const item = batchItem(reply, index);
          if (item === reply || item.status !== 200) abandon([charge], replyError("charge", item));
        });
      } catch (error) {
        if (isUndecided(error) && (!this.#request.mayBeApplied || performance.now() < endMs)) return false;
        abandon(this.#batch.splice(0), error);
      }
    }
    this.#cancelExitHook?.();
    this.#cancelExitHook = undefined;
    return true;
  }

  #buildRequest(): WireRequest {
    for (const [key, charge] of this.#sums) {
      if (this.#batch.length === BATCH_CHARGES_MAX) break;
      this.#batch.push(charge);
      this.#sums.delete(key);
    }
    this.#createdMs = performance.now();
    return this.route.buildPost("/charge/batch", JSON.stringify({ charges: this.#batch }), { retryMs: RESEND_MS });
  }

  #abandonAll(error: unknown): void {
    abandon([...this.#batch.splice(0), ...this.#sums.values()], error);
    this.#sums.clear();
  }
}

/** Writes each charge to the console, as a line that `POST /charge` accepts. */
function abandon(charges: Charge[], error: unknown): void {
  for (const charge of charges) {
    failures.recordFailure(error);
    console.log(JSON.stringify(charge));
  }
}
