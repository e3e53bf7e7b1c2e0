/**
 * Parses JSON and keeps the original text of numbers, if the browser provides it. An audit entry may contain `10.50` or
 * a number that is too large for JavaScript.
 */

const hasRawJson = typeof JSON.rawJSON === "function";

function preserveNumber(_key, value, context) {
  if (typeof value !== "number" || context?.source === undefined) return value;
  return String(value) === context.source ? value : JSON.rawJSON(context.source);
}

export function parseExact(text) {
  return hasRawJson ? JSON.parse(text, preserveNumber) : JSON.parse(text);
}
