/** Gets the decisions of one binding: from the cluster, or else from the fallback (docs/guide/clients.md). */

import { type Check, type RateLimitResult, refused, resultOf } from "./check.js";
import type { Routes } from "../transport/cluster.js";
import { type FetchNamespace, namespaceOf, postToObject, type RateLimiterEnv } from "../env.js";
import { isUndecided, itemOf, type Reply, replyOf, TallykeepError, timeoutError } from "../error.js";
import { type Decision, Fallback } from "./fallback.js";
import { ObjectNamespace } from "../durable-objects/namespace.js";
import { DEFAULT_TIMEOUT_MS } from "../options.js";
import { IS_WORKERS } from "../util/platform.js";
import { BATCHES, Queue, tooManyCalls } from "../transport/queue.js";

/** How long an outage is known after a request got no decision. */
const OUTAGE_MS = 5_000;
/** The least time between two probes. */
const PROBE_PAUSE_MS = 100;
/** A probe is valid whatever is wrong with the check that starts it, so only a working cluster can answer it. */
const PROBE = { config: { requests: 1, windowMs: 1_000, name: "probe" }, cost: 0 };
/** Made once: a flood must not pay for a stack trace with each call. */
const TOO_MANY_CALLS = tooManyCalls();

/** A check that waits for its batch. */
interface Pending {
  readonly check: Check;
  readonly json: string;
  readonly resolve: (result: RateLimitResult) => void;
  readonly reject: (error: unknown) => void;
}

/** The body of checks that are counted together, or of a reservation. */
type Together = (Check | { checks: Check[] }) & { atomic?: true; ttlMs?: number | undefined; onExpiry?: unknown };

const limiters = new WeakMap<FetchNamespace, Limiter>();

/** @throws {TypeError} if `env` is missing or has no such binding. */
export function limiterOf(env: RateLimiterEnv): Limiter {
  let limiter = limiters.get(env?.RATE_LIMITER);
  if (limiter === undefined) {
    limiter = new Limiter(namespaceOf(env, "RATE_LIMITER"));
    limiters.set(env.RATE_LIMITER, limiter);
  }
  return limiter;
}

export class Limiter {
  readonly fallback: Fallback;
  readonly #namespace: FetchNamespace;
  /** Undefined for a foreign namespace, which gets each check by itself. */
  readonly #routes: Routes | undefined;
  readonly #timeoutMs: number;
  readonly #queue: Queue<Pending>;
  /** Why the last request got no decision. Undefined after one that did. */
  #outage: { error: unknown; untilMs: number } | undefined;
  #nextProbeMs = 0;

  constructor(namespace: FetchNamespace) {
    this.#namespace = namespace;
    this.#routes = ObjectNamespace.routesOf(namespace);
    this.#timeoutMs = this.#routes?.cluster.settings.timeoutMs ?? DEFAULT_TIMEOUT_MS;
    this.#queue = new Queue(BATCHES, this.#timeoutMs, (batch, deadlineMs) => this.#sendBatch(batch, deadlineMs));
    this.fallback = new Fallback(this.#routes?.cluster.settings);
  }

  /** @throws {TypeError} for a foreign namespace. */
  get routes(): Routes {
    if (this.#routes === undefined) throw new TypeError("env.RATE_LIMITER must be a binding of durableObjects(…)");
    return this.#routes;
  }

  /** Decides one check. Rejects only for mistakes. */
  check(check: Check): Promise<RateLimitResult> {
    return new Promise((resolve, reject) => {
      if (check.cost === null) return resolve(refused());
      if (this.#skipsCluster(check)) return resolve(this.fallback.decide([check], this.#outage?.error).result);
      const pending = { check, json: JSON.stringify(check), resolve, reject };
      if (this.#routes === undefined) {
        // The failure of one of Cloudflare's objects says nothing about the others, so it is no outage.
        this.post("check", check).then(
          (reply) => this.#settle(pending, reply),
          (error) => this.#fail(pending, error),
        );
      } else if (!this.#queue.add(pending, pending.json.length)) {
        this.#fail(pending, TOO_MANY_CALLS);
      }
    });
  }

  /** Decides checks that are counted together, or reserved. Rejects only for mistakes. */
  async together(path: "/check/batch" | "/reserve", body: Together): Promise<Decision & { id?: string | undefined }> {
    const { cluster, query } = this.routes;
    const checks = "checks" in body ? body.checks : [body];
    const options = { listsResults: "checks" in body, ttlMs: body.ttlMs };
    if (checks.some(({ cost }) => cost === null)) return { result: refused() };
    if (this.#skipsCluster(checks[0]!)) return this.fallback.decide(checks, this.#outage?.error, options);
    try {
      const reply = await this.#watch(cluster.send(cluster.post(path + query, JSON.stringify(body))));
      const result = resultOf("check", reply);
      this.fallback.learn(checks, reply);
      return { result, id: (reply.body as { reservation?: string }).reservation };
    } catch (error) {
      // The first answer was lost, and its reservation has ended before the retry.
      const isLost = error instanceof TallykeepError && error.code === "reservation_expired";
      if (!isLost && !isUndecided(error)) throw error;
      return this.fallback.decide(checks, error, options);
    }
  }

  /** Sends one request about one limiter, without a fallback. */
  async post(endpoint: "check" | "charge" | "refund" | "reset", body: Check): Promise<Reply> {
    const json = JSON.stringify(body);
    if (this.#routes === undefined) {
      return postToObject(this.#namespace, `${body.type}:${body.identifier}`, `https://rate-limiter/${endpoint}`, json);
    }
    const { cluster, query } = this.#routes;
    return replyOf(await cluster.send(cluster.post(`/${endpoint}${query}`, json)));
  }

  async #sendBatch(batch: Pending[], deadlineMs: number): Promise<void> {
    try {
      // It has waited too long, perhaps because the program was busy. That says nothing about the cluster.
      if (performance.now() >= deadlineMs) throw timeoutError();
      // An outage that became known while it waited. In a Worker no batch waits, and this one is the probe.
      if (this.#isOutageKnown() && !IS_WORKERS) throw this.#outage?.error;
      const reply = await this.#postChecks(batch.map(({ json }) => json).join(","), deadlineMs);
      this.fallback.learn(
        batch.map(({ check }) => check),
        reply,
      );
      batch.forEach((pending, index) => this.#settle(pending, itemOf(reply, index)));
    } catch (error) {
      for (const pending of batch) this.#fail(pending, error);
    }
  }

  #postChecks(checks: string, deadlineMs: number): Promise<Reply> {
    const { cluster, query } = this.routes;
    return this.#watch(cluster.sendNow(cluster.post(`/check/batch${query}`, `{"checks":[${checks}]}`), deadlineMs));
  }

  #settle(pending: Pending, reply: Reply): void {
    try {
      pending.resolve(resultOf("check", reply));
      this.fallback.failures.worked();
    } catch (error) {
      this.#fail(pending, error);
    }
  }

  #fail({ check, resolve, reject }: Pending, error: unknown): void {
    if (isUndecided(error)) resolve(this.fallback.decide([check], error).result);
    else reject(error);
  }

  /** Notes whether a request begins or ends an outage. */
  async #watch(answer: Promise<{ status: number; text: string }>): Promise<Reply> {
    try {
      const reply = replyOf(await answer);
      this.#outage = undefined;
      return reply;
    } catch (error) {
      // A full quota is reported at once, and other checks may still fit into it.
      const isOutage = isUndecided(error) && error.status !== 507;
      this.#outage = isOutage ? { error, untilMs: performance.now() + OUTAGE_MS } : undefined;
      if (IS_WORKERS) this.#nextProbeMs = performance.now() + PROBE_PAUSE_MS;
      throw error;
    }
  }

  #isOutageKnown(): boolean {
    return this.#outage !== undefined && performance.now() < this.#outage.untilMs;
  }

  /** Whether a check goes to the fallback at once. Starts a probe if one is due. */
  #skipsCluster({ type, identifier }: Check): boolean {
    if (!this.#isOutageKnown()) return false;
    const nowMs = performance.now();
    if (nowMs < this.#nextProbeMs) return true;
    // Times and not a flag, because a Worker may drop the probe without a result.
    const deadlineMs = nowMs + this.#timeoutMs;
    this.#nextProbeMs = deadlineMs + PROBE_PAUSE_MS;
    this.#outage!.untilMs = Math.max(this.#outage!.untilMs, this.#nextProbeMs);
    // A Worker would drop a probe in the background as soon as it has answered its request. So the check is the probe.
    if (IS_WORKERS) return false;
    const pause = () => {
      this.#nextProbeMs = performance.now() + PROBE_PAUSE_MS;
    };
    this.#postChecks(JSON.stringify({ type, identifier, ...PROBE }), deadlineMs).then(pause, pause);
    return true;
  }
}
