/** Limits by address. A client with IPv6 has a whole network, and can use a new address for each request. */

/**
 * Returns the identifier by which to limit a client's address: an IPv4 address itself, also if it is written as IPv6
 * (`::ffff:1.2.3.4`), and the /64 network of an IPv6 address, such as `2001:db8:0:0::/64`. A port is left out.
 * Everything that is no address is `unknown`, and shares one count.
 */
export function networkOf(address: string | null | undefined): string {
  const [, bracketed, dotted] = /^\[(.*)\](?::\d+)?$|^([\d.]+)(?::\d+)?$/.exec(address ?? "") ?? [];
  const text = dotted === undefined ? (bracketed ?? address ?? "").replace(/%.*/, "") : `::ffff:${dotted}`;
  const groups = groupsOf(text);
  if (groups === undefined) return "unknown";
  if (groups.slice(0, 6).join(":") !== "0:0:0:0:0:ffff") return `${groups.slice(0, 4).join(":")}::/64`;
  return groups
    .slice(6)
    .map((group) => parseInt(group, 16))
    .flatMap((bits) => [bits >> 8, bits & 0xff])
    .join(".");
}

/** The eight groups of an IPv6 address, in lower case and without leading zeros. */
function groupsOf(text: string): string[] | undefined {
  if (!/^[\da-f:.]+$/i.test(text)) return undefined;
  try {
    // `URL` is the only parser of addresses that all platforms have.
    const shortest = new URL(`http://[${text}]`).hostname.slice(1, -1);
    const [head = [], tail = []] = shortest.split("::").map((part) => (part === "" ? [] : part.split(":")));
    return [...head, ...Array<string>(8 - head.length - tail.length).fill("0"), ...tail];
  } catch {
    return undefined;
  }
}
