/** Converts the arguments of the calls for usage, credits and terms to requests. Each error is a `TypeError`. */

import {
  isRecord,
  rejectAbsentValues,
  rejectInvalidNumbers,
  rejectUnknownFields,
  rejectUnknownOptions,
  validateName,
} from "../util/validate.js";
import { convertTimes, parseId } from "../util/values.js";
import { normalizeIdentifier } from "./check.js";
import type { Account, TermsChange, UsageQuery } from "./usage.js";

export const ACCOUNT_FIELDS = ["identifier", "type"];
export const GRANT_QUERY_FIELDS = [...ACCOUNT_FIELDS, "limit", "cursor"];
const PERIOD_FILTERS = ["startTime", "endTime", "startDate", "endDate", "status", "minPercent"];
export const USAGE_QUERY_FIELDS = [...GRANT_QUERY_FIELDS, "identifierPrefix", ...PERIOD_FILTERS];
/** The terms that are objects, and their fields. */
const TERM_FIELDS = {
  pendingPlan: ["plan", "time"],
  billingPeriod: ["anchorTime", "timeZone"],
  block: ["expiresTime"],
};
const TERMS = ["plan", ...Object.keys(TERM_FIELDS), "overrides"];
const REMOVALS = ["remove", "removeOverrides", "removeCaps"];
const CHANGE_FIELDS = [...ACCOUNT_FIELDS, ...TERMS, ...REMOVALS, "confirm", "idempotencyKey"];
const OVERRIDE_FIELDS = ["requests", "burst", "soft", "overage", "alertPercents", "alertRemaining", "expiresTime"];

/** Rejects an empty identifier, which would otherwise address the wallet of all anonymous requests. */
export function parseAccount({ identifier, type }: { identifier?: unknown; type?: string | undefined }) {
  if ((identifier ?? "") === "") throw new TypeError("identifier must not be empty");
  if (type !== undefined) validateName("type", type);
  return { type, identifier: normalizeIdentifier(identifier) };
}

/** Rejects a filter that is present but has no value, which must not select all customers. */
export function parseQuery(query: UsageQuery, known: readonly string[]): object {
  rejectUnknownOptions(query, known);
  const account = "identifier" in query && parseAccount(query);
  rejectAbsentValues(query, ["limit", "cursor"]);
  const prefix = "identifierPrefix" in query ? parseId("identifierPrefix", query.identifierPrefix) : undefined;
  return { ...convertTimes(query), ...account, identifierPrefix: prefix };
}

/** Parses a grant or its revocation, which may also have the fields `more`. */
export function parseGrant(grant: Account & { id: unknown }, more: readonly string[] = []): object {
  rejectUnknownOptions(grant, [...ACCOUNT_FIELDS, "id", "amount", ...more]);
  const account = parseAccount(grant);
  // Otherwise all payments whose id is missing or failed to parse would count as one grant.
  if (typeof grant.id === "boolean") throw new TypeError(`id must not be ${grant.id}: pass the id of the payment`);
  if (typeof grant.id === "number") rejectInvalidNumbers({ id: grant.id });
  // Earlier releases sent the JSON of an object. With another spelling, a repeated payment would be granted twice.
  const id = parseId("id", (grant.id as { toJSON?(): unknown } | undefined)?.toJSON?.() ?? grant.id);
  const body = { ...convertTimes(grant), ...account, id };
  rejectInvalidNumbers(body);
  return body;
}

export function parseTermsChange(change: Account & TermsChange): object {
  rejectUnknownOptions(change, CHANGE_FIELDS);
  const body: Record<string, unknown> = { ...change, ...parseAccount(change), idempotencyKey: undefined };
  rejectAbsentValues(body, ["idempotencyKey", "confirm"]);
  for (const [name, known] of Object.entries(TERM_FIELDS)) {
    if (name in body) body[name] = parseTerm(name, body[name], known);
  }
  if (change.overrides !== undefined) {
    if (!isRecord(change.overrides)) throw new TypeError("overrides must be an object: { minute: { requests: 600 } }");
    const parse = ([name, one]: [string, unknown]) => [name, parseTerm(`overrides.${name}`, one, OVERRIDE_FIELDS)];
    body.overrides = Object.fromEntries(Object.entries(change.overrides).map(parse));
  }
  rejectInvalidNumbers(body);
  return body;
}

function parseTerm(path: string, term: unknown, known: readonly string[]): object {
  rejectUnknownFields(path, term, known);
  return convertTimes(term as object, `${path}.`);
}
