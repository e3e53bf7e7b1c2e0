/** Routes within the page, such as `#/audit?type=login`. */

/** Parses a URL hash to `{ view, rest, query }`: the view's name, the remaining path segments, and the parameters. */
export function parseHash(hash) {
  const [path, query = ""] = hash.replace(/^#\/?/, "").split(/\?(.*)/s);
  const [view, ...rest] = path.split("/").map(decodeSegment);
  return { view, rest, query: Object.fromEntries(new URLSearchParams(query)) };
}

/** Builds the URL hash for a route. Omits parameters that have no value. */
export function link(parts, query = {}) {
  const kept = Object.entries(query).filter(([, value]) => value);
  const search = new URLSearchParams(kept).toString();
  return `#/${parts.map(encodeURIComponent).join("/")}${search ? `?${search}` : ""}`;
}

/** Navigates to a hash. If it is the current hash, the browser would do nothing, so the view is reloaded. */
export function navigate(hash) {
  if (hash === location.hash) window.dispatchEvent(new Event("hashchange"));
  else location.hash = hash;
}

function decodeSegment(part) {
  try {
    return decodeURIComponent(part);
  } catch {
    return part; // The user typed an invalid escape.
  }
}
