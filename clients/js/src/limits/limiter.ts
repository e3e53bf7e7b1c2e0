/**
 * Decides the checks of one binding in the cluster or, if that fails, with the fallback
 * (docs/reference/client-behaviour.md).
 */

import { Backlog, LANES } from "./backlog.js";
import { trackDenials } from "./cancellation.js";
import { type Check, PROBE, type RateLimitResult, uncountedDenial, parseResult } from "./check.js";
import type { BindingRoute } from "../transport/cluster.js";
import type { WaitUntil } from "../env.js";
import { hasCode, isTemporary, isUndecided, batchItem, type Reply, parseReply } from "../error.js";
import { Fallback } from "./fallback.js";
import type { LocalHold } from "./local-counts.js";
import { UnacknowledgedCalls, type UndoOutcome } from "./unacknowledged.js";
import { Settlements } from "./settlements.js";
import { Batcher, type BatchItem, type Exchange } from "../transport/batcher.js";
import { BATCHES } from "../transport/queue.js";
import { IS_WORKERS } from "../util/platform.js";
import type { WireRequest, WireResponse } from "../transport/transport.js";

/** How long checks bypass the cluster after a request got no decision. */
const OUTAGE_MS = 5_000;
/** Minimum interval between two probes, which test whether an outage has ended. */
const PROBE_PAUSE_MS = 100;

/** The request body of a check, of an atomic batch, or of a reservation, which is the only one with a `ttlMs`. */
export type DecisionBody = (Check | { checks: Check[]; atomic?: true }) & { ttlMs?: number; onExpiry?: unknown };

interface SendOptions {
  readonly ctx?: WaitUntil | undefined;
  readonly idempotencyKey?: string | undefined;
  /** Set for the guide's check with its own limits, to which the fallback applies nothing else. */
  readonly ignoresPolicy?: boolean;
}

/** Receives a result. A reservation also gets its id in the cluster, or its hold in this process. */
export type Resolve = (result: RateLimitResult, held?: string | LocalHold) => void;

/** A call that is waiting for its decision. It is rejected only for programming or configuration errors. */
export class PendingDecision implements BatchItem {
  readonly json: string;
  /** When the call was made, in milliseconds since the Unix epoch. */
  readonly time = Date.now();
  /** Set if the call has left an unacknowledged reservation or check, which the client is undoing. */
  undone: UndoOutcome | undefined;
  /** The backlog in which this call is counted as waiting. It is unset once the call has a result or an error. */
  backlog: Backlog | undefined;

  constructor(
    private readonly fallback: Fallback,
    readonly body: DecisionBody,
    readonly options: SendOptions,
    private readonly resolve: Resolve,
    private readonly reject: (error: unknown) => void,
  ) {
    this.json = JSON.stringify(body);
  }

  get checks(): readonly Check[] {
    return "checks" in this.body ? this.body.checks : [this.body];
  }

  get isReservation(): boolean {
    return this.body.ttlMs !== undefined;
  }

  onReply(reply: Reply, request?: WireRequest): void {
    this.#leaveBacklog();
    try {
      this.resolve(parseResult("check", reply, this.checks), (reply.body as { reservation?: string }).reservation);
      this.fallback.warnings.recordSuccess();
    } catch (error) {
      this.onError(error, request);
    }
  }

  onError(error: unknown, request?: WireRequest): void {
    this.#leaveBacklog();
    const isUnacknowledged = this.undone !== undefined;
    const isLost = isUnacknowledged && hasCode(error, "reservation_expired");
    if (!isLost && !isUndecided(error)) return this.reject(error);
    const { ctx, ignoresPolicy } = this.options;
    const { ttlMs, onExpiry } = this.body;
    // A reservation whose response was lost cannot be committed, so the cluster bills it only on expiry.
    const mayBeBilled = (isUnacknowledged || request?.mayBeApplied) && (ttlMs === undefined || onExpiry === "charge");
    const listsResults = "checks" in this.body;
    const options = { listsResults, ignoresPolicy, ttlMs, mayBeBilled, undone: this.undone, ctx };
    const { result, hold } = this.fallback.decide(this.checks, error, options);
    if (this.undone && !result.allowed && !this.isReservation) {
      const billable = this.checks.filter((check) => this.fallback.mayBeMetered(check));
      trackDenials(billable, this.time, this.undone);
    }
    this.resolve(result, hold);
  }

  #leaveBacklog(): void {
    this.backlog?.remove(this.checks);
    this.backlog = undefined;
  }
}

export class Limiter {
  readonly fallback: Fallback;
  readonly charges: Batcher;
  readonly settlements: Settlements;
  readonly #unacknowledged: UnacknowledgedCalls;
  /** The batchers, by lane. */
  readonly #checks: Batcher<PendingDecision>[];
  readonly #reservations: Batcher<PendingDecision>[];
  readonly #backlog = new Backlog(BATCHES.inFlightMax * BATCHES.itemsMax);
  /** The current outage and the error that caused it. Undefined if the last request got a decision. */
  #outage: { error: unknown; untilMs: number } | undefined;
  #nextProbeMs = 0;
  /** When the last decision arrived. */
  #decidedMs = -Infinity;

  constructor(readonly route: BindingRoute) {
    this.fallback = new Fallback(route);
    this.charges = new Batcher(route, "charges");
    this.settlements = new Settlements(route);
    this.#unacknowledged = new UnacknowledgedCalls(route, this.settlements);
    const lanes = Object.values(LANES);
    this.#checks = lanes.map(() => new Batcher(route, "checks", this.#exchangeChecks));
    this.#reservations = lanes.map(() => new Batcher(route, "reservations", this.#exchangeReservations));
  }

  /** Decides a check, an atomic batch or a reservation, and calls `onResult` or `reject` once. */
  decide(body: DecisionBody, options: SendOptions, onResult: Resolve, reject: (error: unknown) => void): void {
    const checks = "checks" in body ? body.checks : [body];
    const resolve: Resolve = "checks" in body ? (result, held) => onResult(addResults(result, checks), held) : onResult;
    if (checks.some(({ cost }) => cost === null)) return resolve(uncountedDenial());
    const pending = new PendingDecision(this.fallback, body, options, resolve, reject);
    const { ctx, idempotencyKey } = options;
    if (this.#shouldBypassCluster(checks[0]!, ctx)) return pending.onError(this.#outage?.error);
    // In a Worker, calls never wait for each other, and may be dropped without a result.
    if (!IS_WORKERS) pending.backlog = this.#backlog;
    const lane = pending.backlog?.add(checks) ?? LANES.ordinary;
    try {
      (body.ttlMs === undefined ? this.#checks : this.#reservations)[lane]!.add(pending, idempotencyKey);
    } catch (error) {
      pending.onError(error);
    }
  }

  /** Waits for the background work so far, or abandons it once the cluster has acknowledged nothing for a timeout. */
  async flush(): Promise<void> {
    const startMs = performance.now();
    // An aborted call can leave an unacknowledged reservation. Undoing a call can lead to a release and a report.
    await Promise.all(this.settlements.expected);
    await this.#unacknowledged.outbox.flush(startMs);
    const sinceMs = Math.max(startMs, this.#unacknowledged.outbox.acknowledgedMs);
    await Promise.all([this.settlements.outbox.flush(sinceMs), this.fallback.reports?.outbox.flush(sinceMs)]);
  }

  readonly #exchange = async (
    send: () => Promise<WireResponse>,
    batch: readonly PendingDecision[],
    deadlineMs: number,
  ) => {
    // An outage may have started while the batch was queued. In a Worker, batches never wait, and this batch is the
    // probe.
    if (this.#isInOutage() && !IS_WORKERS) throw this.#outage?.error;
    const reply = await this.#observe(send(), deadlineMs);
    this.fallback.blocks.update(batch, Object(reply.body).results ?? []);
    this.fallback.cachePolicies(reply, () =>
      batch.flatMap(({ checks }, index) => ("allowed" in Object(batchItem(reply, index).body) ? checks : [])),
    );
    return reply;
  };

  readonly #exchangeChecks: Exchange<PendingDecision> = async (send, batch, request, deadlineMs) => {
    // A caller may repeat its own key to get the decision.
    if (batch[0]!.options.idempotencyKey !== undefined) return this.#exchange(send, batch, deadlineMs);
    let reply: Reply | undefined;
    try {
      reply = await this.#exchange(send, batch, deadlineMs);
      return reply;
    } finally {
      const isInDoubt = (call: PendingDecision, index: number) =>
        (reply === undefined || lacksDecision(batchItem(reply, index))) &&
        call.checks.some((check) => this.fallback.mayBeMetered(check));
      if (request.mayBeApplied) this.#unacknowledged.addChecks(request, batch, isInDoubt, deadlineMs);
    }
  };

  readonly #exchangeReservations: Exchange<PendingDecision> = async (send, batch, request, deadlineMs) => {
    // A caller may repeat its own key to get the reservation, and may already have used it.
    if (batch[0]!.options.idempotencyKey !== undefined) return this.#exchange(send, batch, deadlineMs);
    let isDecided = false;
    try {
      const reply = await this.#exchange(send, batch, deadlineMs);
      isDecided = !isTemporary(reply.status, Object(reply.body).code);
      for (const [index, call] of batch.entries()) {
        const result = batchItem(reply, index);
        // The first response was lost, and its reservation ended before the retry.
        if (Object(result.body).code === "reservation_expired")
          this.#unacknowledged.release(call, result, call.options.ctx);
      }
      return reply;
    } finally {
      if (!isDecided && request.mayBeApplied) this.#unacknowledged.addReservations(request, batch, deadlineMs);
    }
  };

  /** Awaits a response. A failure starts an outage, unless the cluster has decided something since the call was made. */
  async #observe(response: Promise<WireResponse>, deadlineMs: number): Promise<Reply> {
    try {
      const reply = parseReply(await response);
      this.#outage = undefined;
      this.#decidedMs = performance.now();
      return reply;
    } catch (error) {
      const hasDecidedSince = this.#decidedMs + this.route.cluster.settings.timeoutMs > deadlineMs;
      if (hasDecidedSince || hasCode(error, "too_many_calls")) throw error;
      // An exceeded storage quota is reported immediately, and other checks may still succeed.
      const isOutage = isUndecided(error) && error.status !== 507;
      this.#outage = isOutage ? { error, untilMs: performance.now() + OUTAGE_MS } : undefined;
      if (IS_WORKERS) this.#nextProbeMs = performance.now() + PROBE_PAUSE_MS;
      throw error;
    }
  }

  #isInOutage(): boolean {
    return this.#outage !== undefined && performance.now() < this.#outage.untilMs;
  }

  /** Returns true if the check should go directly to the fallback. Starts a probe if one is due. */
  #shouldBypassCluster({ type, identifier }: Check, ctx: WaitUntil | undefined): boolean {
    if (!this.#isInOutage()) return false;
    const nowMs = performance.now();
    if (nowMs < this.#nextProbeMs) return true;
    // Use timestamps rather than a flag, because a Worker may drop the probe without a result.
    const deadlineMs = nowMs + this.route.cluster.settings.timeoutMs;
    this.#nextProbeMs = deadlineMs + PROBE_PAUSE_MS;
    this.#outage!.untilMs = Math.max(this.#outage!.untilMs, this.#nextProbeMs);
    // Without `ctx`, a Worker drops background work once it has responded, so the check itself serves as the probe.
    if (IS_WORKERS && ctx === undefined) return false;
    const pause = () => {
      this.#nextProbeMs = performance.now() + PROBE_PAUSE_MS;
    };
    const probe = this.route.buildBatch("checks", JSON.stringify({ type, identifier, ...PROBE }));
    const probed = this.#observe(this.route.cluster.sendNow(probe, deadlineMs), deadlineMs).then(pause, pause);
    ctx?.waitUntil(probed);
    return true;
  }
}

/** Repeats a denial for each of the checks, if it was made without consulting a limit. */
function addResults(result: RateLimitResult, checks: readonly Check[]): RateLimitResult {
  if (result.results !== undefined) return result;
  const { counted, ...denial } = result;
  return { ...result, results: checks.map(() => denial) };
}

/** Returns true if the fallback decides the check that has this reply. A denial by the cluster is a 429 too. */
function lacksDecision({ status, body }: Reply): boolean {
  return !("allowed" in Object(body)) && isTemporary(status, Object(body).code);
}

const limiters = new WeakMap<BindingRoute, Limiter>();

/** Returns the limiter of a binding, and creates it on first use. */
export function getRouteLimiter(route: BindingRoute): Limiter {
  if (!limiters.has(route)) limiters.set(route, new Limiter(route));
  return limiters.get(route)!;
}
