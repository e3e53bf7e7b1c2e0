/**
 * Decides checks locally when the cluster returns no decision (docs/reference/client-behaviour.md, "If no decision
 * arrives").
 */

import { KnownBlocks } from "./blocks.js";
import { evictOldest, toKey } from "./cache.js";
import type { Check, CheckResult, Cost, Limit, LimitResult, RateLimitResult } from "./check.js";
import { costForLimit, explainUnknownNames, listAmounts, logHopeless, mapCost } from "./check.js";
import { selectConsulted, uncountedDenial } from "./check.js";
import type { WaitUntil } from "../env.js";
import { type Reply, TallykeepError } from "../error.js";
import { capacityOf, LocalCounts, type LocalHold } from "./local-counts.js";
import type { Settings } from "../options.js";
import type { UndoOutcome } from "./unacknowledged.js";
import { UsageReports } from "./reports.js";
import type { BindingRoute } from "../transport/cluster.js";
import { OutageWarnings, type Outcome } from "./warnings.js";

export const DEFAULT_TTL_MS = 60_000;
/** The longest wait that a denial states, because the cluster may be back at any moment. */
export const RETRY_MS_MAX = 1_000;
/** The only limit of a blocked identifier, as a response lists it. */
const BLOCK: Limit = { requests: 0, windowMs: 1_000 };

/** An element of a response's `policies`: the limits of a type, of a plan, or of one stage of an identifier's terms. */
interface Policy {
  type: string;
  identifier?: string | undefined;
  plan?: string | undefined;
  /** Absent for an identifier that has the limits of its `plan`, or else of its type. */
  limits?: Limit[] | undefined;
  expiresTime?: number | undefined;
}

interface DecideOptions {
  listsResults?: boolean;
  /** Whether the check's own limits apply even under a block or a metered policy. */
  ignoresPolicy?: boolean | undefined;
  /** Set for a reservation, which is reported only when it is settled. */
  ttlMs?: number | undefined;
  /** Whether the cluster may bill the request although no decision arrived. */
  mayBeBilled?: boolean | undefined;
  /** The usage of a request that may be billed is logged, unless that request is undone. */
  undone?: UndoOutcome | undefined;
  ctx?: WaitUntil | undefined;
}

interface Decision {
  readonly result: RateLimitResult;
  /** Set only if the checks were counted locally. Settling it also reports the real cost. */
  readonly hold?: LocalHold;
}

export class Fallback {
  readonly counts = new LocalCounts();
  readonly blocks = new KnownBlocks();
  readonly warnings = new OutageWarnings();
  readonly reports: UsageReports | undefined;
  readonly #settings: Settings | undefined;
  /** The cached limits, keyed by type and plan. A type's own policy has no plan. */
  readonly #plans = new Map<string, Policy>();
  /** The cached stages of terms, keyed by type and identifier. The first that has not expired applies. */
  readonly #stages = new Map<string, Policy[]>();

  /** @param route Undefined for a namespace that this package did not create. The defaults apply then. */
  constructor(route: BindingRoute | undefined) {
    this.#settings = route?.cluster.settings;
    this.reports = route && new UsageReports(route);
  }

  /**
   * Caches the policies, plans and terms that a response lists.
   * @param listDecided Returns the checks that the response has decided.
   */
  cachePolicies(reply: Reply, listDecided: () => readonly Check[]): void {
    const { policies } = Object(reply.body) as { policies?: Policy[] };
    if (!Array.isArray(policies)) return;
    for (const { type, identifier, config } of this.#stages.size > 0 ? listDecided() : []) {
      if (config === undefined) this.#stages.delete(toKey(type, identifier));
    }
    const listed = new Map<string, Policy[]>();
    for (const policy of policies) {
      const key = toKey(policy.type, policy.identifier ?? policy.plan);
      const { type, identifier, limits, expiresTime } = policy;
      if (typeof identifier !== "string") {
        this.#plans.set(key, policy);
        continue;
      }
      if (isBlock(limits)) this.blocks.add({ type, identifier }, expiresTime ?? Infinity);
      // If the block is lifted early, the stage's plan applies.
      listed.set(key, [...(listed.get(key) ?? []), isBlock(limits) ? { ...policy, limits: undefined } : policy]);
    }
    for (const [key, stages] of listed) this.#stages.set(key, stages);
    evictOldest(this.#plans);
    evictOldest(this.#stages);
  }

  /**
   * Decides checks atomically: either all are counted, or none.
   * @param error The reason why the cluster returned no decision.
   */
  decide(checks: readonly Check[], error: unknown, options: DecideOptions): Decision {
    const { listsResults, ignoresPolicy, ttlMs, mayBeBilled, undone, ctx } = options;
    const nowMs = Date.now();
    const mode = this.#settings?.fallback ?? "local";
    const heedsBlocks = mode !== "allow" && !ignoresPolicy;
    const isBlocked = (check: Check, atMs: number) => heedsBlocks && this.blocks.has(check, atMs);
    // Terms change neither the names of a policy's limits, nor which of them are metered.
    const defined = checks.map(({ type, config }) => (config ? [config].flat() : this.#plans.get(toKey(type))?.limits));
    const stages = checks.map((check) => this.#findStage(check, nowMs));
    const known = checks.map((check, index) => (mode === "allow" ? [] : this.#findLimits(check, stages[index])));
    // A name that the policy lacks could not be billed, so it is denied even under `allow`.
    const named = defined.map((limits, index) => limits ?? (mode === "allow" ? undefined : known[index]));
    const isInvalid = checks.some((check, at) => reportInvalidCost(check, named[at], known[at], !defined[at]));
    const isExcluded = checks.map(({ cost }, index) => known[index]?.some((limit) => excludes(limit, cost)));
    const isHopeless = checks.some((check, index) => {
      if (isBlocked(check, Number.MAX_SAFE_INTEGER)) return true;
      // Neither the `fallbackLimit` nor terms that expire show what the cluster will decide.
      if (defined[index] === undefined) return false;
      const isPermanent = stages[index]?.expiresTime === undefined;
      return explainUnknownNames(check.cost, defined[index]) !== undefined || (isPermanent && isExcluded[index]);
    });
    const deny = (outcome: Outcome, why = error): Decision => {
      this.warnings.recordCheck(outcome, why);
      return { result: isHopeless ? uncountedDenial("outage") : denyForNow() };
    };
    if (mode === "deny") return deny("deny");
    if (checks.some((check) => isBlocked(check, nowMs))) return deny("blocked");
    if (isInvalid) return deny("invalid");
    if (mode === "local") {
      if (!ignoresPolicy && checks.some((check) => this.#bypassesMeteredPolicy(check))) return deny("meteredPolicy");
      // The policy's own limits are the most recent, and so may show a cap that a cached plan or stage does not.
      const isMetered = checks.some(({ cost }, at) => needsCluster(known[at], cost) || needsCluster(defined[at], cost));
      if (isMetered) return deny("metered");
      const unknown = checks.find((_, index) => known[index] === undefined);
      if (unknown !== undefined) return deny("unknownPolicy", explainUnknownPolicy(unknown, error));
      if (isExcluded.includes(true)) return deny("exhausted");
    }
    const limited = checks.map((check, index) => {
      return { check, limits: known[index]!.filter(({ soft, metered }) => !soft && !metered) };
    });
    const { results: byLimit, hold } = this.counts.take(limited, nowMs, ttlMs ?? DEFAULT_TTL_MS);
    // `allow` returns the result in the guide's section "Error Handling".
    const unenforced: CheckResult =
      mode === "allow"
        ? { allowed: true, remaining: 0, resetTime: nowMs + 60_000 }
        : { allowed: true, remaining: Number.MAX_SAFE_INTEGER, resetTime: nowMs };
    const results = byLimit.map((limits) => (limits.length === 0 ? unenforced : combineLimitResults(limits)));
    const { limits, ...summary } = strictest(results);
    const details = listsResults ? { results } : limits && { limits };
    const report = (billed: readonly Check[], actual?: Cost, hasFailed = false) => {
      for (const [index, check] of billed.entries()) {
        const metered = defined[index]?.filter((limit) => limit.metered);
        if (metered?.length === 0) continue;
        const byDefault = mapCost(check.cost ?? 1, (amount) => (hasFailed ? 0 : amount));
        for (const cost of computeCharges(byDefault, actual, metered)) {
          // If a commit's names are not known to be valid, the cluster must be able to reject one without the others.
          const parts = metered || typeof actual !== "object" ? [cost] : splitByName(cost);
          for (const part of parts) this.reports?.add(check, part, nowMs, ctx, mayBeBilled && (undone ?? true));
        }
      }
    };
    const result = { ...summary, ...details, counted: false };
    const isCounted = byLimit.some((some) => some.length > 0);
    this.warnings.recordCheck(!result.allowed ? "exhausted" : isCounted ? "counted" : "uncounted", error);
    if (!result.allowed) return { result: toOutageDenial(result, nowMs) };
    if (ttlMs === undefined) report(checks);
    const settle: LocalHold["settle"] = (cost, atMs, hasFailed, entry) => {
      const billed = addUnreservedNames(cost, checks, defined);
      const omission = validateCommit(cost, billed, defined);
      hold.settle(cost, atMs, hasFailed);
      report(
        billed.map((check) => ({ ...check, ...entry })),
        cost,
        hasFailed,
      );
      return omission;
    };
    return { result, hold: { ...hold, settle } };
  }

  /** Returns true unless the cluster is known to bill nothing for the check. */
  mayBeMetered({ type, config, cost }: Check): boolean {
    if (config !== undefined) return false;
    const limits = this.#plans.get(toKey(type))?.limits;
    if (limits === undefined) return listAmounts(cost ?? 1).some((amount) => amount > 0);
    return limits.some((limit) => limit.metered && costForLimit(limit, cost ?? 1, 0) > 0);
  }

  /** Returns true if the cluster is known to reject the check, because its own limits would leave it unbilled. */
  #bypassesMeteredPolicy({ type, config }: Check): boolean {
    if (type === undefined || config === undefined) return false;
    return this.#plans.get(toKey(type))?.limits?.some(({ metered }) => metered) ?? false;
  }

  #findStage({ type, identifier, config }: Check, nowMs: number): Policy | undefined {
    const stages = config ? undefined : this.#stages.get(toKey(type, identifier));
    return stages?.find(({ expiresTime }) => nowMs < (expiresTime ?? Infinity));
  }

  /** Returns the limits that apply to a check, or undefined if they are unknown. */
  #findLimits({ type, config }: Check, stage: Policy | undefined): Limit[] | undefined {
    const listed = stage?.limits ?? (this.#plans.get(toKey(type, stage?.plan)) ?? this.#plans.get(toKey(type)))?.limits;
    const limits = config ?? listed?.map(withoutNulls) ?? this.#settings?.fallbackLimit;
    return limits && [limits].flat();
  }
}

function isBlock(limits: Limit[] | undefined): boolean {
  if (limits?.length !== 1) return false;
  const { requests, windowMs, name, metered, soft } = limits[0]!;
  return requests === BLOCK.requests && windowMs === BLOCK.windowMs && !name && !metered && !soft;
}

/** Returns true if the cost consults a metered limit that may deny it. One is listed as soft only if no cap can apply. */
function needsCluster(limits: readonly Limit[] | undefined, cost: Check["cost"]): boolean {
  return selectConsulted(limits ?? [], cost).some(({ metered, soft }) => metered && !soft);
}

function explainUnknownPolicy({ type }: Check, error: unknown): string {
  return (
    `${error instanceof Error ? error.message : String(error)}. This client has not yet received the policy of type ` +
    `${JSON.stringify(type)}. If it is not metered, set the client's option fallbackLimit to count such checks in memory`
  );
}

/**
 * Returns true if the cluster would deny the cost regardless of its counters, and logs why.
 * @param named The limits that the cost may name.
 * @param isGuess Whether the `fallbackLimit` stands in for the policy.
 */
function reportInvalidCost(check: Check, named: Limit[] | undefined, applied: Limit[] | undefined, isGuess: boolean) {
  if (named === undefined) return false;
  const exceeded = applied?.find((limit) => exceedsCapacity(check.cost, limit));
  const mistake = explainUnknownNames(check.cost, named) ?? explainExcess(check.cost, exceeded);
  if (mistake !== undefined) logHopeless([check], isGuess ? `under fallbackLimit, ${mistake}` : mistake);
  return mistake !== undefined || exceeded !== undefined;
}

function explainExcess(cost: Check["cost"], limit: Limit | undefined): string | undefined {
  // A limit of 0 is meant to deny every cost.
  if (limit === undefined || limit.requests === 0) return undefined;
  const name = limit.name ? JSON.stringify(limit.name) : "without a name";
  const remedy =
    typeof cost === "number" ? ". A number applies to every limit: to apply it to one, name that limit" : "";
  const amount = costForLimit(limit, cost, 1);
  return `the cost ${amount} exceeds the limit ${name}, which allows ${capacityOf(limit)} at once${remedy}`;
}

/** Returns a denial with the reason `outage`, for which no counter was consulted. */
export function denyForNow(): RateLimitResult {
  return toOutageDenial({ ...uncountedDenial(), resetTime: Infinity }, Date.now());
}

/** Gives a denial and its parts the reason `outage`, and limits their times to {@link RETRY_MS_MAX} from now. */
function toOutageDenial<Result extends Omit<RateLimitResult, "counted">>(result: Result, nowMs: number): Result {
  const { allowed, resetTime, retryAfterMs = RETRY_MS_MAX, limits, results } = result;
  return {
    ...result,
    resetTime: Math.min(resetTime, nowMs + RETRY_MS_MAX),
    ...(!allowed && { reason: "outage", retryAfter: 1, retryAfterMs: Math.min(retryAfterMs, RETRY_MS_MAX) }),
    ...(limits && { limits: limits.map((one) => toOutageDenial(one, nowMs)) }),
    ...(results && { results: results.map((one) => toOutageDenial(one, nowMs)) }),
  };
}

/**
 * Returns the checks as if they had reserved 0 of the unreserved metered limits that a commit names
 * (docs/reference/counting.md, rule 13). A policy that is not known may have any limit.
 */
function addUnreservedNames(
  cost: Cost | undefined,
  checks: readonly Check[],
  defined: (Limit[] | undefined)[],
): Check[] {
  const billed = [...checks];
  for (const name of listUnreservedNames(cost, checks, defined)) {
    const [owner, ...others] = [...defined.keys()].filter(
      (index) => defined[index]?.some((limit) => limit.metered && limit.name === name) ?? true,
    );
    if (owner === undefined || others.length > 0) continue;
    // The reserved cost is an object, because a number reserves every limit.
    billed[owner] = { ...billed[owner]!, cost: { ...(billed[owner]!.cost as object), [name]: 0 } };
  }
  return billed;
}

function listUnreservedNames(
  cost: Cost | undefined,
  checks: readonly Check[],
  defined: (Limit[] | undefined)[],
): string[] {
  // Under an unknown policy, a number may have reserved any limit, and an object no metered limit that it omits.
  const mayInclude = (reserved: Cost, limits: Limit[] | undefined, name: string) =>
    selectReserved(limits ?? [{ name, requests: 0, metered: true }], reserved).some((limit) => limit.name === name);
  const isReserved = (name: string) => checks.some((check, index) => mayInclude(check.cost ?? 1, defined[index], name));
  return Object.keys(cost ?? {}).filter((name) => !isReserved(name));
}

/**
 * Rejects the cost of a commit as the cluster would (docs/reference/counting.md, rule 13).
 * @param defined The limits of each check, where they are known.
 * @returns The error for names that are not billed, but may be valid names of unmetered limits in an unknown policy.
 */
function validateCommit(cost: Cost | undefined, checks: readonly Check[], defined: (Limit[] | undefined)[]) {
  const reserved = checks.map((check, index) => selectReserved(defined[index] ?? [], check.cost ?? 1));
  const rejection = (code: string, why: string, unknownLimits?: string[]) =>
    new TallykeepError(why, { status: 400, code, unknownLimits, retryable: false });
  const unknown = listUnreservedNames(cost, checks, defined);
  const why = `the cost names limits that were not reserved: ${JSON.stringify(unknown)}`;
  const omission = unknown.length === 0 ? undefined : rejection("unknown_limit", why, unknown);
  if (omission !== undefined && !defined.includes(undefined)) throw omission;
  const amounts = checks.flatMap((check, index) =>
    reserved[index]!.filter(({ metered }) => metered).map((limit) => costForLimit(limit, check.cost, 1)),
  );
  if (typeof cost === "number" && cost > 0 && new Set(amounts).size > 1) {
    throw rejection("invalid_field", "the cost must name its limits, because they were reserved with different costs");
  }
  return omission;
}

/** Returns the limits that a reservation with this cost includes, if only with 0. */
function selectReserved(limits: readonly Limit[], cost: Cost): Limit[] {
  return limits.filter((limit) => !limit.metered || costForLimit(limit, cost, -1) >= 0);
}

/**
 * Returns the charges that together bill a settled request (docs/reference/counting.md, rule 13).
 * @param metered The metered limits, or undefined if the client does not know them.
 */
function computeCharges(reserved: Cost, actual: Cost | undefined, metered: Limit[] | undefined): Cost[] {
  if (actual === undefined) return [reserved];
  const computeCost = (name: string | undefined) => costForLimit({ name }, actual, costForLimit({ name }, reserved, 0));
  if (metered) {
    // Each charge stores the attached entry, so all limits share one.
    const amounts = selectReserved(metered, reserved).map(({ name }) => [name!, computeCost(name)] as const);
    return [Object.fromEntries(amounts.filter(([, amount]) => amount > 0))];
  }
  if (typeof reserved === "object") return [mapCost(reserved, (_, name) => computeCost(name))];
  if (typeof actual === "number") return [actual];
  // Only a number reaches limits with unknown names. It must not exceed the cost in any named limit.
  const common = Math.min(reserved, ...listAmounts(actual));
  return [common, mapCost(actual, (amount) => amount - common)];
}

function splitByName(cost: Cost): Cost[] {
  return typeof cost === "number" ? [cost] : Object.entries(cost).map(([name, amount]) => ({ [name]: amount }));
}

function withoutNulls(limit: Limit): Limit {
  return Object.fromEntries(Object.entries(limit).filter(([, value]) => value !== null)) as Limit;
}

/** Returns true if the limit denies this cost whatever it has counted. */
function excludes(limit: Limit, cost: Check["cost"]): boolean {
  return exceedsCapacity(cost, limit) || (limit.requests === 0 && !limit.soft && !limit.metered);
}

/** Returns true if the limit could never allow this cost. A plain number does not apply to a `concurrency` limit. */
function exceedsCapacity(cost: Check["cost"], limit: Limit): boolean {
  if (limit.soft || limit.metered) return false;
  if (limit.algorithm === "concurrency" && typeof cost === "number") return false;
  return costForLimit(limit, cost, 1) > Math.max(1, capacityOf(limit));
}

function combineLimitResults(limits: LimitResult[]): CheckResult {
  const { name, ...result } = strictest(limits);
  return limits.length === 1 ? result : { ...result, limits };
}

/** Returns the first result with the longest stated wait, and among those with the fewest remaining requests. */
function strictest<Result extends CheckResult>(results: readonly Result[]): Result {
  const waitMs = ({ retryAfterMs = 0 }: Result) => Math.min(retryAfterMs, RETRY_MS_MAX);
  return results.reduce((a, b) => ((waitMs(b) - waitMs(a) || a.remaining - b.remaining) > 0 ? b : a));
}
