/**
 * In-process rate limit counters with bounded memory (docs/reference/client-behaviour.md). Times are in Unix
 * milliseconds.
 */

import type { EntryFields } from "./attached-entry.js";
import { type Check, type Cost, costForLimit, type Limit, type LimitResult, windowKey } from "./check.js";

/** Maximum number of counters in each of the two tables: per-identifier and shared. */
const COUNTS_MAX = 100_000;
/** Number of shared counters per limit. Identifiers share counters when the per-identifier table is full. */
const SHARED_COUNTS = 16_384;
/** Minimum interval between two sweeps for expired counters. */
const SWEEP_MS = 1_000;
const DAY_MS = 24 * 60 * 60 * 1000;
const PERIODS_MS = { day: DAY_MS, week: 7 * DAY_MS, month: 31 * DAY_MS, year: 366 * DAY_MS };

/** What {@link LocalCounts.take} has counted. */
export interface LocalHold {
  /**
   * Corrects the counts to the real cost. Limits that it omits keep the counted amount. However, if the work has
   * failed, those that a reserved cost names default to 0.
   * @returns An error that names the part of `cost` that is not billed, if there is one.
   */
  settle(cost: Cost | undefined, nowMs: number, hasFailed?: boolean, entry?: EntryFields): Error | undefined;
  /** Keeps the slots of `concurrency` limits for another ttl, unless they have expired. Returns that ttl. */
  renew(nowMs: number): number;
}

/** The counter of one identifier for one limit. */
interface Counter {
  /** The hash of the limit's name, algorithm and window. */
  readonly limitId: number;
  readonly name: string | undefined;
  /** Number of requests used. A token bucket stores requests times `windowMs`, so that refills are integers. */
  used: number;
  /** When a token bucket was last refilled. */
  refilledMs: number;
  /** When the window began. Unlike the end, which a `concurrency` limit postpones, this identifies the window. */
  startMs: number;
  /** When the window ends, or the bucket is full again. The counter has expired from then on. */
  endMs: number;
}

/** The cost that one check claims from one of its limits. */
interface Claim {
  readonly check: Check;
  readonly limit: Limit;
  readonly limitId: number;
  readonly windowMs: number;
  readonly cost: number;
  readonly claimedMs: number;
  /** The counter to charge, or undefined if both tables are full. */
  readonly count: Counter | undefined;
}

/** A bounded table of counters, keyed by hash. No counter is evicted before it expires. */
class CounterTable {
  readonly #counts = new Map<number, Counter[]>();
  #size = 0;
  #sweptMs = 0;

  get(hash: number): readonly Counter[] {
    return this.#counts.get(hash) ?? [];
  }

  find(hash: number, limitId: number): Counter | undefined {
    return this.get(hash).find((count) => count.limitId === limitId);
  }

  /** Inserts and returns the counter, or returns undefined if the table is full. */
  add(hash: number, count: Counter): Counter | undefined {
    if (this.#size === COUNTS_MAX) return undefined;
    this.#counts.set(hash, this.get(hash).concat(count));
    this.#size += 1;
    return count;
  }

  /** Deletes the counters under `hash` that have expired at `nowMs`. */
  prune(hash: number, nowMs: number): void {
    const counts = this.get(hash);
    if (counts.every(({ endMs }) => nowMs < endMs)) return;
    const live = counts.filter(({ endMs }) => nowMs < endMs);
    this.#size -= counts.length - live.length;
    if (live.length === 0) this.#counts.delete(hash);
    else this.#counts.set(hash, live);
  }

  /** Deletes expired counters if the table is full, at most once per {@link SWEEP_MS}. */
  sweep(nowMs: number): void {
    if (this.#size < COUNTS_MAX || Math.abs(nowMs - this.#sweptMs) < SWEEP_MS) return;
    this.#sweptMs = nowMs;
    for (const hash of this.#counts.keys()) this.prune(hash, nowMs);
  }
}

export class LocalCounts {
  readonly #own = new CounterTable();
  readonly #shared = new CounterTable();
  /** The hash seeds. They are generated on first use, because a Worker has no randomness outside a request. */
  #seeds: Uint32Array | undefined;

  /**
   * Counts checks in all of their limits, or in none. Returns the result of each limit of each check.
   * @param ttlMs How long a `concurrency` limit keeps its slots after the last one was taken or renewed.
   */
  take(
    checks: readonly { check: Check; limits: readonly Limit[] }[],
    nowMs: number,
    ttlMs: number,
  ): { results: LimitResult[][]; hold: LocalHold } {
    this.#own.sweep(nowMs);
    this.#shared.sweep(nowMs);
    const zones = new Map<string, string[]>();
    const claims = checks.map(({ check, limits }) =>
      limits.map((limit) => this.#claim(check, limit, this.#hash(toLimitKey(check, limit, zones)), nowMs, ttlMs)),
    );
    const all = claims.flat();
    const waitsMs = new Map(all.map((claim, index) => [claim, computeWaitMs(claim, all.slice(0, index), nowMs)]));
    const isAllowed = all.every((claim) => waitsMs.get(claim) === 0);
    const decide = (claim: Claim) => {
      if (isAllowed) add(claim, claim.cost, nowMs);
      return toLimitResult(claim, waitsMs.get(claim)!, nowMs);
    };
    const results = claims.map((some) => some.map(decide));
    const snapshots = all.map(({ count }) => count && { ...count });
    // Remove the counters that stayed empty, so that a check that counted nothing uses no memory.
    for (const { check } of checks) this.#own.prune(this.#hashIdentifier(check), nowMs);
    const hold: LocalHold = {
      settle: (cost, atMs, hasFailed) => {
        const actual = computeActualCost(checks, cost, hasFailed);
        for (const [index, claim] of all.entries()) this.#settle(claim, snapshots[index]!, actual, atMs);
        return undefined;
      },
      renew: (atMs) => {
        for (const [index, claim] of all.entries()) {
          if (isStillCounted(claim, snapshots[index]!, atMs)) keepSlots(claim, atMs);
        }
        return ttlMs;
      },
    };
    return { results, hold };
  }

  /** Returns true if the check's identifier has its own counter, rather than a shared counter or none. */
  hasOwnCounter(check: Check): boolean {
    return this.#own.get(this.#hashIdentifier(check)).length > 0;
  }

  /** Refunds one request to an identifier's own fixed window. Returns false if there is nothing to refund. */
  refundOne(check: Check): boolean {
    const count = this.#own.get(this.#hashIdentifier(check)).find(({ used, endMs }) => used > 0 && Date.now() < endMs);
    if (count !== undefined) count.used -= 1;
    return count !== undefined;
  }

  /** Deletes an identifier's own counters, or only those of the limits with this name. */
  reset(check: Check, name?: string): void {
    const hash = this.#hashIdentifier(check);
    for (const count of this.#own.get(hash)) if (name === undefined || count.name === name) count.endMs = 0;
    this.#own.prune(hash, 0);
  }

  /** Finds or creates the counter of a check for one limit, and advances it to `nowMs`. */
  #claim(check: Check, limit: Limit, limitId: number, nowMs: number, ttlMs: number): Claim {
    const isConcurrency = limit.algorithm === "concurrency";
    // A newer cluster may list a kind of window whose length this client does not know.
    const windowMs = isConcurrency ? ttlMs : (limit.windowMs ?? PERIODS_MS[limit.period!] ?? DAY_MS);
    // A request takes one slot of a `concurrency` limit, unless the cost names that limit.
    const takesOneSlot = isConcurrency && typeof check.cost === "number" && check.cost > 0;
    const cost = takesOneSlot ? 1 : costForLimit(limit, check.cost, 1);
    const hash = this.#hashIdentifier(check);
    let count = this.#own.find(hash, limitId);
    if (count === undefined) {
      const slot = hash % SHARED_COUNTS;
      const shared = this.#shared.find(slot, limitId);
      // The identifier may have used the shared counter, so its own counter starts as a copy of it.
      const { name } = limit;
      const start = { limitId, name, used: 0, refilledMs: nowMs, startMs: nowMs, endMs: nowMs, ...shared };
      count = this.#own.add(hash, start) ?? shared ?? this.#shared.add(slot, start);
    }
    const claim = { check, limit, limitId, windowMs, cost, claimedMs: nowMs, count };
    if (count !== undefined) advance(claim, count, nowMs);
    return claim;
  }

  /**
   * Corrects a claim to its real cost.
   * @param snapshot The claim's counter, just after the claim was counted.
   */
  #settle(claim: Claim, snapshot: Counter, cost: Cost | undefined, nowMs: number): void {
    const { check, limit, limitId, windowMs } = claim;
    const real = limit.algorithm === "concurrency" ? 0 : costForLimit(limit, cost, claim.cost);
    if (real > claim.cost) return add(this.#claim(check, limit, limitId, nowMs, windowMs), real - claim.cost, nowMs);
    if (!isStillCounted(claim, snapshot, nowMs)) return;
    advance(claim, claim.count!, nowMs);
    const refilled = isBucket(limit) ? (Math.max(0, nowMs - claim.claimedMs) * limit.requests) / windowMs : 0;
    add(claim, Math.min(0, real - claim.cost + refilled), nowMs);
  }

  #hashIdentifier({ type, identifier }: Check): number {
    return this.#hash(`${type ?? ""}\0${identifier}`);
  }

  /** Returns a 52-bit hash. The random seeds keep attackers from choosing identifiers that share a counter. */
  #hash(text: string): number {
    this.#seeds ??= crypto.getRandomValues(new Uint32Array(2));
    let low = this.#seeds[0]!;
    let high = this.#seeds[1]!;
    for (let index = 0; index < text.length; index++) {
      low = mix(low ^ text.charCodeAt(index)) + high;
      high = mix(high ^ low);
    }
    return (high >>> 12) * 2 ** 32 + (mix(low) >>> 0);
  }
}

/**
 * Returns what identifies a limit's counter. A time zone is represented only by its position among those of the same
 * call, so that a new zone continues a count, while two zones in one call keep two counts.
 * @param zones The zones that the call has used so far, by identifier and limit.
 */
function toLimitKey({ type, identifier }: Check, limit: Limit, zones: Map<string, string[]>): string {
  const { name, period, timeZone = "UTC" } = limit;
  const key = `${type ?? ""}\0${name ?? ""}\0${windowKey(period ? { ...limit, timeZone: undefined } : limit)}`;
  if (period === undefined) return key;
  const used = [...(zones.get(`${key}\0${identifier}`) ?? []), timeZone];
  zones.set(`${key}\0${identifier}`, used);
  return `${key}\0${used.indexOf(timeZone)}`;
}

/** Returns the cost that a commit counts (docs/reference/counting.md, rule 13). */
function computeActualCost(
  checks: readonly { check: Check }[],
  stated: Cost | undefined,
  hasFailed = false,
): Cost | undefined {
  const named = checks.flatMap(({ check }) => Object.keys(check.cost ?? {}));
  const toWorkCost = (amount: number) => Object.fromEntries(named.map((name) => [name, amount]));
  if (typeof stated === "number") return stated > 0 && named.length > 0 ? toWorkCost(stated) : stated;
  return hasFailed ? { ...toWorkCost(0), ...stated } : stated;
}

/** The finalizer of MurmurHash3: each bit of the result depends on all bits of `value`. */
function mix(value: number): number {
  const once = Math.imul(value ^ (value >>> 16), 0x85ebca6b);
  const twice = Math.imul(once ^ (once >>> 13), 0xc2b2ae35);
  return twice ^ (twice >>> 16);
}

/** Returns the maximum number of requests that a limit allows at once. */
export function capacityOf({ requests, burst }: Limit): number {
  return requests === 0 ? 0 : (burst ?? requests);
}

function isBucket({ algorithm }: Limit): boolean {
  return algorithm === "token-bucket";
}

/** Returns the amount that one request adds to {@link Counter.used}. */
function unitsPerRequest({ limit, windowMs }: Claim): number {
  return isBucket(limit) ? windowMs : 1;
}

/** Advances a counter to `nowMs`: refills a token bucket, or resets an expired window. */
function advance({ limit }: Claim, count: Counter, nowMs: number): void {
  if (nowMs >= count.endMs) count.used = 0;
  if (!isBucket(limit)) return;
  count.used = Math.max(0, count.used - Math.max(0, nowMs - count.refilledMs) * limit.requests);
  count.refilledMs = nowMs;
}

/** Counts requests, or refunds them if `requests` is negative. */
function add(claim: Claim, requests: number, nowMs: number): void {
  const { count, limit, windowMs } = claim;
  if (count === undefined || requests === 0) return;
  count.used = Math.max(0, count.used + Math.round(requests * unitsPerRequest(claim)));
  if (isBucket(limit)) {
    count.endMs = nowMs + Math.ceil(count.used / limit.requests);
  } else if (nowMs >= count.endMs) {
    count.startMs = nowMs;
    count.endMs = nowMs + windowMs;
  } else if (requests > 0) {
    keepSlots(claim, nowMs);
  }
}

/** Postpones the end of a `concurrency` limit's window. Its slots expire together, which bounds the memory. */
function keepSlots({ count, limit, windowMs }: Claim, nowMs: number): void {
  if (limit.algorithm === "concurrency") count!.endMs = Math.max(count!.endMs, nowMs + windowMs);
}

/** Returns false if a claim was counted in an earlier window, or its bucket has refilled since the `snapshot`. */
function isStillCounted({ count, limit }: Claim, snapshot: Counter, nowMs: number): boolean {
  if (isBucket(limit)) return nowMs < snapshot.endMs;
  return count!.startMs === snapshot.startMs && nowMs < count!.endMs;
}

/**
 * Returns how long to wait until the claim fits into its limit, or 0 if it fits now.
 * @param earlier The preceding claims of the same call, which may use the same counter.
 */
function computeWaitMs(claim: Claim, earlier: readonly Claim[], nowMs: number): number {
  const { count, limit, windowMs } = claim;
  if (count === undefined) return SWEEP_MS;
  if (limit.requests === 0) return windowMs;
  const claimed = earlier.reduce((sum, other) => sum + (other.count === count ? other.cost : 0), 0);
  // A cost of 0 tests whether one request would be allowed.
  const requested = claimed + Math.max(claim.cost, 1);
  const excess = count.used - (capacityOf(limit) - requested) * unitsPerRequest(claim);
  if (excess <= 0) return 0;
  if (isBucket(limit)) return Math.ceil(excess / limit.requests);
  return nowMs < count.endMs ? count.endMs - nowMs : windowMs;
}

function toLimitResult(claim: Claim, waitMs: number, nowMs: number): LimitResult {
  const { count, limit, windowMs } = claim;
  const capacity = capacityOf(limit);
  const remaining = count === undefined ? 0 : Math.max(0, capacity - Math.ceil(count.used / unitsPerRequest(claim)));
  const unusedMs = isBucket(limit) ? nowMs : nowMs + windowMs;
  const resetTime = count !== undefined && nowMs < count.endMs ? count.endMs : unusedMs;
  const result = { name: limit.name ?? null, limit: capacity, allowed: waitMs === 0, remaining, resetTime };
  return waitMs === 0 ? result : { ...result, retryAfterMs: waitMs };
}
