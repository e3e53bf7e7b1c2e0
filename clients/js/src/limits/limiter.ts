/** Decides the checks of one binding in the cluster or, if that fails, with the fallback (docs/guide/clients.md). */

import { type Check, PROBE, type RateLimitResult, uncountedDenial, parseResult } from "./check.js";
import type { BindingRoute } from "../transport/cluster.js";
import { type FetchNamespace, requireNamespace, postToObject, type RateLimiterEnv, type WaitUntil } from "../env.js";
import { isUndecided, batchItem, type Reply, parseReply, TallykeepError, timeoutError } from "../error.js";
import { type Decision, DEFAULT_TTL_MS, Fallback } from "./fallback.js";
import { ObjectNamespace } from "../durable-objects/namespace.js";
import { DEFAULT_TIMEOUT_MS } from "../options.js";
import { IS_WORKERS } from "../util/platform.js";
import { BATCHES, Queue, tooManyCalls } from "../transport/queue.js";
import type { WireRequest } from "../transport/transport.js";

/** How long checks bypass the cluster after a request got no decision. */
const OUTAGE_MS = 5_000;
/** Minimum interval between two probes, which test whether an outage has ended. */
const PROBE_PAUSE_MS = 100;
/** Created once, so that a flood of calls does not pay for a stack trace each. */
const TOO_MANY_CALLS = tooManyCalls();

/** A check that is waiting for its batch to be sent. */
interface PendingCheck {
  readonly check: Check;
  readonly json: string;
  readonly ctx: WaitUntil | undefined;
  readonly resolve: (result: RateLimitResult) => void;
  readonly reject: (error: unknown) => void;
}

/** The request body of an atomic batch of checks, or of a reservation. */
type AtomicBody = (Check | { checks: Check[] }) & { atomic?: true; ttlMs?: number | undefined; onExpiry?: unknown };

const limiters = new WeakMap<FetchNamespace, Limiter>();

/**
 * Returns the limiter for `env.RATE_LIMITER`, and creates it on first use.
 * @throws {TypeError} if `env` or the binding is missing.
 */
export function getLimiter(env: RateLimiterEnv): Limiter {
  let limiter = limiters.get(env?.RATE_LIMITER);
  if (limiter === undefined) {
    limiter = new Limiter(requireNamespace(env, "RATE_LIMITER"));
    limiters.set(env.RATE_LIMITER, limiter);
  }
  return limiter;
}

export class Limiter {
  readonly fallback: Fallback;
  readonly #namespace: FetchNamespace;
  /** Undefined for a namespace that this package did not create, to which checks are sent individually. */
  readonly #route: BindingRoute | undefined;
  readonly #timeoutMs: number;
  readonly #queue: Queue<PendingCheck>;
  /** The current outage and the error that caused it. Undefined if the last request got a decision. */
  #outage: { error: unknown; untilMs: number } | undefined;
  #nextProbeMs = 0;

  constructor(namespace: FetchNamespace) {
    this.#namespace = namespace;
    this.#route = ObjectNamespace.getRoute(namespace);
    this.#timeoutMs = this.#route?.cluster.settings.timeoutMs ?? DEFAULT_TIMEOUT_MS;
    this.#queue = new Queue(BATCHES, this.#timeoutMs, (batch, deadlineMs) => this.#sendBatch(batch, deadlineMs));
    this.fallback = new Fallback(this.#route);
  }

  /** @throws {TypeError} if this package did not create the namespace. */
  get route(): BindingRoute {
    if (this.#route === undefined) throw new TypeError("env.RATE_LIMITER must be a binding of durableObjects(…)");
    return this.#route;
  }

  /** Decides one check. The promise is rejected only for programming or configuration errors. */
  check(check: Check, ctx?: WaitUntil): Promise<RateLimitResult> {
    return new Promise((resolve, reject) => {
      if (check.cost === null) return resolve(uncountedDenial());
      const pending = { check, json: JSON.stringify(check), ctx, resolve, reject };
      if (this.#shouldBypassCluster(check, ctx)) return this.#fail(pending, this.#outage?.error);
      if (this.#route === undefined) {
        // The failure of one Cloudflare object implies nothing about other objects, so it does not start an outage.
        this.post("check", check).then(
          (reply) => this.#settle(pending, reply),
          (error) => this.#fail(pending, error),
        );
      } else if (!this.#queue.add(pending, pending.json.length)) {
        this.#fail(pending, TOO_MANY_CALLS);
      }
    });
  }

  /**
   * Decides an atomic batch of checks, or a reservation. The promise is rejected only for programming or configuration
   * errors.
   */
  async checkAll(path: "/check/batch" | "/reserve", body: AtomicBody, ctx?: WaitUntil): Promise<Decision> {
    const { route } = this;
    const checks = "checks" in body ? body.checks : [body];
    const ttlMs = path === "/reserve" ? (body.ttlMs ?? DEFAULT_TTL_MS) : undefined;
    const options = { listsResults: "checks" in body, ttlMs, ctx };
    if (checks.some(({ cost }) => cost === null)) return { result: uncountedDenial() };
    if (this.#shouldBypassCluster(checks[0]!, ctx)) return this.fallback.decide(checks, this.#outage?.error, options);
    const request = route.buildPost(path, JSON.stringify(body));
    try {
      const reply = await this.#observe(route.cluster.send(request));
      const result = parseResult("check", reply);
      this.fallback.cachePolicies(checks, reply);
      return { result, id: (reply.body as { reservation?: string }).reservation };
    } catch (error) {
      // The first response was lost, and its reservation ended before the retry.
      const isLost = error instanceof TallykeepError && error.code === "reservation_expired";
      if (!isLost && !isUndecided(error)) throw error;
      // Nobody can commit a reservation whose response was lost, so the cluster bills it only through its expiry.
      const mayBeBilled = request.mayBeApplied && (path !== "/reserve" || body.onExpiry === "charge");
      return this.fallback.decide(checks, error, { ...options, mayBeBilled });
    }
  }

  /** Sends a single request for one limiter, without batching or fallback. */
  async post(endpoint: "check" | "charge" | "refund" | "reset", body: Check): Promise<Reply> {
    const json = JSON.stringify(body);
    if (this.#route === undefined) {
      return postToObject(this.#namespace, `${body.type}:${body.identifier}`, `https://rate-limiter/${endpoint}`, json);
    }
    return parseReply(await this.#route.post(`/${endpoint}`, json));
  }

  async #sendBatch(batch: PendingCheck[], deadlineMs: number): Promise<void> {
    const request = this.#buildBatch(batch.map(({ json }) => json).join(","));
    try {
      // The batch expired in the queue, perhaps because the process was busy. This does not indicate an outage.
      if (performance.now() >= deadlineMs) throw timeoutError();
      // An outage may have started while the batch was queued. In a Worker, batches never wait, and this batch is the
      // probe.
      if (this.#isInOutage() && !IS_WORKERS) throw this.#outage?.error;
      const reply = await this.#observe(this.route.cluster.sendNow(request, deadlineMs));
      const checks = batch.map(({ check }) => check);
      this.fallback.cachePolicies(checks, reply);
      batch.forEach((pending, index) => this.#settle(pending, batchItem(reply, index), request));
    } catch (error) {
      for (const pending of batch) this.#fail(pending, error, request);
    }
  }

  #buildBatch(checks: string): WireRequest {
    return this.route.buildPost("/check/batch", `{"checks":[${checks}]}`);
  }

  #settle(pending: PendingCheck, reply: Reply, request?: WireRequest): void {
    try {
      pending.resolve(parseResult("check", reply));
      this.fallback.failures.recordSuccess();
    } catch (error) {
      this.#fail(pending, error, request);
    }
  }

  #fail({ check, ctx, resolve, reject }: PendingCheck, error: unknown, request?: WireRequest): void {
    if (!isUndecided(error)) reject(error);
    else resolve(this.fallback.decide([check], error, { ctx, mayBeBilled: request?.mayBeApplied }).result);
  }

  /** Awaits a response, and records whether the request starts or ends an outage. */
  async #observe(response: Promise<{ status: number; text: string }>): Promise<Reply> {
    try {
      const reply = parseReply(await response);
      this.#outage = undefined;
      return reply;
    } catch (error) {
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
    const deadlineMs = nowMs + this.#timeoutMs;
    this.#nextProbeMs = deadlineMs + PROBE_PAUSE_MS;
    this.#outage!.untilMs = Math.max(this.#outage!.untilMs, this.#nextProbeMs);
    // Without `ctx`, a Worker drops background work once it has responded, so the check itself serves as the probe.
    if (IS_WORKERS && ctx === undefined) return false;
    const pause = () => {
      this.#nextProbeMs = performance.now() + PROBE_PAUSE_MS;
    };
    const probe = this.#buildBatch(JSON.stringify({ type, identifier, ...PROBE }));
    const probed = this.#observe(this.route.cluster.sendNow(probe, deadlineMs)).then(pause, pause);
    ctx?.waitUntil(probed);
    return true;
  }
}
