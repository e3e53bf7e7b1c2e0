/** Reads the audit log: all days together, by queries and exports. */

import type { AuditEntry } from "./log.js";
import type { Routes } from "../transport/cluster.js";
import type { AuditLoggerEnv } from "../env.js";
import { refusal, replyOf } from "../error.js";
import { parseExactly } from "./exact-json.js";
import { nameOf } from "../util/name.js";
import { ObjectNamespace } from "../durable-objects/namespace.js";

/** A value, or 1 to 100 values of which an entry must have one. */
type AnyOf<T> = T | readonly T[];

/** Which entries to read: those that match all members. */
export interface AuditFilter {
  /** The first time, in milliseconds since the Unix epoch. */
  startTime?: number | undefined;
  /** The last time, inclusive. */
  endTime?: number | undefined;
  type?: AnyOf<string> | undefined;
  action?: AnyOf<string> | undefined;
  userId?: AnyOf<string> | undefined;
  ip?: AnyOf<string> | undefined;
  tenant?: AnyOf<string> | undefined;
  /** Values by their paths in `details`, such as `{ "order.id": 17 }`. */
  details?: Readonly<Record<string, AnyOf<string | number | boolean>>> | undefined;
  /** `desc`, the default, has the newest entries first. */
  order?: "asc" | "desc" | undefined;
}

/** A query for one page. */
export interface AuditQuery extends AuditFilter {
  /** The most entries of the page: 0 to 10,000, 100 by default. */
  limit?: number | undefined;
  /** The cursor of the page before, which must have had the same filter. */
  cursor?: string | undefined;
}

/**
 * An entry as the log has it. A number with more digits than JavaScript can represent is a string of these
 * digits.
 */
export interface LoggedEntry extends AuditEntry {
  id: string;
  /** The cluster's time, in milliseconds since the Unix epoch. */
  timestamp: number;
  details: Record<string, unknown>;
}

/** The answer to a query. */
export interface AuditPage {
  entries: LoggedEntry[];
  /** For the query of the next page. Missing after the last one. A page without entries may have one. */
  cursor?: string;
  /** Entries up to this time, in ms, may be only in the cluster's archive. Missing unless the query reaches that far. */
  archivedUntil?: number;
}

/** `json` is one object, `{"entries":[…],"count":n}`. `ndjson` has one entry in each line. */
export type ExportFormat = "json" | "ndjson" | "csv";

/** Entries in a page of {@link readAudit}. */
const PAGE_ENTRIES = 1_000;

/**
 * Returns a page of entries.
 *
 * @throws {TypeError} for an `env` that is not from `durableObjects`.
 * @throws {TallykeepError} if no node answers in time, or the cluster refuses the query.
 */
export async function queryAudit(env: AuditLoggerEnv, query: AuditQuery = {}): Promise<AuditPage> {
  const { cluster, query: binding } = routesOf(env);
  const body = JSON.stringify(query);
  const answer = replyOf(await cluster.send(cluster.post(`/query${binding}`, body)), parseExactly);
  const { entries, cursor, archivedUntil } = (answer.body ?? {}) as AuditPage;
  if (answer.status !== 200 || !Array.isArray(entries)) throw refusal("query", answer);
  return {
    entries,
    ...(cursor === undefined ? {} : { cursor }),
    ...(archivedUntil === undefined ? {} : { archivedUntil }),
  };
}

/**
 * Reads all entries, page by page: `for await (const entry of readAudit(env, { type: "login" }))`.
 * Throws as {@link queryAudit} does.
 */
export async function* readAudit(
  env: AuditLoggerEnv,
  filter: AuditFilter = {},
): AsyncGenerator<LoggedEntry, void, undefined> {
  let cursor: string | undefined;
  do {
    const page = await queryAudit(env, { ...filter, limit: PAGE_ENTRIES, cursor });
    yield* page.entries;
    cursor = page.cursor;
  } while (cursor !== undefined);
}

/**
 * Streams all entries from one snapshot of the log, as a file. Numbers keep the form in which they were logged.
 * If it breaks off, reading the stream is an error.
 *
 * @throws {TypeError} as {@link queryAudit} does, and for a filter that is null or an empty array.
 * @throws {TallykeepError} as {@link queryAudit} does.
 */
export async function exportAudit(
  env: AuditLoggerEnv,
  format: ExportFormat,
  filter: AuditFilter = {},
): Promise<ReadableStream<Uint8Array>> {
  const parameters = new URLSearchParams({ format });
  for (const [name, value] of Object.entries(filter)) {
    if (value === undefined) continue;
    const values = name === "details" ? [JSON.stringify(value)] : [value].flat();
    // A URL has no form for these, and without the filter the export would have every entry.
    if (values.length === 0 || values.some((one) => one === undefined || typeof one === "object")) {
      throw new TypeError(`${name} must be a value, or a non-empty array of values`);
    }
    // A URL cannot have half a surrogate pair. The log stores such names as `nameOf` returns them.
    for (const one of values) parameters.append(name, name === "details" ? one : nameOf(String(one)));
  }
  const { cluster, query } = routesOf(env);
  const path = `/export${query}&${parameters}`;
  const answer = await cluster.send({ method: "GET", path, headers: {}, needsResponse: true });
  if (answer.status !== 200 || !answer.response?.body) throw refusal("export", replyOf(answer));
  return answer.response.body;
}

function routesOf(env: AuditLoggerEnv): Routes {
  const routes = ObjectNamespace.routesOf(env?.AUDIT_LOGGER);
  if (routes === undefined) throw new TypeError("env.AUDIT_LOGGER must be a binding of durableObjects(…)");
  return routes;
}
