/** Identifiers for limits by IP address. An IPv6 client owns a whole network, and can use a new address per request. */

/**
 * Returns the identifier by which to limit a client's IP address. For IPv4, including IPv4-mapped addresses such as
 * `::ffff:1.2.3.4`, this is the address itself. For IPv6, it is the /64 network, such as `2001:db8:0:0::/64`. A port is
 * ignored. All invalid addresses map to `unknown`, and share one counter.
 */
export function networkOf(address: string | null | undefined): string {
  const [, bracketed, dotted] = /^\[(.*)\](?::\d+)?$|^([\d.]+)(?::\d+)?$/.exec(address ?? "") ?? [];
  const text = dotted === undefined ? (bracketed ?? address ?? "").replace(/%.*/, "") : `::ffff:${dotted}`;
  const groups = parseIpv6(text);
  if (groups === undefined) return "unknown";
  if (groups.slice(0, 6).join(":") !== "0:0:0:0:0:ffff") return `${groups.slice(0, 4).join(":")}::/64`;
  return groups
    .slice(6)
    .map((group) => parseInt(group, 16))
    .flatMap((bits) => [bits >> 8, bits & 0xff])
    .join(".");
}

/**
 * Returns the eight groups of an IPv6 address, in lowercase and without leading zeros, or undefined if it is invalid.
 */
function parseIpv6(text: string): string[] | undefined {
  if (!/^[\da-f:.]+$/i.test(text)) return undefined;
  try {
    // `URL` is the only address parser that is available on all platforms.
    const shortest = new URL(`http://[${text}]`).hostname.slice(1, -1);
    const [head = [], tail = []] = shortest.split("::").map((part) => (part === "" ? [] : part.split(":")));
    return [...head, ...Array<string>(8 - head.length - tail.length).fill("0"), ...tail];
  } catch {
    return undefined;
  }
}
