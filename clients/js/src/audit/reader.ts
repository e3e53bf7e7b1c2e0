/** Queries, follows and exports the audit log, across all of its daily shards. */

import type { AuditEntry } from "./log.js";
import type { BindingRoute } from "../transport/cluster.js";
import { replyError, parseReply } from "../error.js";
import { parseLoggedId } from "./entry.js";
import { parseExactly } from "./exact-json.js";
import { normalizeName } from "../util/name.js";
import { isRecord, rejectAbsentValues, rejectUnknownFields, rejectUnknownOptions } from "../util/validate.js";
import { convertTimes, type Id, type Time } from "../util/values.js";

/** The filters that match a field exactly. `exclude` has only these and `details`. */
const EXACT_FILTERS = ["type", "action", "userId", "ip", "tenant", "writtenBy"];
const TEXT_FILTERS = [...EXACT_FILTERS, "typePrefix", "actionPrefix", "contains"];
const FILTERS = ["startTime", "endTime", ...TEXT_FILTERS, "ignoreCase", "details", "exclude"];
/** The fields of each kind of request that do not select entries. */
const OPTIONS = {
  query: ["order", "limit", "cursor"],
  count: ["by", "intervalMs", "sum"],
  feed: ["start", "limit", "cursor", "waitMs"],
  export: ["order", "format", "archive", "csvEscape", "csvBom"],
};
/** How long a node may prepare an export of the archive, in addition to the client's timeout. */
const ARCHIVE_WAIT_MS = 60_000;

/** A single value, or 1 to 100 alternatives of which an entry must match one. */
type AnyOf<T> = T | readonly T[];

/** Selects audit entries. An entry must match all fields that are present. None may be null or undefined. */
export interface AuditFilter {
  /** Start of the time range, inclusive. */
  startTime?: Time;
  /** End of the time range, inclusive. */
  endTime?: Time;
  type?: AnyOf<string>;
  action?: AnyOf<string>;
  /** The beginning of the type. If `type` is present too, an entry must match one of the two. */
  typePrefix?: AnyOf<string>;
  /** The beginning of the action. If `action` is present too, an entry must match one of the two. */
  actionPrefix?: AnyOf<string>;
  userId?: AnyOf<Id>;
  ip?: AnyOf<Id>;
  tenant?: AnyOf<Id>;
  /** The id of the token that wrote the entry. */
  writtenBy?: AnyOf<string>;
  /** A substring of any string or number in the entry: 1 to 512 bytes. */
  contains?: Id;
  /** Whether `contains` ignores case. */
  ignoreCase?: boolean;
  /** Required values, keyed by their path in `details`, such as `{ "order.id": 17 }`. */
  details?: Readonly<Record<string, AnyOf<string | number | bigint | boolean | { toJSON(): unknown }>>>;
  /** Omits the entries that have any of these values. An entry that lacks the field is kept. */
  exclude?: Pick<AuditFilter, "type" | "action" | "userId" | "ip" | "tenant" | "writtenBy" | "details">;
  /** The sort order. The default, `desc`, returns the newest entries first. */
  order?: "asc" | "desc" | undefined;
}

/** A query for one page of audit entries. */
export interface AuditQuery extends AuditFilter {
  /** Maximum number of entries in the page: 0 to 10,000, 100 by default. */
  limit?: number | undefined;
  /** The cursor returned with the previous page. Both queries must use the same filter. */
  cursor?: string | undefined;
}

/** An entry as stored in the log. A number that JavaScript cannot represent exactly is returned as a string. */
export interface LoggedEntry extends AuditEntry {
  id: string;
  userId?: string | undefined;
  ip?: string | undefined;
  tenant?: string | undefined;
  /** When the entry was logged, on the cluster's clock, in milliseconds since the Unix epoch. */
  timestamp: number;
  /** The id of the token that wrote the entry, if the cluster requires tokens. */
  writtenBy?: string;
  details: Record<string, unknown>;
}

/** What a result may lack. The times are Unix milliseconds, and are absent unless the request reaches back that far. */
export interface AuditGap {
  /** Entries up to this time may be missing, because they have expired. */
  expiredUntil?: number;
  /** Entries up to this time may exist only in the cluster's archive. */
  archivedUntil?: number;
  /** In `tallykeep.denials`: the number of denials in this time range that the record has left out. */
  denialsLeftOut?: number;
}

/** The bytes of an export. */
export type AuditExport = ReadableStream<Uint8Array> & AuditGap;

/** One page of query results. */
export interface AuditPage extends AuditGap {
  entries: LoggedEntry[];
  /** Pass this cursor to fetch the next page. It is absent on the last page. An empty page can still have a cursor. */
  cursor?: string;
}

/** A request for one page of the feed. */
export interface FeedQuery extends Omit<AuditFilter, "order"> {
  /** The cursor returned with the previous page. */
  cursor?: string | undefined;
  /** Where the feed starts without a cursor: at the `oldest` entry by default. */
  start?: "oldest" | "now" | undefined;
  /** Maximum number of entries in the page: 1 to 10,000. */
  limit?: number | undefined;
  /** How long to wait if there are no entries: 0 to 30,000, 0 by default. It extends the client's timeout. */
  waitMs?: number | undefined;
}

/** One page of the feed. */
export interface FeedPage {
  /** The entries in commit order, each with the name or id of the log that contains it. */
  entries: { log: string; entry: LoggedEntry }[];
  /** The cursor for the next page. It is valid on every node. */
  cursor: string;
  /** Whether more entries are available, which is possible even if this page is empty. */
  more: boolean;
}

/** The entries to export, and their format. */
export interface ExportQuery extends AuditFilter {
  /** `json`, the default, is one object, `{"entries":[…],"count":n}`. `ndjson` is one entry per line. */
  format?: "json" | "ndjson" | "csv" | undefined;
  /**
   * Whether to include archived entries, and export oldest first. Requires both times, and a token without a tenant.
   * If a file is corrupt, the stream fails after a line that begins with `error:` and names the day.
   */
  archive?: boolean | undefined;
  /** In CSV, a text that begins like a formula gets a leading `'`, unless this is `none`. */
  csvEscape?: "none" | undefined;
  /** Whether CSV begins with a byte order mark, for Excel. */
  csvBom?: true | undefined;
}

/**
 * Converts a query to the request's fields.
 * @throws {TypeError} for an unknown filter or one without a value, which would otherwise match every entry.
 */
export function parseQuery(query: object, kind: keyof typeof OPTIONS): Record<string, unknown> {
  rejectUnknownOptions(query, [...FILTERS, ...OPTIONS[kind]]);
  rejectAbsentValues(query, OPTIONS[kind]);
  const parsed = parseFilter(query, "");
  if (parsed.exclude === undefined) return parsed;
  rejectUnknownFields("exclude", parsed.exclude, [...EXACT_FILTERS, "details"]);
  rejectAbsentValues(parsed.exclude as object);
  return { ...parsed, exclude: parseFilter(parsed.exclude as object, "exclude.") };
}

/** Spells the values of a filter as `serializeEntry` spells those of an entry. */
function parseFilter(filter: object, path: string): Record<string, unknown> {
  const parsed = convertTimes(filter);
  for (const name of TEXT_FILTERS.filter((one) => one in parsed)) {
    const value = parsed[name];
    const parse = (one: unknown) => parseLoggedId(path + name, one);
    if (Array.isArray(value) && value.length === 0) throw new TypeError(`${path}${name} must not be an empty array`);
    parsed[name] = Array.isArray(value) ? Array.from(value, parse) : parse(value);
  }
  if (parsed.details === undefined) return parsed;
  if (!isRecord(parsed.details)) throw new TypeError(`${path}details must be an object: { "order.id": 17 }`);
  rejectAbsentValues(parsed.details);
  const json = JSON.stringify(parsed.details, (_, value) => (typeof value === "bigint" ? String(value) : value));
  return { ...parsed, details: JSON.parse(json) };
}

/**
 * Returns one page of a query or of the feed.
 * @param waitMs How long the node may wait for entries.
 */
export async function readPage<Page>(route: BindingRoute, kind: "query" | "feed", query: object, waitMs = 0) {
  const body = JSON.stringify(parseQuery(query, kind));
  const response = await route.cluster.send({ ...route.buildPost(`/${kind}`, body), waitMs });
  const reply = parseReply(response, parseExactly);
  // `count` only repeats the number of entries.
  const { count, ...page } = Object(reply.body);
  if (reply.status !== 200 || !Array.isArray(page.entries)) throw replyError(kind, reply);
  return page as Page;
}

/** @throws {TypeError} for a filter that is unknown, null, undefined or an empty array. */
export async function exportEntries(route: BindingRoute, query: ExportQuery): Promise<AuditExport> {
  const { format = "json", archive, exclude = {}, ...filter } = parseQuery(query, "export") as ExportQuery;
  const parameters = new URLSearchParams({ format });
  if (archive) parameters.set("archive", "true");
  const excluded = Object.entries(exclude).map(([name, value]) => [`exclude.${name}`, value] as const);
  for (const [name, value] of [...Object.entries(filter as AuditFilter), ...excluded]) {
    if (value === undefined) continue;
    const isJson = name === "details" || name === "exclude.details";
    const values = isJson ? [JSON.stringify(value)] : [value].flat();
    // A URL cannot contain an unpaired surrogate. The log stores such names in their normalized form.
    const isName = !isJson && name !== "contains";
    for (const one of values) parameters.append(name, isName ? normalizeName(String(one)) : one);
  }
  const reply = await route.get("/export", parameters, true, archive ? ARCHIVE_WAIT_MS : 0);
  if (reply.status !== 200 || !reply.response?.body) throw replyError("export", parseReply(reply));
  const { headers } = reply.response;
  const stream: AuditExport = reply.response.body;
  if (headers.has("x-expired-until")) stream.expiredUntil = Number(headers.get("x-expired-until"));
  if (headers.has("x-archived-until")) stream.archivedUntil = Number(headers.get("x-archived-until"));
  return stream;
}
