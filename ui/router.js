/** Addresses within the page: `#/objects/RATE_LIMITER?prefix=wix`. */

/** `{ view, rest, query }` of a hash: the view's name, the rest of the path, and the parameters. */
export function parse(hash) {
  const [path, query = ""] = hash.replace(/^#\/?/, "").split(/\?(.*)/s);
  const [view, ...rest] = path.split("/").map(decode);
  return { view, rest, query: Object.fromEntries(new URLSearchParams(query)) };
}

/** The hash of a place; parameters without a value are left out. */
export function link(parts, query = {}) {
  const kept = Object.entries(query).filter(([, value]) => value !== undefined && value !== "");
  const search = new URLSearchParams(kept).toString();
  return `#/${parts.map(encodeURIComponent).join("/")}${search ? `?${search}` : ""}`;
}

/** Opens a hash. If it is the current one, the browser does nothing, so `again` is called. */
export function go(hash, again) {
  if (hash === location.hash) again?.();
  else location.hash = hash;
}

function decode(part) {
  try {
    return decodeURIComponent(part);
  } catch {
    return part; // Typed by hand.
  }
}
