/** Decides the checks of one binding in the cluster or, if that fails, with the fallback (docs/guide/clients.md). */

import { type Check, type RateLimitResult, uncountedDenial, parseResult } from "./check.js";
import type { BindingRoute } from "../transport/cluster.js";
import { type FetchNamespace, requireNamespace, postToObject, type RateLimiterEnv } from "../env.js";
import { isUndecided, batchItem, type Reply, parseReply, TallykeepError, timeoutError } from "../error.js";
import { type Decision, Fallback } from "./fallback.js";
import { ObjectNamespace } from "../durable-objects/namespace.js";
import { DEFAULT_TIMEOUT_MS } from "../options.js";
import { IS_WORKERS } from "../util/platform.js";
import { BATCHES, Queue, tooManyCalls } from "../transport/queue.js";

/** How long checks bypass the cluster after a request got no decision. */
const OUTAGE_MS = 5_000;
/** Minimum interval between two probes, which test whether an outage has ended. */
const PROBE_PAUSE_MS = 100;
/**
 * The limit and cost of a probe. They are valid even if those of the check that triggers the probe are not, so a
 * working cluster always returns a decision.
 */
const PROBE = { config: { requests: 1, windowMs: 1_000, name: "probe" }, cost: 0 };
/** Created once, so that a flood of calls does not pay for a stack trace each. */
const TOO_MANY_CALLS = tooManyCalls();

/** A check that is waiting for its batch to be sent. */
interface PendingCheck {
  readonly check: Check;
  readonly json: string;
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
    this.fallback = new Fallback(this.#route?.cluster.settings);
  }

  /** @throws {TypeError} if this package did not create the namespace. */
  get route(): BindingRoute {
    if (this.#route === undefined) throw new TypeError("env.RATE_LIMITER must be a binding of durableObjects(…)");
    return this.#route;
  }

  /** Decides one check. The promise is rejected only for programming or configuration errors. */
  check(check: Check): Promise<RateLimitResult> {
    return new Promise((resolve, reject) => {
      if (check.cost === null) return resolve(uncountedDenial());
      if (this.#shouldBypassCluster(check)) return resolve(this.fallback.decide([check], this.#outage?.error).result);
      const pending = { check, json: JSON.stringify(check), resolve, reject };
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
  async checkAll(path: "/check/batch" | "/reserve", body: AtomicBody): Promise<Decision & { id?: string | undefined }> {
    const { route } = this;
    const checks = "checks" in body ? body.checks : [body];
    const options = { listsResults: "checks" in body, ttlMs: body.ttlMs };
    if (checks.some(({ cost }) => cost === null)) return { result: uncountedDenial() };
    if (this.#shouldBypassCluster(checks[0]!)) return this.fallback.decide(checks, this.#outage?.error, options);
    try {
      const reply = await this.#observe(route.post(path, JSON.stringify(body)));
      const result = parseResult("check", reply);
      this.fallback.cachePolicies(checks, reply);
      return { result, id: (reply.body as { reservation?: string }).reservation };
    } catch (error) {
      // The first response was lost, and its reservation ended before the retry.
      const isLost = error instanceof TallykeepError && error.code === "reservation_expired";
      if (!isLost && !isUndecided(error)) throw error;
      return this.fallback.decide(checks, error, options);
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
    try {
      // The batch expired in the queue, perhaps because the process was busy. This does not indicate an outage.
      if (performance.now() >= deadlineMs) throw timeoutError();
      // An outage may have started while the batch was queued. In a Worker, batches never wait, and this batch is the
      // probe.
      if (this.#isInOutage() && !IS_WORKERS) throw this.#outage?.error;
      const reply = await this.#postChecks(batch.map(({ json }) => json).join(","), deadlineMs);
      this.fallback.cachePolicies(
        batch.map(({ check }) => check),
        reply,
      );
      batch.forEach((pending, index) => this.#settle(pending, batchItem(reply, index)));
    } catch (error) {
      for (const pending of batch) this.#fail(pending, error);
    }
  }

  #postChecks(checks: string, deadlineMs: number): Promise<Reply> {
    const request = this.route.buildPost("/check/batch", `{"checks":[${checks}]}`);
    return this.#observe(this.route.cluster.sendNow(request, deadlineMs));
  }

  #settle(pending: PendingCheck, reply: Reply): void {
    try {
      pending.resolve(parseResult("check", reply));
      this.fallback.failures.recordSuccess();
    } catch (error) {
      this.#fail(pending, error);
    }
  }

  #fail({ check, resolve, reject }: PendingCheck, error: unknown): void {
    if (isUndecided(error)) resolve(this.fallback.decide([check], error).result);
    else reject(error);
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
  #shouldBypassCluster({ type, identifier }: Check): boolean {
    if (!this.#isInOutage()) return false;
    const nowMs = performance.now();
    if (nowMs < this.#nextProbeMs) return true;
    // Use timestamps rather than a flag, because a Worker may drop the probe without a result.
    const deadlineMs = nowMs + this.#timeoutMs;
    this.#nextProbeMs = deadlineMs + PROBE_PAUSE_MS;
    this.#outage!.untilMs = Math.max(this.#outage!.untilMs, this.#nextProbeMs);
    // A Worker drops background work as soon as it has responded, so there the check itself serves as the probe.
    if (IS_WORKERS) return false;
    const pause = () => {
      this.#nextProbeMs = performance.now() + PROBE_PAUSE_MS;
    };
    this.#postChecks(JSON.stringify({ type, identifier, ...PROBE }), deadlineMs).then(pause, pause);
    return true;
  }
}
