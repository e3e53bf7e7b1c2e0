/**
 * Usage statements, prepaid credits and terms. docs/reference/api.md describes the fields. Times are in milliseconds
 * since the Unix epoch. Every function throws a `TallykeepError` if no node responds in time, or if the cluster rejects
 * the request.
 */

import type { RateLimiterEnv } from "../env.js";
import { expectField, parseReply } from "../error.js";
import { buildCheck, type Limit, normalizeIdentifier } from "./check.js";
import { getLimiter } from "./limiter.js";

/** Selects periods. `limit` is the size of the page. A date, such as `2027-01-31`, refers to a period's last day. */
export type UsageQuery = { [Name in UsageText]?: string | undefined } & { [Name in UsageNumber]?: number | undefined };
type UsageText = "type" | "identifier" | "status" | "startDate" | "endDate" | "cursor";
type UsageNumber = "startTime" | "endTime" | "minPercent" | "limit";

/** The usage of one metered limit by one identifier in one period. */
export interface UsagePeriod
  extends Record<"type" | "identifier" | "limit" | "timeZone" | "lastDate", string>,
    Record<"startTime" | "endTime" | "admitted" | "refunded" | "total" | "overage" | "corrections", number> {
  status: "open" | "closed";
  allowance: number;
  /** The total of each day with usage, keyed by its date. */
  days: Record<string, number>;
  credits?: Record<"opening" | "granted" | "returned" | "used" | "expired" | "revoked" | "closing", number>;
  /** Whether a restore may have lost usage or grants of this period. */
  incomplete: boolean;
  /** The name of the token that recorded usage or a refund after the period had ended. */
  author?: string;
  receipts: string[];
}

/** One page of periods. It has a `cursor` if there may be more. */
export type UsagePage = { periods: UsagePeriod[]; cursor?: string };

/** Credits for the metered limit with the name `limit`. You choose the `id`, such as that of the payment. */
export type NewGrant = { id: string; limit: string; amount: number; expiresTime?: number | null | undefined };

/** A stored grant. Revocations lower its `amount`. `removed` is what the latest one took from its `balance`. */
export interface Grant extends NewGrant, Record<"originalAmount" | "balance" | "removed" | "createdTime", number> {
  state: "active" | "used" | "expired" | "revoked";
}

/** The `grants` that have a balance, in the order of use, and the credits that refunds have `returned`, by limit name. */
export type Grants = { grants: Grant[]; returned: Record<string, number> };

/** The fields of an object in a response, in which a field that is not set is null or absent. */
type Nullable<Fields> = { [Name in keyof Fields]?: Fields[Name] | null };
type PolicyLimit = Limit & { alertPercents?: number[]; alertRemaining?: number[] };
type LimitChange = Pick<PolicyLimit, "requests" | "burst" | "soft" | "alertPercents" | "alertRemaining">;

/** When the calendar periods of an identifier begin. `anchorTime` is a whole second at which one period begins. */
export type BillingPeriod = Nullable<{ anchorTime: number; timeZone: string }>;

/** The terms of an identifier, and the `limits` that result from them. */
export interface Terms extends Record<"type" | "identifier", string> {
  plan: string | null;
  pendingPlan: { plan: string | null; time: number; atPeriodEnd: boolean } | null;
  overrides: Record<string, Nullable<LimitChange & { expiresTime: number }>>;
  block: { expiresTime: number | null } | null;
  billingPeriod: BillingPeriod | null;
  limits: (Nullable<PolicyLimit> & { requests: number })[];
}

/** The terms to set or remove. All others stay unchanged. */
export interface TermsChange {
  /** The plan that applies from now on. */
  plan?: string | undefined;
  /** A later change of plan: by default at the end of the period, and to the policy's own limits. */
  pendingPlan?: Nullable<{ plan: string; time: number }> | undefined;
  billingPeriod?: BillingPeriod | undefined;
  remove?: readonly ("plan" | "pendingPlan" | "billingPeriod")[] | undefined;
  /** Allows a change of the billing period that ends an open metered period. */
  confirm?: boolean | undefined;
}

/** Returns one page of metered usage. The token needs the scope `read` or `billing`. */
export async function queryUsage(env: RateLimiterEnv, query: UsageQuery = {}): Promise<UsagePage> {
  const identifier = query.identifier === undefined ? undefined : normalizeIdentifier(query.identifier);
  return expectField("usage query", await get(env, "/usage", { ...query, identifier }), "periods");
}

/** Grants credits. Repeating a grant changes nothing. The token needs the scope `billing`. */
export async function grantCredits(env: RateLimiterEnv, identifier: string, type: string, grant: NewGrant) {
  const body = JSON.stringify({ ...grant, ...buildCheck(identifier, type) });
  return expectField<Grant>("grant", parseReply(await getLimiter(env).route.post("/grants", body)), "id");
}

/** Lowers a grant to `amount`. It can be repeated. The token needs the scope `billing`. */
export async function revokeGrant(env: RateLimiterEnv, identifier: string, type: string, id: string, amount = 0) {
  const body = JSON.stringify({ id, amount, ...buildCheck(identifier, type) });
  return expectField<Grant>("revocation", parseReply(await getLimiter(env).route.post("/grants/revoke", body)), "id");
}

/** Returns the credits that an identifier has left. The token needs the scope `read` or `billing`. */
export async function listGrants(env: RateLimiterEnv, identifier: string, type: string): Promise<Grants> {
  return expectField("grant query", await get(env, "/grants", buildCheck(identifier, type)), "grants");
}

/** Returns the terms of an identifier. The token needs the scope `read` or `billing`. */
export async function getTerms(env: RateLimiterEnv, identifier: string, type: string): Promise<Terms> {
  return expectField("query of terms", await get(env, "/terms", buildCheck(identifier, type)), "limits");
}

/** Changes terms atomically, and returns all of them. It can be repeated. The token needs the scope `billing`. */
export async function changeTerms(env: RateLimiterEnv, identifier: string, type: string, change: TermsChange) {
  const body = JSON.stringify({ ...change, ...buildCheck(identifier, type) });
  return expectField<Terms>("change of terms", parseReply(await getLimiter(env).route.post("/terms", body)), "limits");
}

/**
 * Waits until the usage that the fallback has allowed is reported. Call it before the program exits. If the cluster
 * acknowledges nothing for a timeout, the remaining charges are written to the console.
 */
export async function flushUsage(env: RateLimiterEnv): Promise<void> {
  await getLimiter(env).fallback.reports?.flush();
}

async function get(env: RateLimiterEnv, path: string, query: object) {
  const parameters = new URLSearchParams(Object.entries(query).filter(([, value]) => value !== undefined));
  const { status, text, response } = await getLimiter(env).route.get(path, parameters);
  return parseReply({ status, text: (await response?.text()) ?? text });
}
