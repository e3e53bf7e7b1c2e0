/** Converts the built-in objects whose contents `JSON.stringify` omits. */

/** Returns what an entry stores for an object, which is the object itself unless JSON would lose its contents. */
export function expandBuiltIn(value: object): object {
  if (Array.isArray(value) || Object.getPrototypeOf(value) === Object.prototype) return value;
  // Unlike `instanceof`, the tag also identifies an object from another realm, as in Jest, or from a polyfill.
  const tag = Object.prototype.toString.call(value).slice("[object ".length, -1);
  if (value instanceof Error || tag === "Error" || tag === "DOMException") return expandError(value);
  if (tag === "Set") return [...(value as Set<unknown>)];
  if (tag === "Map") {
    const pairs = [...(value as Map<unknown, unknown>)];
    return pairs.every(([key]) => typeof key === "string") ? Object.fromEntries(pairs as [string, unknown][]) : pairs;
  }
  // Before the compatibility date 2024-09-26, these classes have no tag in a Worker.
  if (tag === "Headers" || tag === "URLSearchParams" || value instanceof Headers || value instanceof URLSearchParams) {
    // The values often contain credentials.
    return [...new Set((value as Headers).keys())];
  }
  return value;
}

/** Returns a replacer for one call of `JSON.stringify`. */
export function createReplacer(): (name: string, value: unknown) => unknown {
  // `JSON.stringify` detects a cycle only if an object is replaced with the same copy each time.
  let copies: Map<object, object> | undefined;
  return (_, value) => {
    if (typeof value !== "object" || value === null) return value;
    const copy = copies?.get(value) ?? expandBuiltIn(value);
    if (copy !== value) copies = (copies ?? new Map()).set(value, copy);
    return copy;
  };
}

/** The fields are read on demand, so that a getter that throws does not cost the other fields. */
function expandError(error: object): object {
  const copy = {};
  for (const name of new Set(["name", "message", ...Object.keys(error)])) {
    if (name !== "stack") Object.defineProperty(copy, name, { enumerable: true, get: () => Reflect.get(error, name) });
  }
  return copy;
}
