/** Builds calls in the format of `perform.js`, with the metadata that the comparison needs. */

const JSON_TYPE = { "Content-Type": "application/json" };

export const limiter = (name) => ({ binding: "RATE_LIMITER", name });
export const logger = (name) => ({ binding: "AUDIT_LOGGER", name });

/** Builds a POST with an arbitrary text body. `fields` are added to the call, for example `tag`. */
export function post(object, path, body, fields = {}) {
  return { object, method: "POST", path, headers: JSON_TYPE, body, ...fields };
}

/** Builds a valid check. The times in its response are compared with those of earlier checks of the identifier. */
export function check(object, identifier, requests, windowMs, fields = {}) {
  const body = JSON.stringify({ identifier, config: { requests, windowMs } });
  return post(object, "/check", body, { check: { identifier, windowMs }, ...fields });
}

export function reset(object, identifier, fields = {}) {
  return post(object, "/reset", JSON.stringify({ identifier }), { identifier, ...fields });
}

let labels = 0;

/** Builds a call that logs a valid audit entry. `entry` is an object or raw JSON text. */
export function log(object, entry, fields = {}) {
  const body = typeof entry === "string" ? entry : JSON.stringify(entry);
  return post(object, "/log", body, { log: { label: `log-${++labels}` }, ...fields });
}

/**
 * Builds a query. workerd and tallykeep assign different timestamps, so `startTime` and `endTime` may be functions of
 * the entries that each has logged: `(logs) => ms`.
 */
export function query(object, filters, fields = {}) {
  const body = (memory) => {
    const resolved = Object.entries(filters).map(([name, value]) => [
      name,
      typeof value === "function" ? value(memory.logs(object)) : value,
    ]);
    return JSON.stringify(Object.fromEntries(resolved));
  };
  return post(object, "/query", body, { query: filters, ...fields });
}

export const get = (object, path, fields = {}) => ({ object, method: "GET", path, ...fields });
