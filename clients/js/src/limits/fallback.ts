/** Decides checks locally when the cluster returns no decision (docs/guide/clients.md, "If no decision arrives"). */

import type { Check, Cost, Limit, LimitResult, RateLimitResult } from "./check.js";
import { costForLimit, hasUnknownName, listAmounts, mapCost, selectConsulted, uncountedDenial } from "./check.js";
import type { WaitUntil } from "../env.js";
import { batchItem, type Reply } from "../error.js";
import { FailureLog } from "../util/failure-log.js";
import { capacityOf, LocalCounts, type Settle } from "./local-counts.js";
import type { Settings } from "../options.js";
import { UsageReports } from "./reports.js";
import type { BindingRoute } from "../transport/cluster.js";

/** Maximum number of cached policies, and of cached identifiers with exceptions. */
const CACHED_MAX = 10_000;
export const DEFAULT_TTL_MS = 60_000;

/** An element of a response's `policies` field: the limits of a type, or those that result for an identifier. */
interface Policy {
  type: string;
  identifier?: string | undefined;
  limits: Limit[];
  /** Whether requests are billed, which is possible even without `limits`. */
  metered?: boolean;
  expiresTime?: number | undefined;
}

interface DecideOptions {
  listsResults?: boolean;
  /** Set for a reservation, which is reported only when it is settled. */
  ttlMs?: number | undefined;
  /** Whether the cluster may bill the request although no decision arrived. It is then not reported. */
  mayBeBilled?: boolean | undefined;
  ctx?: WaitUntil | undefined;
}

export interface Decision {
  readonly result: RateLimitResult;
  /** The id of the reservation, if the cluster has made one. */
  readonly id?: string | undefined;
  /** Corrects the local counters to the real cost, and reports it. Set only if the checks were counted locally. */
  readonly settle?: Settle;
}

export class Fallback {
  readonly counts = new LocalCounts();
  readonly failures = new FailureLog("a check got no decision", "checks got no decision");
  readonly reports: UsageReports | undefined;
  readonly #settings: Settings | undefined;
  /** The cached policies, keyed by type. */
  readonly #policies = new Map<string, Policy>();
  /** The cached exceptions, keyed by {@link toKey}. The first unexpired exception applies. */
  readonly #exceptions = new Map<string, Policy[]>();

  /** @param route Undefined for a namespace that this package did not create. The defaults apply then. */
  constructor(route: BindingRoute | undefined) {
    this.#settings = route?.cluster.settings;
    this.reports = route && new UsageReports(route);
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
  decide(checks: readonly Check[], error: unknown, { listsResults, ttlMs, mayBeBilled, ctx }: DecideOptions): Decision {
    this.failures.recordFailure(error);
    const nowMs = Date.now();
    const mode = this.#settings?.fallback ?? "local";
    const policies = checks.map((check) => this.#findPolicy(check, nowMs));
    const known = checks.map((check, index) => this.#findLimits(check, policies[index]));
    const isNeverAllowed = checks.some((check, index) => isCostInvalid(check, known[index] ?? []));
    if (mode === "deny" || isNeverAllowed || (mode === "local" && known.includes(undefined))) {
      return { result: uncountedDenial() };
    }
    const limited = checks.map((check, index) => {
      return { check, limits: mode === "allow" ? [] : selectConsulted(known[index]!, check.cost) };
    });
    const { results: byLimit, settle: correctCounts } = this.counts.take(limited, nowMs, ttlMs ?? DEFAULT_TTL_MS);
    const results = byLimit.map((limits) => combineLimitResults(limits, nowMs));
    const { limits, ...summary } = strictest(results);
    const details = listsResults ? { results } : limits && { limits };
    const report = (actual?: Cost) => {
      for (const [index, check] of checks.entries()) {
        const policy = policies[index];
        if (mayBeBilled || check.config !== undefined || (policy && !policy.metered)) continue;
        // No limits are listed for an unlimited identifier, which is billed in those of its type.
        const billed = (policy?.limits.length ? policy : this.#policies.get(check.type))?.limits ?? [];
        for (const cost of computeCharges(check.cost ?? 1, actual, billed)) this.reports?.add(check, cost, nowMs, ctx);
      }
    };
    if (summary.allowed && ttlMs === undefined) report();
    const settle: Settle = (cost, atMs) => {
      correctCounts(cost, atMs);
      report(cost);
    };
    return { result: { ...summary, ...details, counted: false }, settle };
  }

  #findPolicy(check: Check, nowMs: number): Policy | undefined {
    const exception = this.#exceptions.get(toKey(check))?.find(({ expiresTime }) => nowMs < (expiresTime ?? Infinity));
    return exception ?? this.#policies.get(check.type);
  }

  /** Returns the limits that apply to a check, or undefined if they are unknown. */
  #findLimits(check: Check, policy: Policy | undefined): Limit[] | undefined {
    const limits = check.config ?? policy?.limits.map(withoutNulls) ?? this.#settings?.fallbackLimit;
    return limits && [limits].flat();
  }
}

/**
 * Returns true if the cluster would deny the cost regardless of its counters. The limit names of a shadow policy are
 * unknown, so they are not compared.
 */
function isCostInvalid({ cost }: Check, limits: Limit[]): boolean {
  return limits.some((limit) => exceedsCapacity(cost, limit)) || (limits.length > 0 && hasUnknownName(cost, limits));
}

/**
 * Returns the charges that together bill a settled request (docs/reference/counting.md, rule 16).
 * @param limits Empty if the client does not know them.
 */
function computeCharges(reserved: Cost, actual: Cost | undefined, limits: Limit[]): Cost[] {
  if (actual === undefined) return [reserved];
  const metered = limits.filter((limit) => limit.metered);
  const consulted = selectConsulted(metered, reserved);
  const computeCost = (limit: Limit) => {
    if (typeof actual === "number") return consulted.includes(limit) ? actual : 0;
    return costForLimit(limit, actual, costForLimit(limit, reserved, 0));
  };
  if (metered.length > 0) return metered.map((limit) => ({ [limit.name!]: computeCost(limit) }));
  const hasCost = listAmounts(reserved).some((amount) => amount > 0);
  if (typeof actual === "number") return [mapCost(reserved, (amount) => (amount > 0 || !hasCost ? actual : 0))];
  if (typeof reserved === "object") return [{ ...reserved, ...actual }];
  // Only a number reaches limits with unknown names. It must not exceed the cost in any named limit.
  const common = Math.min(reserved, ...listAmounts(actual));
  return [common, mapCost(actual, (amount) => amount - common)];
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
  // Credits may cover a cost above the allowance.
  if (limit.metered && limit.period !== undefined) return false;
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
