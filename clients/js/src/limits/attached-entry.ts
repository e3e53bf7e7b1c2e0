/** Audit entries that are stored together with a bill. */

import { serializeEntry } from "../audit/entry.js";
import { parseVerbatim } from "../audit/exact-json.js";
import type { AuditEntry } from "../audit/log.js";
import { isRecord } from "../util/validate.js";

/** The size to which the server cuts an entry. It is cut here already, so that no batch of bills is too large. */
const BYTES_MAX = 4096;

export interface EntryOption {
  /**
   * An audit entry that is stored together with the bill, exactly once, if the cost is counted. The server adds the
   * billed amounts as `_billed`. `type` is `billing` by default, and `action` is the name of the operation.
   */
  entry?: Partial<AuditEntry> | undefined;
}

/** The fields with which a request carries an entry. */
export interface EntryFields {
  entry?: object | undefined;
  entryBinding?: string | undefined;
}

/** Copies an entry for the log of `entryBinding`. This never throws, because an entry must not cost a bill. */
export function buildEntryFields(entry: unknown, entryBinding: string | undefined): EntryFields | undefined {
  if (entry === undefined || entry === null) return undefined;
  let json = serializeEntry(isRecord(entry) ? entry : { details: entry }, BYTES_MAX);
  // Very many short fields cannot be cut one by one.
  if (json.length > 2 * BYTES_MAX) json = serializeEntry({ details: json }, BYTES_MAX);
  return { entry: parseVerbatim(json) as object, entryBinding };
}
