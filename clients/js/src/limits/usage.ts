/**
 * Usage statements and prepaid credits. docs/reference/api.md, "Usage and grants", describes the fields. Times are in
 * milliseconds since the Unix epoch. Every function throws a `TallykeepError` if no node responds in time, or if the
 * cluster rejects the request.
 */

import type { RateLimiterEnv } from "../env.js";
import { expectField, parseReply } from "../error.js";
import { buildCheck, normalizeIdentifier } from "./check.js";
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
  /** The allowance, or null for an unlimited identifier. */
  allowance: number | null;
  /** The total of each day with usage, keyed by its date. */
  days: Record<string, number>;
  credits?: Record<"opening" | "granted" | "used" | "expired" | "revoked" | "closing", number>;
  /** Whether a restore may have lost usage or grants of this period. */
  incomplete: boolean;
  receipts: string[];
}

/** One page of periods. It has a `cursor` if there may be more. */
export type UsagePage = { periods: UsagePeriod[]; cursor?: string };

/** Credits for the metered limit with the name `limit`. You choose the `id`, such as that of the payment. */
export type NewGrant = { id: string; limit: string; amount: number; expiresTime?: number | null | undefined };

/** A stored grant. Its `balance` excludes the `reserved` credits. */
export interface Grant extends NewGrant, Record<"balance" | "reserved" | "createdTime", number> {
  state: "active" | "used" | "expired" | "revoked";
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

/** Removes the balance of a grant. It can be repeated. The token needs the scope `billing`. */
export async function revokeGrant(env: RateLimiterEnv, identifier: string, type: string, id: string): Promise<Grant> {
  const body = JSON.stringify({ id, ...buildCheck(identifier, type) });
  return expectField("revocation", parseReply(await getLimiter(env).route.post("/grants/revoke", body)), "id");
}

/** Returns the grants that have credits, in the order of use. The token needs the scope `read` or `billing`. */
export async function listGrants(env: RateLimiterEnv, identifier: string, type: string): Promise<Grant[]> {
  const reply = await get(env, "/grants", buildCheck(identifier, type));
  return expectField<{ grants: Grant[] }>("grant query", reply, "grants").grants;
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
