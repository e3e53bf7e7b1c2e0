/** Identifiers for limits by IP address. An IPv6 client owns a whole network, and can use a new address per request. */

import { rejectExtraOptions, rejectUnknownOptions, validateInteger } from "../util/validate.js";

/**
 * Returns the identifier by which to limit a client's IP address. For IPv4, including IPv4-mapped addresses such as
 * `::ffff:1.2.3.4`, this is the address itself. For IPv6, it is the network with a prefix of `prefixLength` bits, such
 * as `2001:db8:0:0::/64` or `2001:db8:1:200::/56`. A port is ignored. All invalid addresses map to `unknown`, and share
 * one counter.
 *
 * @throws {TypeError} unless `prefixLength` is an integer from 1 to 64, and the only option.
 */
export function networkOf(
  address: string | null | undefined,
  options: { prefixLength?: number | undefined } = {},
): string {
  rejectExtraOptions(arguments, 2);
  rejectUnknownOptions(options, ["prefixLength"]);
  const { prefixLength = 64 } = options;
  validateInteger("prefixLength", prefixLength, 1, 64);
  const [, bracketed, dotted] = /^\[(.*)\](?::\d+)?$|^(\d+\.[\d.]+)(?::\d+)?$/.exec(address ?? "") ?? [];
  const text = dotted === undefined ? (bracketed ?? address ?? "").replace(/%.*/, "") : `::ffff:${dotted}`;
  const groups = parseIpv6(text);
  if (groups === undefined) return "unknown";
  const words = groups.map((group) => parseInt(group, 16));
  const isIpv4 = groups.slice(0, 6).join(":") === "0:0:0:0:0:ffff";
  if (isIpv4) return [words[6]! >> 8, words[6]! & 0xff, words[7]! >> 8, words[7]! & 0xff].join(".");
  const prefix = words.slice(0, 4).map((word, index) => {
    const hostBits = Math.min(Math.max(16 * (index + 1) - prefixLength, 0), 16);
    return ((word >> hostBits) << hostBits).toString(16);
  });
  return `${prefix.join(":")}::/${prefixLength}`;
}

/**
 * Returns the eight groups of an IPv6 address, in lowercase and without leading zeros, or undefined if it is invalid.
 */
function parseIpv6(text: string): string[] | undefined {
  // `URL` is the only address parser that is available on all platforms.
  const url = `http://[${text}]`;
  if (!/^[\da-f:.]+$/i.test(text) || !URL.canParse(url)) return undefined;
  const shortest = new URL(url).hostname.slice(1, -1);
  const [head = [], tail = []] = shortest.split("::").map((part) => (part === "" ? [] : part.split(":")));
  return [...head, ...Array<string>(8 - head.length - tail.length).fill("0"), ...tail];
}
