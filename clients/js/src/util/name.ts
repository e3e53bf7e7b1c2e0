/**
 * Converts text that an outsider chose to a name that the cluster accepts. Every client and the
 * cluster itself follow this rule, so that all count and find the same name.
 */

import { isLongerThan, toHex, utf8 } from "./bytes.js";
import { sha256 } from "./sha256.js";

/** The longest name that the cluster accepts. */
const NAME_BYTES_MAX = 512;
/** The most bytes that are kept of a longer text, before its digest. */
const CUT_BYTES = 256;

/**
 * Returns a valid name unchanged. Otherwise control characters and unpaired surrogates become `\u`
 * and four hexadecimal digits, a backslash becomes two, and a text that is too long is {@link cut}.
 */
export function nameOf(text: string): string {
  const name = isClean(text) ? text : text.replace(/[\\\p{Cc}\p{Surrogate}]/gu, escaped);
  return isLongerThan(name, NAME_BYTES_MAX) ? cut(utf8(name)) : name;
}

/** Whether a text has neither control characters nor unpaired surrogates. */
export function isClean(text: string): boolean {
  return !/[\p{Cc}\p{Surrogate}]/u.test(text);
}

/** The first 256 bytes, or fewer to keep the last character whole, and the digest of all. */
export function cut(bytes: Uint8Array): string {
  let end = Math.min(CUT_BYTES, bytes.length);
  while ((bytes[end]! & 0xc0) === 0x80) end -= 1;
  const start = new TextDecoder("utf-8", { ignoreBOM: true }).decode(bytes.subarray(0, end));
  return `${start}...sha256:${toHex(sha256(bytes))}`;
}

function escaped(character: string): string {
  if (character === "\\") return "\\\\";
  return `\\u${character.charCodeAt(0).toString(16).padStart(4, "0")}`;
}
