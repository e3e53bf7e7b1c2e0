// @ts-check
/**
 * Reads names and times from forms. Each function returns what the user meant, or throws an error that says what to
 * enter. A customer's identifier is never read here, because it must be used exactly as it is.
 */

import { toError } from "./api.js";
import { escapeText } from "./format.js";

/** A date with an optional time and zone. A time that is copied from an entry ends with its age, in parentheses. */
const DATE_TIME =
  /^(\d{4}-\d\d-\d\d)(?:(?:T|\s+)([01]?\d|2[0-3]):(\d\d)(?::(\d\d)(?:\.(\d+))?)?)?\s*(?:Z|UTC|([+-]\d\d):?(\d\d)?)?(?: \(.*\))?$/i;

/** @param {string} detail */
export const inputError = (detail) => toError({ title: "Invalid input", detail });

/**
 * Returns the name in `input`. A new name is trimmed. A stored one is kept, because programs already use it.
 * @param {HTMLInputElement} input
 */
export function readName({ value, defaultValue, required }) {
  if (value === defaultValue) return value;
  const name = value.trim();
  if (name === "" && required) throw inputError("A name cannot consist only of spaces.");
  if (escapeText(name) !== name) throw inputError(`The name “${name}” contains an invisible character.`);
  return name;
}

/**
 * Returns the timestamp in a `timeInput`, or undefined if it is empty.
 * @param {HTMLInputElement} input
 * @param {"" | "Z"} zone `Z` if the input is in UTC, rather than in the user's time zone
 */
export function readTime({ value }, zone = "") {
  if (value === "") return undefined;
  const date = new Date(value + zone);
  const ms = date.getTime();
  if (!(ms >= 0)) throw inputError(`The year ${value.split("-")[0]} is not between 1970 and 9999.`);
  // Swedish dates have the format of ISO 8601.
  const isSkipped = !zone && !date.toLocaleString("sv").startsWith(value.replace("T", " "));
  if (isSkipped) throw inputError("This time does not exist in your time zone, because the clocks change.");
  return ms;
}

/**
 * Returns the first and the last millisecond of the day, minute, second or fraction that `text` names. Without a zone,
 * it is in UTC, so that a link selects the same entries for every user.
 * @param {string} text
 */
function parseSpan(text) {
  const [, date, hour, minute, second, fraction = "", zoneHour, zoneMinute = "00"] = DATE_TIME.exec(text.trim()) ?? [];
  const time = [hour, minute, second].map((part = "") => part.padStart(2, "0")).join(":");
  const digits = fraction.slice(0, 3);
  const firstMs = Date.parse(`${date}T${time}.${digits.padEnd(3, "0")}${zoneHour ?? "+00"}:${zoneMinute}`);
  // `Date.parse` would accept February 30.
  if (!(firstMs >= 0) || !new Date(date).toJSON().startsWith(date)) {
    throw inputError(`“${text}” is not a date such as 2026-01-15, or a time such as 2026-01-15 09:30, since 1970.`);
  }
  const lengthMs = second ? 10 ** (3 - digits.length) : minute ? 60_000 : 86_400_000;
  return { firstMs, lastMs: firstMs + lengthMs - 1 };
}

/**
 * Parses the optional ends of a period. It includes all of the day, minute or second that `to` names.
 * @param {string} from
 * @param {string} to
 */
export function parsePeriod(from = "", to = "") {
  const startTime = from ? parseSpan(from).firstMs : undefined;
  const endTime = to ? parseSpan(to).lastMs : undefined;
  if ((startTime ?? 0) > (endTime ?? Infinity)) throw inputError("From is after To.");
  return { startTime, endTime };
}
