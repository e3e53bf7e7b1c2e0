/** Decides checks locally when the cluster returns no decision (docs/guide/clients.md, "If no decision arrives"). */

import {
  type Check,
  costForLimit,
  hasUnknownName,
  type Limit,
  type LimitResult,
  type RateLimitResult,
  uncountedDenial,
} from "./check.js";
import { batchItem, type Reply } from "../error.js";
import { FailureLog } from "../util/failure-log.js";
import { capacityOf, LocalCounts, type Settle } from "./local-counts.js";
import type { Settings } from "../options.js";

/** Maximum number of cached policies, and of cached identifiers with exceptions. */
const CACHED_MAX = 10_000;
const DEFAULT_TTL_MS = 60_000;

/** An element of a response's `policies` field: the limits of a type, or the exception for one identifier. */
interface Policy {
  type: string;
  identifier?: string | undefined;
  limits: Limit[];
  expiresTime?: number | undefined;
}

export interface Decision {
  readonly result: RateLimitResult;
  /** Corrects the local counters to the real cost. Set only if the checks were counted locally. */
  readonly settle?: Settle;
}

export class Fallback {
  readonly counts = new LocalCounts();
  readonly failures = new FailureLog("a check got no decision", "checks got no decision");
  readonly #settings: Settings | undefined;
  /** The cached policies, keyed by type. */
  readonly #policies = new Map<string, Policy>();
  /** The cached exceptions, keyed by {@link toKey}. The first unexpired exception applies. */
  readonly #exceptions = new Map<string, Policy[]>();

  /** @param settings Undefined for a namespace that this package did not create. The defaults apply then. */
  constructor(settings: Settings | undefined) {
    this.#settings = settings;
  }

  /** Caches the policies and exceptions that the cluster applied to these checks. */
  cachePolicies(checks: readonly Check[], reply: Reply): void {
    const { policies } = Object(reply.body) as { policies?: Policy[] };
    if (!Array.isArray(policies)) return;
    if (this.#exceptions.size > 0) {
      checks.forEach((check, index) => {
        const isDecided = "allowed" in Object(batchItem(reply, index).body);
        if (check.config === undefined && isDecided) this.#exceptions.delete(toKey(check));
      });
    }
    const listed = new Map<string, Policy[]>();
    for (const policy of policies) {
      if (typeof policy.identifier !== "string") putBounded(this.#policies, policy.type, policy);
      else listed.set(toKey(policy), [...(listed.get(toKey(policy)) ?? []), policy]);
    }
    for (const [key, exceptions] of listed) putBounded(this.#exceptions, key, exceptions);
  }

  /**
   * Decides checks atomically: either all are counted, or none.
   * @param error The reason why the cluster returned no decision.
   */
  decide(
    checks: readonly Check[],
    error: unknown,
    { listsResults = false, ttlMs = DEFAULT_TTL_MS }: { listsResults?: boolean; ttlMs?: number | undefined } = {},
  ): Decision {
    this.failures.recordFailure(error);
    const nowMs = Date.now();
    const mode = this.#settings?.fallback ?? "local";
    const known = checks.map((check) => this.#findLimits(check, nowMs));
    const isNeverAllowed = checks.some((check, index) => this.#isNeverAllowed(check, known[index] ?? []));
    if (mode === "refuse" || isNeverAllowed || (mode === "local" && known.includes(undefined))) {
      return { result: uncountedDenial() };
    }
    const limited = checks.map((check, index) => ({ check, limits: mode === "allow" ? [] : known[index]! }));
    const { results: byLimit, settle } = this.counts.take(limited, nowMs, ttlMs);
    const results = byLimit.map((limits) => combineLimitResults(limits, nowMs));
    const { limits, ...summary } = strictest(results);
    const details = listsResults ? { results } : limits && { limits };
    return { result: { ...summary, ...details, counted: false }, settle };
  }

  /**
   * Returns true if the cluster would deny the cost regardless of its counters. The limit names of a shadow policy are
   * unknown, so they are not compared.
   */
  #isNeverAllowed({ type, cost }: Check, limits: Limit[]): boolean {
    // An exception may omit a limit name that its policy defines.
    const named = [...limits, ...(this.#policies.get(type)?.limits ?? [])];
    return limits.some((limit) => exceedsCapacity(cost, limit)) || (limits.length > 0 && hasUnknownName(cost, named));
  }

  /** Returns the limits that apply to a check, or undefined if they are unknown. */
  #findLimits(check: Check, nowMs: number): Limit[] | undefined {
    if (check.config !== undefined) return [check.config].flat();
    const exception = this.#exceptions.get(toKey(check))?.find(({ expiresTime }) => nowMs < (expiresTime ?? Infinity));
    const policy = exception ?? this.#policies.get(check.type);
    const limits = policy?.limits.map(withoutNulls) ?? this.#settings?.fallbackLimit;
    return limits && [limits].flat();
  }
}

function putBounded<Value>(cache: Map<string, Value>, key: string, value: Value): void {
  cache.set(key, value);
  if (cache.size > CACHED_MAX) cache.delete(cache.keys().next().value!);
}

function toKey({ type, identifier }: Pick<Policy, "type" | "identifier">): string {
  return `${type}\0${identifier}`;
}

function withoutNulls(limit: Limit): Limit {
  return Object.fromEntries(Object.entries(limit).filter(([, value]) => value !== null)) as Limit;
}

/** Returns true if the limit could never allow this cost. A plain number does not apply to a `concurrency` limit. */
function exceedsCapacity(cost: Check["cost"], limit: Limit): boolean {
  if (limit.algorithm === "concurrency" && typeof cost === "number") return false;
  return costForLimit(limit, cost, 1) > Math.max(1, capacityOf(limit));
}

function combineLimitResults(limits: LimitResult[], nowMs: number): RateLimitResult {
  // This is the result in the guide's section "Error Handling".
  if (limits.length === 0) return { allowed: true, remaining: 0, resetTime: nowMs + 60_000 };
  const { name, ...result } = strictest(limits);
  return limits.length === 1 ? result : { ...result, limits };
}

/**
 * Returns the denial with the longest wait or, if all results are allowed, the result with the fewest remaining
 * requests.
 */
function strictest<Result extends RateLimitResult>(results: readonly Result[]): Result {
  const denials = results.filter(({ allowed }) => !allowed);
  if (denials.length > 0) return denials.reduce((a, b) => (b.retryAfter! >= a.retryAfter! ? b : a));
  return results.reduce((a, b) => (b.remaining < a.remaining ? b : a));
}
