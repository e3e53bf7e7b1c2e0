/** A limiter in memory, with the fixed windows of a cluster. */

import { notInMemory, Problem } from "./memory-problem.js";
import {
  checkConfig, checkCost, type Cost, type LimitResult, type Limits, type RateLimitConfig, type RateLimitResult, windowOf,
} from "./rate-limit.js";

interface Window {
  count: number;
  startMs: number;
  /** The latest end that an answer has told. */
  endMs: number;
}

/** A window, and the limit that it belongs to. */
interface Count {
  limit: RateLimitConfig;
  /** Whether only single limits without a name have counted here. As in the guide, the next may bring another window. */
  isGuide: boolean;
  window: Window;
}

/** A request to count, as the body of a check has it. */
interface Counted {
  identifier?: unknown;
  config: Limits;
  cost?: Cost;
}

/** The result of one limit, and the window to store. */
interface Ruling {
  result: LimitResult;
  window: Window | undefined;
}

/** The windows of one object. */
export class MemoryLimiter {
  /** By identifier. */
  readonly #counts = new Map<unknown, Count[]>();

  /** Counts a request in all of its limits, or in none. A charge is always counted. */
  count({ identifier, config, cost = 1 }: Counted, isCharge: boolean, nowMs: number): RateLimitResult {
    const limits = [checkConfig(config)].flat();
    checkCost("cost", cost);
    const counts = this.#live(identifier, nowMs);
    const isGuide = limits.length === 1 && limits[0]!.name === undefined;
    const countOf = (limit: RateLimitConfig) =>
      counts.find((one) => one.limit.name === limit.name && windowOf(one.limit) === windowOf(limit)) ??
      counts.find((one) => isGuide && one.isGuide);
    const costOf = ({ name }: RateLimitConfig) => costIn(cost, name, isCharge ? 0 : 1);
    refuseUnsupported(limits);
    refuseImpossible(limits, cost, isCharge ? () => 0 : costOf);
    const rule = (limit: RateLimitConfig, own: number) => take(countOf(limit)?.window, limit, own, isCharge, nowMs);
    let rulings = limits.map((limit) => rule(limit, costOf(limit)));
    if (rulings.some(({ result }) => !result.allowed)) {
      rulings = rulings.map((ruling, index) => (ruling.result.allowed ? rule(limits[index]!, 0) : ruling));
    }
    for (const [index, { window }] of rulings.entries()) {
      if (window === undefined) continue;
      const limit = limits[index]!;
      const old = countOf(limit);
      if (old === undefined) counts.push({ limit, isGuide, window });
      else Object.assign(old, { limit, isGuide: isGuide && old.isGuide, window });
    }
    this.#counts.set(identifier, counts);
    const results = rulings.map(({ result }) => result);
    const { name, limit, ...decided } = deciding(results);
    return results.length === 1 ? decided : { ...decided, limits: results };
  }

  /** Returns how many requests were given back. */
  refund({ identifier, amount }: { identifier?: unknown; amount?: unknown }, nowMs: number): number {
    checkCost("amount", amount as Cost);
    const given = this.#live(identifier, nowMs).map(({ limit: { name }, window }) => {
      const back = Math.min(window.count, costIn(amount as Cost, name, 0));
      window.count -= back;
      return back;
    });
    return Math.max(0, ...given);
  }

  reset({ identifier }: { identifier?: unknown }): void {
    this.#counts.delete(identifier);
  }

  #live(identifier: unknown, nowMs: number): Count[] {
    return (this.#counts.get(identifier) ?? []).filter(({ window }) => nowMs < window.endMs);
  }
}

/** The cost in the limit of this name. */
function costIn(cost: Cost, name: string | undefined, missing: number): number {
  return typeof cost === "number" ? cost : (cost[name ?? ""] ?? missing);
}

function refuseUnsupported(limits: readonly RateLimitConfig[]): void {
  for (const { windowMs, algorithm = "fixed-window" } of limits) {
    if (algorithm !== "fixed-window") throw notInMemory(`the algorithm ${algorithm}`);
    if (windowMs === undefined) throw notInMemory("a period");
  }
}

function refuseImpossible(
  limits: readonly RateLimitConfig[],
  cost: Cost,
  costOf: (limit: RateLimitConfig) => number,
): void {
  const unknown = Object.keys(cost).find((name) => !limits.some((limit) => limit.name === name));
  if (unknown !== undefined) throw new Problem(400, "unknown_limit", `no limit has the name "${unknown}"`);
  if (limits.some((limit) => costOf(limit) > Math.max(1, limit.requests))) {
    throw new Problem(400, "cost_exceeds_limit", "the cost is higher than the limit");
  }
}

function take(
  old: Window | undefined,
  { requests, windowMs = 0, name }: RateLimitConfig,
  cost: number,
  isCharge: boolean,
  nowMs: number,
): Ruling {
  const open = old !== undefined && nowMs < Math.min(old.endMs, old.startMs + windowMs) ? old : undefined;
  const { count: before, startMs, endMs } = open ?? { count: 0, startMs: nowMs, endMs: 0 };
  const resetTime = startMs + windowMs;
  const allowed = isCharge || before + Math.max(cost, 1) <= requests;
  const isCounted = allowed && cost > 0;
  const count = isCounted ? before + cost : before;
  const remaining = Math.max(0, requests - count);
  const wait = allowed ? {} : { retryAfter: Math.ceil((resetTime - nowMs) / 1000) };
  return {
    result: { name: name ?? null, limit: requests, allowed, remaining, resetTime, ...wait },
    window: isCounted || (open && endMs < resetTime) ? { count, startMs, endMs: Math.max(endMs, resetTime) } : undefined,
  };
}

/** Of the limits that refuse, the one with the longest wait; or else the one with the fewest requests left. */
function deciding(results: readonly LimitResult[]): LimitResult {
  const refusing = results.filter(({ allowed }) => !allowed);
  if (refusing.length > 0) return refusing.reduce((a, b) => (b.resetTime >= a.resetTime ? b : a));
  return results.reduce((a, b) => (b.remaining < a.remaining ? b : a));
}
