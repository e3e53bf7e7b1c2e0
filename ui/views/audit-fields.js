/** The own fields of audit entries: their paths and values, and which of them a preview shows. */

import { FIELDS } from "./audit-filter.js";

/** The fields that the server sets, or that have a filter of their own. They are not paths. */
const STANDARD_FIELDS = ["id", "timestamp", "altered", ...FIELDS.map(([name]) => name)];
/** The names under which the log stores the reserved fields of an event, by their original names. */
const STORED_NAMES = new Map([
  ["id", "clientId"],
  ["timestamp", "clientTime"],
  ["altered", "clientAltered"],
  ["writtenBy", "clientWrittenBy"],
]);
const PREVIEW_FIELDS_MAX = 6;
/** Maximum number of an entry's values that are considered for its preview. An entry can have thousands. */
const CANDIDATES_MAX = 200;

/** Returns the strings, numbers and booleans in `value`, each as `{ path, text }`. Paths lead through arrays. */
function listScalars(value, path) {
  if (value === null || value === undefined) return [];
  if (JSON.isRawJSON?.(value)) {
    // A filter matches a number with an exponent only in its plain form.
    return [{ path, text: /e/i.test(value.rawJSON) ? String(Number(value.rawJSON)) : value.rawJSON }];
  }
  if (typeof value !== "object") return [{ path, text: String(value) }];
  if (Array.isArray(value)) return value.flatMap((item) => listScalars(item, path));
  return Object.entries(value).flatMap(([name, inner]) => listScalars(inner, `${path}.${name}`));
}

/** Returns the values of each field in an entry's `details`, and of each further field. */
function listByField({ details, ...entry }) {
  const further = Object.entries(entry).filter(([name]) => !STANDARD_FIELDS.includes(name));
  return [...Object.entries(details ?? {}), ...further].map(([name, value]) => listScalars(value, name));
}

/** Returns all values of an entry's own fields, each as `{ path, text }`. */
export const listValues = (entry) => listByField(entry).flat();

/** Returns the values at `path`, which is resolved as in a filter: a renamed field is found by both of its names. */
export function findValues(entry, path) {
  const wanted = path.replace(/^details\./, "");
  const stored = wanted.replace(/^[^.]+/, (name) => STORED_NAMES.get(name) ?? name);
  const isMatch = (one) =>
    [one.path, one.path.replace(/#\d+(?=\.|$)/g, "")].some((it) => it === wanted || it === stored);
  return listValues(entry).filter(isMatch);
}

/**
 * Returns a function that chooses the values for the preview of one of `entries`. It omits those that `shown(entry)`
 * returns, and prefers those that tell the entries apart. Large events begin with deep objects, so it takes one value
 * from each field before it takes a second one from any.
 */
export function createPreview(entries, shown) {
  const toKey = ({ path, text }) => `${path}=${text}`;
  const candidates = new Map();
  const counts = new Map();
  for (const entry of entries) {
    const ranked = listByField(entry).flatMap((values) => values.map((one, rank) => ({ ...one, rank })));
    const own = ranked.sort((one, other) => one.rank - other.rank).slice(0, CANDIDATES_MAX);
    candidates.set(entry, own);
    for (const key of new Set(own.map(toKey))) counts.set(key, (counts.get(key) ?? 0) + 1);
  }
  const isCommon = (one) => counts.get(toKey(one)) === entries.length;
  return (entry) => {
    const repeated = shown(entry);
    const unseen = candidates.get(entry).filter(({ text }) => text !== "" && !repeated.includes(text));
    return unseen.sort((one, other) => isCommon(one) - isCommon(other)).slice(0, PREVIEW_FIELDS_MAX);
  };
}
