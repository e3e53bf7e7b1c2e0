/** The count in the process, in bounded memory (docs/guide/clients.md). Times are in milliseconds since the Unix epoch. */

import { type Check, type Cost, costIn, type Limit, type LimitResult, windowOf } from "./check.js";

/** The most counts of single identifiers, and the most shared ones. */
const COUNTS_MAX = 100_000;
/** The shared counts of one limit. */
const SHARED_COUNTS = 16_384;
/** The least time between two searches for counts that have ended. */
const SWEEP_MS = 1_000;
const DAY_MS = 24 * 60 * 60 * 1000;
const PERIODS_MS = { day: DAY_MS, week: 7 * DAY_MS, month: 31 * DAY_MS };

/** Sets the real cost of what {@link LocalCounts.take} has counted. Undefined: it is what was counted. */
export type Settle = (cost: Cost | undefined, nowMs: number) => void;

/** What an identifier has used of one limit. */
interface Count {
  /** The hash of the limit's name, algorithm and window. */
  readonly limitId: number;
  /** Requests. In a token bucket, requests times `windowMs`, so that refills are whole numbers. */
  used: number;
  /** When a token bucket was last refilled. */
  refilledMs: number;
  /** When the window ends, or the bucket is full. From then on the count is as good as none. */
  endMs: number;
}

/** One limit of one check. */
interface Claim {
  readonly check: Check;
  readonly limit: Limit;
  readonly windowMs: number;
  readonly cost: number;
  readonly claimedMs: number;
  /** Undefined if there is no room for it. */
  readonly count: Count | undefined;
}

/** Counts by a hash. None is evicted before it ends. */
class Table {
  readonly #counts = new Map<number, Count[]>();
  #size = 0;
  #sweptMs = 0;

  get(hash: number): readonly Count[] {
    return this.#counts.get(hash) ?? [];
  }

  find(hash: number, limitId: number): Count | undefined {
    return this.get(hash).find((count) => count.limitId === limitId);
  }

  /** Returns undefined if the table is full. */
  add(hash: number, count: Count): Count | undefined {
    if (this.#size === COUNTS_MAX) return undefined;
    this.#counts.set(hash, this.get(hash).concat(count));
    this.#size += 1;
    return count;
  }

  /** Deletes the counts of a hash that have ended at `nowMs`. */
  prune(hash: number, nowMs: number): void {
    const counts = this.get(hash);
    if (counts.every(({ endMs }) => nowMs < endMs)) return;
    const live = counts.filter(({ endMs }) => nowMs < endMs);
    this.#size -= counts.length - live.length;
    if (live.length === 0) this.#counts.delete(hash);
    else this.#counts.set(hash, live);
  }

  /** Makes room, if the table is full. */
  sweep(nowMs: number): void {
    if (this.#size < COUNTS_MAX || Math.abs(nowMs - this.#sweptMs) < SWEEP_MS) return;
    this.#sweptMs = nowMs;
    for (const hash of this.#counts.keys()) this.prune(hash, nowMs);
  }
}

export class LocalCounts {
  readonly #own = new Table();
  readonly #shared = new Table();
  /** Chosen at the first use: a Worker has no randomness outside of a request. */
  #seeds: Uint32Array | undefined;

  /**
   * Counts checks in all of their limits, or in none. Returns the result of each limit of each check.
   * @param ttlMs The window of a `concurrency` limit.
   */
  take(
    checks: readonly { check: Check; limits: readonly Limit[] }[],
    nowMs: number,
    ttlMs: number,
  ): { results: LimitResult[][]; settle: Settle } {
    this.#own.sweep(nowMs);
    this.#shared.sweep(nowMs);
    const claims = checks.map(({ check, limits }) => limits.map((limit) => this.#claim(check, limit, nowMs, ttlMs)));
    const all = claims.flat();
    const waitsMs = new Map(all.map((claim, index) => [claim, waitMs(claim, all.slice(0, index), nowMs)]));
    if (all.every((claim) => waitsMs.get(claim) === 0)) for (const claim of all) add(claim, claim.cost, nowMs);
    const results = claims.map((some) => some.map((claim) => resultOf(claim, waitsMs.get(claim)!, nowMs)));
    const endsMs = all.map(({ count }) => count?.endMs);
    // A check that has counted nothing takes no room.
    for (const { check } of checks) this.#own.prune(this.#hashOf(check), nowMs);
    const settle: Settle = (cost, atMs) => {
      all.forEach((claim, index) => this.#settle(claim, endsMs[index], cost, atMs));
    };
    return { results, settle };
  }

  /** Whether an identifier has a count of its own. */
  has(check: Check): boolean {
    return this.#own.get(this.#hashOf(check)).length > 0;
  }

  /** Gives back one request in an identifier's own fixed window. Returns false if it has none to give. */
  refundOne(check: Check): boolean {
    const count = this.#own.get(this.#hashOf(check)).find(({ used, endMs }) => used > 0 && Date.now() < endMs);
    if (count !== undefined) count.used -= 1;
    return count !== undefined;
  }

  /** Deletes an identifier's own counts. */
  reset(check: Check): void {
    this.#own.prune(this.#hashOf(check), Infinity);
  }

  /** Finds the count of a check in one limit, and brings it up to date. */
  #claim(check: Check, limit: Limit, nowMs: number, ttlMs: number): Claim {
    const isConcurrency = limit.algorithm === "concurrency";
    const windowMs = isConcurrency ? ttlMs : (limit.windowMs ?? PERIODS_MS[limit.period!]);
    // A request takes one place of a `concurrency` limit, unless the cost names that limit.
    const isOnePlace = isConcurrency && typeof check.cost === "number" && check.cost > 0;
    const cost = isOnePlace ? 1 : costIn(limit, check.cost, 1);
    const hash = this.#hashOf(check);
    const limitId = this.#hash(`${check.type}\0${limit.name ?? ""}\0${windowOf(limit)}`);
    let count = this.#own.find(hash, limitId);
    if (count === undefined) {
      const slot = hash % SHARED_COUNTS;
      const shared = this.#shared.find(slot, limitId);
      // The identifier may have used the shared count, so its own starts as a copy.
      const start = { limitId, used: 0, refilledMs: nowMs, endMs: nowMs, ...shared };
      count = this.#own.add(hash, start) ?? shared ?? this.#shared.add(slot, start);
    }
    const claim = { check, limit, windowMs, cost, claimedMs: nowMs, count };
    if (count !== undefined) advance(claim, count, nowMs);
    return claim;
  }

  /** @param endMs Of the window in which the claim was counted. */
  #settle(claim: Claim, endMs: number | undefined, cost: Cost | undefined, nowMs: number): void {
    const { check, limit, windowMs } = claim;
    const real = limit.algorithm === "concurrency" ? 0 : costIn(limit, cost, claim.cost);
    if (real > claim.cost) return add(this.#claim(check, limit, nowMs, windowMs), real - claim.cost, nowMs);
    // What was counted in an earlier window, or has been refilled since, is not given back.
    if (nowMs >= endMs! || !(isBucket(limit) || claim.count!.endMs === endMs)) return;
    advance(claim, claim.count!, nowMs);
    const refilled = isBucket(limit) ? (Math.max(0, nowMs - claim.claimedMs) * limit.requests) / windowMs : 0;
    add(claim, Math.min(0, real - claim.cost + refilled), nowMs);
  }

  #hashOf({ type, identifier }: Check): number {
    return this.#hash(`${type}\0${identifier}`);
  }

  /** 52 bits. The seeds keep outsiders from choosing identifiers that share a count. */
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

/** The finalizer of MurmurHash3: each bit of the result depends on all bits of `value`. */
function mix(value: number): number {
  const once = Math.imul(value ^ (value >>> 16), 0x85ebca6b);
  const twice = Math.imul(once ^ (once >>> 13), 0xc2b2ae35);
  return twice ^ (twice >>> 16);
}

/** The most requests that a limit admits at once. */
export function capacityOf({ requests, burst }: Limit): number {
  return requests === 0 ? 0 : (burst ?? requests);
}

function isBucket({ algorithm }: Limit): boolean {
  return algorithm === "token-bucket";
}

/** What one request adds to {@link Count.used}. */
function unitOf({ limit, windowMs }: Claim): number {
  return isBucket(limit) ? windowMs : 1;
}

/** Refills a bucket, or ends a window. */
function advance({ limit }: Claim, count: Count, nowMs: number): void {
  if (nowMs >= count.endMs) count.used = 0;
  if (!isBucket(limit)) return;
  count.used = Math.max(0, count.used - Math.max(0, nowMs - count.refilledMs) * limit.requests);
  count.refilledMs = nowMs;
}

/** Counts requests, or gives them back if `requests` is negative. */
function add(claim: Claim, requests: number, nowMs: number): void {
  const { count, limit, windowMs } = claim;
  if (count === undefined || requests === 0) return;
  count.used = Math.max(0, count.used + Math.round(requests * unitOf(claim)));
  if (isBucket(limit)) count.endMs = nowMs + Math.ceil(count.used / limit.requests);
  else if (nowMs >= count.endMs) count.endMs = nowMs + windowMs;
}

/** How long until a claim fits: 0 if it does. @param earlier Claims of the same call, which may have the same count. */
function waitMs(claim: Claim, earlier: readonly Claim[], nowMs: number): number {
  const { count, limit, windowMs } = claim;
  if (count === undefined) return SWEEP_MS;
  if (limit.requests === 0) return windowMs;
  const claimed = earlier.reduce((sum, other) => sum + (other.count === count ? other.cost : 0), 0);
  // A cost of 0 asks whether one request would be allowed.
  const wanted = claimed + Math.max(claim.cost, 1);
  const excess = count.used - (capacityOf(limit) - wanted) * unitOf(claim);
  if (excess <= 0) return 0;
  if (isBucket(limit)) return Math.ceil(excess / limit.requests);
  return nowMs < count.endMs ? count.endMs - nowMs : windowMs;
}

function resultOf(claim: Claim, waitMs: number, nowMs: number): LimitResult {
  const { count, limit, windowMs } = claim;
  const capacity = capacityOf(limit);
  const remaining = count === undefined ? 0 : Math.max(0, capacity - Math.ceil(count.used / unitOf(claim)));
  const unusedMs = isBucket(limit) ? nowMs : nowMs + windowMs;
  const resetTime = count !== undefined && nowMs < count.endMs ? count.endMs : unusedMs;
  const result = { name: limit.name ?? null, limit: capacity, allowed: waitMs === 0, remaining, resetTime };
  return waitMs === 0 ? result : { ...result, retryAfter: Math.ceil(waitMs / 1000) };
}
