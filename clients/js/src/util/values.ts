/** Converts an application's ids and times to the forms that the cluster accepts. */

/**
 * The id of a user, a tenant or a payment: a string, a number, a bigint, or an object with its own `toString`, such as
 * an `ObjectId`. Every call spells it as `String(id)`, so `42`, `42n` and `"42"` are the same id. The exception is
 * an object with `toJSON` in an audit entry, in its filter or as the id of a grant, which stands for its JSON.
 */
export type Id = string | number | bigint | { toString(): string; then?: never };

/** A `Date`, or milliseconds since the Unix epoch. A fraction is rounded down. */
export type Time = Date | number;

/** Returns the spelling of an id. Counts and balances are stored under it, so it must never change. */
export function spellId(id: unknown): string {
  try {
    return String(id);
  } catch {
    // `String` throws for `{"toString":1}`. Spell it like any other object.
    return String({});
  }
}

/** Like {@link spellId}, but returns undefined for an absent value, and for one that its spelling does not identify. */
export function spellDistinctId(id: unknown): string | undefined {
  if (typeof id === "string") return id;
  if (id === undefined || id === null || typeof id === "function" || Array.isArray(id)) return undefined;
  const text = spellId(id);
  // A `Buffer` is decoded as UTF-8, which replaces all invalid bytes with the same character.
  return /^\[object .*\]$|\ufffd/.test(text) ? undefined : text;
}

/** @throws {TypeError} unless `id` is an {@link Id}, or is represented by a string in JSON. */
export function parseId(field: string, id: unknown): string {
  const text = spellDistinctId(id) ?? (id as { toJSON?(): unknown } | undefined)?.toJSON?.();
  if (typeof text === "string") return text;
  throw new TypeError(`${field} must be a string, a number, a bigint, or an object whose toString returns its id`);
}

/**
 * Returns a time in whole milliseconds since the Unix epoch. The cluster rejects one that seems to be in seconds.
 * @throws {TypeError} unless `time` is a valid {@link Time}.
 */
export function parseTime(field: string, time: unknown): number {
  // Unlike `instanceof`, this also recognizes a `Date` from another realm, as in Jest.
  const isDate = Object.prototype.toString.call(time) === "[object Date]";
  // Applications pass the digits from a query string to exports.
  const isDigits = (typeof time === "string" || typeof time === "bigint") && /^\d+$/.test(String(time));
  const timeMs = isDate || isDigits || typeof time === "number" ? Math.floor(Number(time)) : NaN;
  if (Number.isSafeInteger(timeMs) && timeMs >= 0) return timeMs;
  throw new TypeError(`${field} must be a valid Date from 1970 on, or milliseconds since then, such as Date.now()`);
}

/** Like {@link parseTime}, but rounds down to the second, because periods begin at whole seconds. */
export function parseAnchorTime(field: string, time: unknown): number {
  return Math.floor(parseTime(field, time) / 1000) * 1000;
}

/**
 * Returns a copy of `fields` in which every time is in milliseconds. The name of a time is `time` or ends in `Time`.
 * @param path What precedes a field's name in an error, such as `block.`.
 * @throws {TypeError} if a time is neither valid nor absent.
 */
export function convertTimes(fields: object, path = ""): Record<string, unknown> {
  const converted: Record<string, unknown> = { ...fields };
  for (const [name, value] of Object.entries(fields)) {
    if (/^time$|Time$/.test(name) && value !== undefined && value !== null)
      converted[name] = (name === "anchorTime" ? parseAnchorTime : parseTime)(path + name, value);
  }
  return converted;
}
