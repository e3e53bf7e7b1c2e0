/**
 * Builds the calls that are sent to both workerd and tallykeep. `perform.js` describes the format of a call. Extra
 * fields such as `check` and `log` tell `view.js` how to normalize the response.
 */

const JSON_TYPE = { "Content-Type": "application/json" };

export const limiter = (name) => ({ binding: "RATE_LIMITER", name });
export const logger = (name) => ({ binding: "AUDIT_LOGGER", name });

/** Builds a POST with any text as its body. Set `fields.tag` to label the call, so that `rules.js` can match it. */
export function post(object, path, body, fields = {}) {
  return { object, method: "POST", path, headers: JSON_TYPE, body, ...fields };
}

/** Builds a valid rate limit check. The `check` field is used only to normalize the response's reset time. */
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
 * Builds an audit log query. workerd and tallykeep give the same entry different timestamps, so a time filter may be a
 * function that computes the time from each server's own entries.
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
