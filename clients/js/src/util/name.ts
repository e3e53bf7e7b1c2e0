/**
 * Normalizes untrusted text to a name that the cluster accepts. All clients and the cluster apply the same rule, so
 * they agree on the resulting name.
 */

import { sha256 } from "@noble/hashes/sha2.js";

import { isLongerThan, toUtf8 } from "./bytes.js";

/** Maximum length of a name that the cluster accepts. */
export const NAME_BYTES_MAX = 512;
/** Maximum length of the prefix that is kept when a text is truncated. */
const PREFIX_BYTES_MAX = 256;

/**
 * Returns a valid name unchanged. Otherwise escapes control characters and unpaired surrogates as `\uXXXX`, doubles
 * backslashes, and shortens a text that is too long with {@link truncateWithDigest}.
 */
export function normalizeName(text: string): string {
  const name = isPrintable(text) ? text : text.replace(/[\\\p{Cc}\p{Surrogate}]/gu, escapeCharacter);
  return isLongerThan(name, NAME_BYTES_MAX) ? truncateWithDigest(toUtf8(name)) : name;
}

/** Returns true if the text contains neither control characters nor unpaired surrogates. */
export function isPrintable(text: string): boolean {
  return !/[\p{Cc}\p{Surrogate}]/u.test(text);
}

/** Returns up to 256 bytes of UTF-8 text, ending at a character boundary, followed by the digest of the whole text. */
export function truncateWithDigest(bytes: Uint8Array): string {
  let end = Math.min(PREFIX_BYTES_MAX, bytes.length);
  while ((bytes[end]! & 0xc0) === 0x80) end -= 1;
  const start = new TextDecoder("utf-8", { ignoreBOM: true }).decode(bytes.subarray(0, end));
  return `${start}...sha256:${sha256(bytes).toHex()}`;
}

function escapeCharacter(character: string): string {
  if (character === "\\") return "\\\\";
  return `\\u${character.charCodeAt(0).toString(16).padStart(4, "0")}`;
}
