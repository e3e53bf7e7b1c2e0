/** Decides checks for which no decision has arrived (docs/guide/clients.md, "If no decision arrives"). */

import {
  type Check,
  costIn,
  hasUnknownName,
  type Limit,
  type LimitResult,
  type RateLimitResult,
  refused,
} from "./check.js";
import { itemOf, type Reply } from "../error.js";
import { FailureLog } from "../util/failure-log.js";
import { capacityOf, LocalCounts, type Settle } from "./local-counts.js";
import type { Settings } from "../options.js";

/** The most policies, and the most identifiers with exceptions, that are remembered. */
const REMEMBERED_MAX = 10_000;
const DEFAULT_TTL_MS = 60_000;

/** An element of an answer's `policies`: the limits of a type, or an identifier's exception. */
interface Policy {
  type: string;
  identifier?: string | undefined;
  limits: Limit[];
  expiresTime?: number | undefined;
}

export interface Decision {
  readonly result: RateLimitResult;
  /** Corrects the count in the process, if that has admitted the checks. */
  readonly settle?: Settle;
}

export class Fallback {
  readonly counts = new LocalCounts();
  readonly failures = new FailureLog("a check got no decision", "checks got no decision");
  readonly #settings: Settings | undefined;
  /** By type. */
  readonly #policies = new Map<string, Policy>();
  /** By {@link keyOf}. The first that has not expired applies. */
  readonly #exceptions = new Map<string, Policy[]>();

  /** @param settings Undefined for a foreign namespace, which has the defaults. */
  constructor(settings: Settings | undefined) {
    this.#settings = settings;
  }

  /** Remembers the limits that the cluster has applied to these checks. */
  learn(checks: readonly Check[], reply: Reply): void {
    const { policies } = Object(reply.body) as { policies?: Policy[] };
    if (!Array.isArray(policies)) return;
    if (this.#exceptions.size > 0) {
      checks.forEach((check, index) => {
        const isDecided = "allowed" in Object(itemOf(reply, index).body);
        if (check.config === undefined && isDecided) this.#exceptions.delete(keyOf(check));
      });
    }
    const listed = new Map<string, Policy[]>();
    for (const policy of policies) {
      if (typeof policy.identifier !== "string") remember(this.#policies, policy.type, policy);
      else listed.set(keyOf(policy), [...(listed.get(keyOf(policy)) ?? []), policy]);
    }
    for (const [key, exceptions] of listed) remember(this.#exceptions, key, exceptions);
  }

  /**
   * Decides checks together: all are counted, or none.
   * @param error Why no decision has arrived.
   */
  decide(
    checks: readonly Check[],
    error: unknown,
    { listsResults = false, ttlMs = DEFAULT_TTL_MS }: { listsResults?: boolean; ttlMs?: number | undefined } = {},
  ): Decision {
    this.failures.failed(error);
    const nowMs = Date.now();
    const mode = this.#settings?.fallback ?? "local";
    const known = checks.map((check) => this.#limitsOf(check, nowMs));
    const isHopeless = checks.some((check, index) => this.#isHopeless(check, known[index] ?? []));
    if (mode === "refuse" || isHopeless || (mode === "local" && known.includes(undefined))) {
      return { result: refused() };
    }
    const limited = checks.map((check, index) => ({ check, limits: mode === "allow" ? [] : known[index]! }));
    const { results: byLimit, settle } = this.counts.take(limited, nowMs, ttlMs);
    const results = byLimit.map((limits) => resultOfLimits(limits, nowMs));
    const { limits, ...summary } = deciding(results);
    const details = listsResults ? { results } : limits && { limits };
    return { result: { ...summary, ...details, counted: false }, settle };
  }

  /** Whether the cluster would refuse the cost, whatever it has counted. A shadow policy does not tell its names. */
  #isHopeless({ type, cost }: Check, limits: Limit[]): boolean {
    // An exception may lack a name of its policy.
    const named = [...limits, ...(this.#policies.get(type)?.limits ?? [])];
    return limits.some((limit) => exceeds(cost, limit)) || (limits.length > 0 && hasUnknownName(cost, named));
  }

  /** Undefined if they are not known. */
  #limitsOf(check: Check, nowMs: number): Limit[] | undefined {
    if (check.config !== undefined) return [check.config].flat();
    const exception = this.#exceptions.get(keyOf(check))?.find(({ expiresTime }) => nowMs < (expiresTime ?? Infinity));
    const policy = exception ?? this.#policies.get(check.type);
    const limits = policy?.limits.map(withoutNulls) ?? this.#settings?.fallbackLimit;
    return limits && [limits].flat();
  }
}

function remember<Value>(known: Map<string, Value>, key: string, value: Value): void {
  known.set(key, value);
  if (known.size > REMEMBERED_MAX) known.delete(known.keys().next().value!);
}

function keyOf({ type, identifier }: Pick<Policy, "type" | "identifier">): string {
  return `${type}\0${identifier}`;
}

function withoutNulls(limit: Limit): Limit {
  return Object.fromEntries(Object.entries(limit).filter(([, value]) => value !== null)) as Limit;
}

/** Whether a limit could never admit this cost. A number is no cost of a `concurrency` limit. */
function exceeds(cost: Check["cost"], limit: Limit): boolean {
  if (limit.algorithm === "concurrency" && typeof cost === "number") return false;
  return costIn(limit, cost, 1) > Math.max(1, capacityOf(limit));
}

function resultOfLimits(limits: LimitResult[], nowMs: number): RateLimitResult {
  // As the guide's "Error Handling" has it.
  if (limits.length === 0) return { allowed: true, remaining: 0, resetTime: nowMs + 60_000 };
  const { name, ...result } = deciding(limits);
  return limits.length === 1 ? result : { ...result, limits };
}

/** Of the results that refuse, the one with the longest wait; or else the one with the fewest requests left. */
function deciding<Result extends RateLimitResult>(results: readonly Result[]): Result {
  const refusing = results.filter(({ allowed }) => !allowed);
  if (refusing.length > 0) return refusing.reduce((a, b) => (b.retryAfter! >= a.retryAfter! ? b : a));
  return results.reduce((a, b) => (b.remaining < a.remaining ? b : a));
}
