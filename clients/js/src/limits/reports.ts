/** Reports what the fallback has allowed as late charges, so that it is billed (docs/reference/client-behaviour.md). */

import type { EntryFields } from "./attached-entry.js";
import type { WaitUntil } from "../env.js";
import { batchItem, isUndecided, parseReply, replyError } from "../error.js";
import type { BindingRoute } from "../transport/cluster.js";
import { Outbox, RESEND_MS } from "../transport/outbox.js";
import type { WireRequest } from "../transport/transport.js";
import { FailureLog } from "../util/failure-log.js";
import { IS_WORKERS } from "../util/platform.js";
import { type Check, type Cost, costForLimit, listAmounts, mapCost, PROBE } from "./check.js";
import { PendingCharges } from "./pending-charges.js";
import type { UndoOutcome } from "./unacknowledged.js";

const SUMS_MAX = 100_000;
/** A charge has less than 4 KiB of JSON, so that a batch stays within 1 MiB. */
const BATCH_CHARGES_MAX = 250;
/** A batch with this many entries still fits into a request. */
const BATCH_ENTRIES_MAX = 100;

export type Charge = { type: string | undefined; identifier: string; cost: Cost; time: number } & EntryFields;

const failures = new FailureLog("a charge was not reported", "charges were not reported");

/** The unreported usage of one binding. One batch is sent at a time, so only that one can have an unknown outcome. */
export class UsageReports {
  /** Contains this object as its only item while there are sums, because they are abandoned together. */
  readonly outbox: Outbox<UsageReports>;
  readonly #sums = new Map<string | Charge, Charge>();
  /** The sums that are being sent. They no longer grow, because a retry must have the same body. */
  readonly #batch: Charge[] = [];
  readonly #pending = new PendingCharges();
  #request: WireRequest | undefined;
  /** When `#request` was created, on the `performance.now()` clock. */
  #createdMs = 0;
  #isSending = false;
  #isInFlight = false;

  constructor(private readonly route: BindingRoute) {
    this.outbox = new Outbox(route.cluster.settings.timeoutMs, (_, error) => {
      const [batch, sums] = [this.#batch.splice(0), [...this.#sums.values()]];
      abandon(batch, error, this.#request?.mayBeApplied || this.#isInFlight);
      abandon(sums, error);
      this.#pending.delete([...batch, ...sums]);
      this.#sums.clear();
    });
  }

  /** @param doubt Whether the cluster may have billed the call itself, or the undoing of the call, which decides that. */
  add(check: Check, cost: Cost, timeMs: number, ctx: WaitUntil | undefined, doubt?: boolean | UndoOutcome): void {
    if (listAmounts(cost).every((amount) => amount === 0)) return;
    const { type, identifier, entry, entryBinding } = check;
    const charge = { type, identifier, cost, time: timeMs, entry, entryBinding };
    if (doubt === true) return abandon([charge], undefined, true);
    if (doubt) {
      if (!IS_WORKERS) this.#pending.add(charge, cost);
      return doubt.listen((isUndone) => {
        this.add(check, cost, timeMs, ctx, !isUndone);
        this.#pending.delete([charge]);
      });
    }
    if (!IS_WORKERS) return this.#sum(charge);
    if (ctx === undefined) return abandon([charge], "a Worker reports usage only if the check has a ctx");
    // In a Worker, one request must not depend on the timers of another.
    const own = new UsageReports(this.route);
    own.#sum(charge);
    ctx.waitUntil(own.outbox.flush(performance.now(), RESEND_MS));
  }

  #sum(charge: Charge): void {
    // Periods begin at whole seconds.
    const parts = [charge.type, charge.identifier, Math.floor(charge.time / 1000), ...Object.keys(charge.cost)];
    // A charge with an entry is never added to another.
    const key = charge.entry === undefined ? parts.join("\0") : charge;
    const earlier = this.#sums.get(key);
    const cost = mapCost(charge.cost, (amount, name) => amount + costForLimit({ name }, earlier?.cost, 0));
    const isFull = earlier === undefined && this.#sums.size + this.#batch.length >= SUMS_MAX;
    if (isFull || !listAmounts(cost).every(Number.isSafeInteger)) return abandon([charge], "too much usage is waiting");
    const sum = Object.assign(earlier ?? {}, charge, { cost });
    this.#sums.set(key, sum);
    this.#pending.add(sum, charge.cost);
    this.outbox.add(this);
    if (!this.#isSending) this.outbox.resend([this], () => this.#sendAll());
    this.#isSending = true;
  }

  /** Returns false if sums remain, to be sent after a pause. */
  async #sendAll(): Promise<boolean> {
    while (this.#batch.length + this.#sums.size > 0) {
      // A batch that was certainly not applied can get a new key, so it outlasts any outage.
      if (this.#batch.length === 0 || !this.#request?.mayBeApplied) this.#request = this.#buildRequest();
      const endMs = this.#createdMs + RESEND_MS;
      try {
        // A batch that is sent to unresponsive nodes has only five minutes left, so a probe must succeed first.
        const probe = { ...this.#batch[0], time: undefined, entry: undefined, ...PROBE };
        if (!this.#request.mayBeApplied) await this.route.post("/check", probe);
        // A flush may have abandoned the batch meanwhile.
        if (this.#batch.length === 0) continue;
        const deadlineMs = Math.min(performance.now() + this.outbox.timeoutMs, endMs);
        this.#isInFlight = true;
        const sent = this.route.cluster.sendNow(this.#request, deadlineMs);
        const reply = parseReply(await sent.finally(() => (this.#isInFlight = false)));
        if (reply.status !== 200) throw replyError("charge", reply);
        this.outbox.acknowledgedMs = performance.now();
        this.#batch.forEach((charge, index) => {
          const item = batchItem(reply, index);
          if (item === reply || item.status !== 200) abandon([charge], replyError("charge", item));
        });
      } catch (error) {
        if (isUndecided(error) && (!this.#request.mayBeApplied || performance.now() < endMs)) return false;
        abandon(this.#batch, error, this.#request.mayBeApplied);
      }
      this.#pending.delete(this.#batch.splice(0));
    }
    this.outbox.delete(this);
    this.#isSending = false;
    return true;
  }

  #buildRequest(): WireRequest {
    for (const [key, charge] of this.#sums) {
      if (this.#batch.length >= (charge.entry ? BATCH_ENTRIES_MAX : BATCH_CHARGES_MAX)) break;
      this.#batch.push(charge);
      this.#sums.delete(key);
    }
    this.#createdMs = performance.now();
    return this.route.buildPost("/charge/batch", JSON.stringify({ charges: this.#batch }), { retryMs: RESEND_MS });
  }
}

/** Writes each charge to the console, as a line that `POST /charge` accepts, or in a warning if it may be billed. */
function abandon(charges: Charge[], error: unknown, isInDoubt = false): void {
  for (const charge of charges) {
    const line = JSON.stringify(charge);
    if (isInDoubt) {
      console.error(`tallykeep: gave up a charge, which may be billed already: ${line}`);
    } else {
      failures.recordFailure(error);
      console.log(line);
    }
  }
}
