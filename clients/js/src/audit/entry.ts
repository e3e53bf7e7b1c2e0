/**
 * Converts an audit entry to JSON that the log accepts. An outsider must not be able to keep an
 * entry out of the log by the text in it. The cluster alters what it cannot store in the same way.
 */

import { isLongerThan, toHex, utf8 } from "../util/bytes.js";
import { cut, nameOf } from "../util/name.js";
import { sha256 } from "../util/sha256.js";

/** The most bytes of an entry's JSON. The log refuses bodies of more than 2^20. */
const ENTRY_BYTES_MAX = 1_000_000;
/** Values of fewer bytes of JSON are not cut. */
const CUT_BYTES_MIN = 1_024;
/** The most levels of a value that is copied because it does not become JSON. The log keeps fewer. */
const DEPTH_MAX = 100;
/** Members that the log treats as names. */
const NAMES = ["/type", "/action", "/userId", "/ip"];

type Members = Record<string, unknown>;

/** A cut, in the format of an entry's `altered`. */
interface Alteration {
  /** A JSON pointer (RFC 6901). */
  path: string;
  how: "cut";
  /** The size of the whole value: of a text its UTF-8, of anything else its JSON. */
  bytes: number;
  sha256: string;
}

/** Replaces values that do not become JSON by a text, and cuts the largest values of a too large entry. */
export function entryJson(entry: object): string {
  let json: string;
  try {
    json = JSON.stringify(entry);
  } catch {
    json = JSON.stringify(plain(entry, []));
  }
  return isLongerThan(json, ENTRY_BYTES_MAX) ? shortened(JSON.parse(json) as Members) : json;
}

/** A copy in which texts replace cycles, big integers and unreadable values. */
function plain(value: unknown, above: readonly object[]): unknown {
  if (typeof value === "bigint") return String(value);
  if (typeof value !== "object" || value === null) return value;
  if (above.includes(value)) return "[circular]";
  if (above.length === DEPTH_MAX) return "[too deep]";
  const below = [...above, value];
  const read = (get: () => unknown) => {
    try {
      return plain(get(), below);
    } catch (error) {
      return `[cannot be read: ${String(error)}]`;
    }
  };
  const { toJSON } = value as { toJSON?: unknown };
  if (typeof toJSON === "function") return read(() => toJSON.call(value));
  if (Array.isArray(value)) return value.map((item) => read(() => item));
  const names = Object.keys(value);
  return Object.fromEntries(names.map((name) => [name, read(() => (value as Members)[name])]));
}

/** Cuts values, the largest first, until the entry fits. If that is not enough, cuts `details` as a whole. */
function shortened(entry: Members): string {
  const { details } = entry;
  const isObject = typeof details === "object" && details !== null && !Array.isArray(details);
  const short: Members = { ...entry, ...(isObject ? { details: { ...details } } : {}) };
  const values = [
    ...(isObject ? valuesOf(short.details as Members, "/details/", []) : []),
    ...valuesOf(short, "/", ["details", "altered"]),
  ].sort((a, b) => b.size - a.size);
  const altered: Alteration[] = [];
  let excess = size(entry) - ENTRY_BYTES_MAX;
  for (const value of values) {
    // A cut adds an item to `altered`, so it saves nothing on a short value.
    if (excess <= 0 || value.size < CUT_BYTES_MIN) break;
    const { text, alteration } = alter(value.members[value.name], value.path);
    value.members[value.name] = text;
    altered.push(alteration);
    excess += size(text) + size(alteration) + 1 - value.size;
  }
  if (excess <= 0 || details === undefined) return withAltered(short, altered);
  const { text, alteration } = alter(details, "/details");
  const others = altered.filter(({ path }) => !path.startsWith("/details/"));
  return withAltered({ ...short, details: { value: text } }, [...others, alteration]);
}

function withAltered(entry: Members, altered: readonly Alteration[]): string {
  return JSON.stringify({ ...entry, altered: [entry.altered ?? [], altered].flat() });
}

function valuesOf(members: Members, root: string, without: readonly string[]) {
  const names = Object.keys(members).filter((name) => !without.includes(name));
  return names.map((name) => {
    const path = root + name.replaceAll("~", "~0").replaceAll("/", "~1");
    return { members, name, path, size: size(members[name]) };
  });
}

function alter(value: unknown, path: string): { text: string; alteration: Alteration } {
  const whole = typeof value === "string" ? value : JSON.stringify(value);
  const bytes = utf8(whole);
  const text = NAMES.includes(path) ? nameOf(whole) : cut(bytes);
  return { text, alteration: { path, how: "cut", bytes: bytes.length, sha256: toHex(sha256(bytes)) } };
}

/** Bytes of a value's JSON. */
function size(value: unknown): number {
  return utf8(JSON.stringify(value)).length;
}
