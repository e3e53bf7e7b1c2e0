/** Counts audit entries, and adds up their numbers. */

import { parseReply, replyError } from "../error.js";
import type { BindingRoute } from "../transport/cluster.js";
import { parseExactly } from "./exact-json.js";
import { type AuditFilter, type AuditGap, parseQuery } from "./reader.js";

export interface CountQuery extends Omit<AuditFilter, "order"> {
  /** Groups by a field, such as `userId` or `details.model`. */
  by?: string | undefined;
  /** Groups by intervals of this length, which are aligned to the Unix epoch. */
  intervalMs?: number | undefined;
  /** Adds up the whole numbers at this path, such as `_billed.amounts.tokens`. */
  sum?: string | undefined;
}

interface Totals {
  count: number;
  /** The exact sum; 0 without the option `sum`. */
  sum: bigint;
  /** The number of entries that have no whole number at the path `sum`. */
  unsummed: number;
}

export interface GroupCount extends Totals {
  /** The start of the interval, in ms since the Unix epoch. */
  time?: number;
  /** The value of the field `by`. Missing for the entries that have none. */
  value?: string | number | boolean;
}

export interface AuditCounts extends Totals, AuditGap {
  groups: GroupCount[];
}

interface Page extends AuditGap {
  counts: (Omit<GroupCount, "sum" | "unsummed"> & { sum?: number | string; unsummed?: number })[];
  cursor?: string;
}

/** Reads all pages of `/count`, and adds them up. */
export async function countEntries(route: BindingRoute, query: CountQuery): Promise<AuditCounts> {
  const body = parseQuery(query, "count");
  const groups = new Map<string, GroupCount>();
  const all: AuditCounts = { count: 0, sum: 0n, unsummed: 0, groups: [] };
  do {
    const reply = parseReply(await route.cluster.send(route.buildPost("/count", JSON.stringify(body))), parseExactly);
    const page: Page = Object(reply.body);
    if (reply.status !== 200 || !Array.isArray(page.counts)) throw replyError("count", reply);
    for (const { count, sum = 0, unsummed = 0, ...group } of page.counts) {
      const key = JSON.stringify(group);
      if (!groups.has(key)) groups.set(key, { ...group, count: 0, sum: 0n, unsummed: 0 });
      for (const totals of [all, groups.get(key)!]) {
        totals.count += count;
        totals.sum += BigInt(sum);
        totals.unsummed += unsummed;
      }
    }
    for (const name of ["expiredUntil", "archivedUntil", "denialsLeftOut"] as const) {
      if (page[name] !== undefined) all[name] = page[name];
    }
    body.cursor = page.cursor;
  } while (body.cursor !== undefined);
  return { ...all, groups: [...groups.values()] };
}
