/**
 * Serializes an audit entry to JSON that the log accepts, so that an attacker cannot keep an entry out of the log by
 * choosing its text. The cluster alters values that it cannot store in the same way.
 */

import { sha256 } from "@noble/hashes/sha2.js";

import { isLongerThan, toUtf8 } from "../util/bytes.js";
import { truncateWithDigest, normalizeName } from "../util/name.js";
import { parseId, spellDistinctId } from "../util/values.js";
import { createReplacer, expandBuiltIn } from "./built-ins.js";
import { parseVerbatim } from "./exact-json.js";

/** Maximum size of an entry's JSON. The log rejects bodies larger than 2^20 bytes. */
const ENTRY_BYTES_MAX = 1_000_000;
/** Values whose JSON is smaller than this are never truncated. */
const TRUNCATE_BYTES_MIN = 1_024;
/** Maximum nesting depth that {@link toSerializable} copies. The log's own depth limit is lower. */
const DEPTH_MAX = 100;
/** JSON pointers of the fields that the log normalizes as names. */
const NAME_FIELDS = ["/type", "/action", "/userId", "/ip"];
/** The fields that hold ids. */
const ID_FIELDS = ["userId", "tenant", "ip"];

type Fields = Record<string, unknown>;

/** Describes a truncated value, in the format of an entry's `altered` field. */
interface Alteration {
  /** The location of the value, as a JSON pointer (RFC 6901). */
  path: string;
  how: "cut";
  /** Size of the original value: in UTF-8 for a string, and as JSON for any other value. */
  bytes: number;
  sha256: string;
}

/**
 * Serializes an entry. Values that JSON cannot represent become strings, and the largest values of an oversized entry
 * are truncated.
 */
export function serializeEntry(entry: object, bytesMax: number = ENTRY_BYTES_MAX): string {
  const json = stringify(spellIds(entry as Fields));
  return isLongerThan(json, bytesMax) ? truncateEntry(parseVerbatim(json) as Fields, bytesMax) : json;
}

/**
 * Returns the text that the log stores for an id, so that a filter finds it.
 * @throws {TypeError} if the value identifies nothing.
 */
export function parseLoggedId(field: string, id: unknown): string {
  if (!hasToJson(id)) return parseId(field, id);
  const value: unknown = JSON.parse(stringify(id) ?? "null");
  if (value === null) throw new TypeError(`${field} must not be a value whose toJSON returns null or undefined`);
  return typeof value === "string" ? value : JSON.stringify(value);
}

function stringify(value: unknown): string {
  try {
    return JSON.stringify(value, createReplacer());
  } catch {
    return JSON.stringify(toSerializable(value, []));
  }
}

function hasToJson(value: unknown): boolean {
  return typeof (value as Fields | null | undefined)?.toJSON === "function";
}

/**
 * Spells the ids of an entry as checks do. A value without such a spelling is logged as its JSON. So is a value with
 * `toJSON`, because its `toString` could reveal the fields that `toJSON` hides.
 */
function spellIds(entry: Fields): Fields {
  let spelled = entry;
  try {
    // A copy would lack the method, and could reveal the fields that it hides.
    if (hasToJson(entry)) return entry;
    for (const name of ID_FIELDS) {
      const text = hasToJson(entry[name]) ? undefined : spellDistinctId(entry[name]);
      if (text !== undefined && text !== entry[name]) spelled = { ...spelled, [name]: text };
    }
  } catch {
    // A getter has thrown, which `toSerializable` records in the entry.
  }
  return spelled;
}

/** Returns a deep copy in which strings replace cycles, big integers and values whose getters throw. */
function toSerializable(value: unknown, ancestors: readonly object[]): unknown {
  if (typeof value === "bigint") return String(value);
  if (typeof value !== "object" || value === null) return value;
  if (ancestors.includes(value)) return "[circular]";
  if (ancestors.length === DEPTH_MAX) return "[too deep]";
  const below = [...ancestors, value];
  const read = (get: () => unknown) => {
    try {
      return toSerializable(get(), below);
    } catch (error) {
      return `[cannot be read: ${String(error)}]`;
    }
  };
  const { toJSON } = value as { toJSON?: unknown };
  if (typeof toJSON === "function") return read(() => toJSON.call(value));
  const expanded = expandBuiltIn(value);
  if (Array.isArray(expanded)) return expanded.map((item) => read(() => item));
  const names = Object.keys(expanded);
  return Object.fromEntries(names.map((name) => [name, read(() => (expanded as Fields)[name])]));
}

/** Truncates values, largest first, until the entry fits. If that is not enough, truncates `details` as a whole. */
function truncateEntry(entry: Fields, bytesMax: number): string {
  const { details } = entry;
  const isObject =
    typeof details === "object" && details !== null && !Array.isArray(details) && !JSON.isRawJSON(details);
  const short: Fields = { ...entry, ...(isObject ? { details: { ...details } } : {}) };
  const values = [
    ...(isObject ? listFields(short.details as Fields, "/details/", []) : []),
    ...listFields(short, "/", ["details", "altered"]),
  ].sort((a, b) => b.size - a.size);
  const altered: Alteration[] = [];
  let excess = jsonBytes(entry) - bytesMax;
  for (const value of values) {
    // Truncation adds an item to `altered`, so it saves no space on a short value.
    if (excess <= 0 || value.size < TRUNCATE_BYTES_MIN) break;
    const { text, alteration } = truncateValue(value.fields[value.name], value.path);
    value.fields[value.name] = text;
    altered.push(alteration);
    excess += jsonBytes(text) + jsonBytes(alteration) + 1 - value.size;
  }
  if (excess <= 0 || details === undefined) return serializeAltered(short, altered);
  const { text, alteration } = truncateValue(details, "/details");
  const others = altered.filter(({ path }) => !path.startsWith("/details/"));
  return serializeAltered({ ...short, details: { value: text } }, [...others, alteration]);
}

function serializeAltered(entry: Fields, altered: readonly Alteration[]): string {
  return JSON.stringify({ ...entry, altered: [entry.altered ?? [], altered].flat() });
}

function listFields(fields: Fields, root: string, excluded: readonly string[]) {
  const names = Object.keys(fields).filter((name) => !excluded.includes(name));
  return names.map((name) => {
    const path = root + name.replaceAll("~", "~0").replaceAll("/", "~1");
    return { fields, name, path, size: jsonBytes(fields[name]) };
  });
}

function truncateValue(value: unknown, path: string): { text: string; alteration: Alteration } {
  const whole = typeof value === "string" ? value : JSON.stringify(value);
  const bytes = toUtf8(whole);
  const text = NAME_FIELDS.includes(path) ? normalizeName(whole) : truncateWithDigest(bytes);
  return { text, alteration: { path, how: "cut", bytes: bytes.length, sha256: sha256(bytes).toHex() } };
}

/** Returns the size of a value's JSON. */
function jsonBytes(value: unknown): number {
  return toUtf8(JSON.stringify(value)).length;
}
