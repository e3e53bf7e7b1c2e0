/**
 * Sends requests to the node that serves the page. Paths are relative, so that they work behind a proxy's path prefix.
 */

import { setClock } from "./clock.js";
import { parseExact } from "./exact.js";
import { viewSignal } from "./lifetime.js";
import * as token from "./token.js";

const TIMEOUT_MS = 15_000;
/** Maximum number of pages of a list that are fetched without a click. */
const PAGES_MAX = 50;
/** The names of the default bindings, which routes such as `/check` use. */
const DEFAULT_BINDINGS = ["RATE_LIMITER", "AUDIT_LOGGER"];

const SIGNED_OUT = {
  status: 401,
  code: "signed_out",
  title: "Not signed in",
  detail: "A proxy in front of the node did not accept this browser's session.",
};
const UNAUTHORIZED = { status: 401, title: "Unauthorized", detail: "A valid token is needed." };

/**
 * What the token may do. `isAuditOnly` is true if it is restricted to a `tenant`, or to the audit bindings in `logs`.
 */
export const access = {};

/** Updates `access`, and sets the clock. */
export async function loadAccess(signal) {
  const { needsToken, now, ...found } = await getJson("ui/access", { signal });
  if (needsToken) throw rejectToken(UNAUTHORIZED, token.current());
  Object.assign(access, found);
  setClock(now);
}

/** Ends the session if it still uses `bearer`, and returns the error for `problem`. */
function rejectToken(problem, bearer) {
  const error = toError(problem);
  if (bearer === token.current()) document.dispatchEvent(new CustomEvent("rejected", { detail: error }));
  return error;
}

/** Creates an error from problem details (RFC 9457): `status`, `code`, `title` and `detail`. */
export const toError = (problem) => Object.assign(new Error(problem.detail ?? problem.title), problem);

/**
 * Sends a request to the node once, and returns the response.
 * @throws {Error} with problem details if the status is not 2xx, or with the status 0 if no response arrives
 */
async function send(path, { method = "GET", body, revision, key, signal, timeoutMs }, bearer) {
  // No token has other characters, and a browser cannot send most of them.
  if (/[^!-~]/.test(bearer ?? "")) throw rejectToken(UNAUTHORIZED, bearer);
  const headers = bearer ? { Authorization: `Bearer ${bearer}` } : {};
  if (revision !== undefined) headers["If-Match"] = `"${revision}"`;
  if (key !== undefined) headers["Idempotency-Key"] = `"${key}"`;
  const signals = [signal, timeoutMs && AbortSignal.timeout(timeoutMs)].filter(Boolean);
  const options = { method, headers, signal: AbortSignal.any(signals), cache: "no-store", redirect: "manual" };
  if (body !== undefined) {
    options.body = JSON.stringify(body);
    headers["Content-Type"] = "application/json";
  }
  const response = await fetch(path, options).catch((error) => {
    if (signal?.aborted) throw error;
    const detail =
      error.name === "TimeoutError" ? "The node did not respond in time." : "The node could not be reached.";
    throw toError({ status: 0, code: "unreachable", title: "No response", detail });
  });
  // The API never redirects, returns a web page, or refuses without a code. Sign-on proxies do.
  const isWebPage = response.ok && response.headers.get("Content-Type")?.startsWith("text/html");
  if (response.type === "opaqueredirect" || isWebPage) throw toError(SIGNED_OUT);
  if (response.ok) return response;
  const { code, title, detail } = await response.json().catch(() => ({}));
  if ([401, 403].includes(response.status) && typeof code !== "string") throw toError(SIGNED_OUT);
  const problem = { status: response.status, code, title: title ?? response.statusText, detail };
  throw response.status === 401 ? rejectToken(problem, bearer) : toError(problem);
}

/** Reads from the node, and returns the response. Without a `signal`, the request ends with the current view. */
export function request(path, { signal = viewSignal(), timeoutMs = TIMEOUT_MS, ...options } = {}) {
  return send(path, { ...options, signal, timeoutMs }, token.current());
}

/**
 * Sends a change with the token `bearer`, and waits for as long as it takes. Returns the response's body, in which
 * `isReplayed` is true if the node had already applied this change.
 */
export async function sendChange(path, options, bearer) {
  try {
    const response = await send(path, options, bearer);
    return { ...(await response.json()), isReplayed: response.headers.has("Idempotency-Replayed") };
  } catch (error) {
    // Only the node's own errors say that nothing was changed. Those of a proxy have no code.
    const isUnknown = !error.status || (error.status >= 500 && (error.code ?? "internal") === "internal");
    if (!isUnknown) throw error;
    throw toError({ title: "No response", detail: "The response was incomplete.", ...error, code: "unknown_outcome" });
  }
}

export async function getJson(path, options) {
  return (await request(path, options)).json();
}

export async function getText(path, options) {
  return (await request(path, options)).text();
}

/** Fetches JSON and preserves the notation of its numbers, as audit entries require. */
export async function getExactJson(path, options) {
  return parseExact(await getText(path, options));
}

export async function postJson(path, body, options) {
  return (await request(path, { ...options, method: "POST", body })).json();
}

/**
 * Returns the next non-empty page of a list. `rows` is the name of the field that contains the rows, and `read(cursor)`
 * fetches one page. A node scans a limited number of rows per page, so an empty page ends the list only if it has no
 * cursor.
 */
export async function nextPage(rows, cursor, read) {
  const page = await read(cursor);
  return page.cursor && page[rows].length === 0 ? nextPage(rows, page.cursor, read) : page;
}

/**
 * Concatenates pages from `read(cursor)` until they contain `rowsMin` rows. May stop earlier, and
 * then returns a cursor. The other fields are those of the last page.
 */
export async function readPages(rows, cursor, read, rowsMin = 100) {
  const all = [];
  let page;
  for (let pages = 0; pages < PAGES_MAX && all.length < rowsMin; pages += 1) {
    page = await read(cursor);
    all.push(...page[rows]);
    cursor = page.cursor;
    if (!cursor) break;
  }
  return { ...page, [rows]: all };
}

/** Returns the names of the bindings of a class, or of all classes, with the default binding first. */
export async function listBindings(className, signal) {
  const { bindings } = await getJson("admin/bindings", { signal });
  const names = bindings.filter((one) => !className || one.class === className).map(({ name }) => name);
  return names.sort((one, other) => DEFAULT_BINDINGS.includes(other) - DEFAULT_BINDINGS.includes(one));
}

/** Encodes names as path segments. Throws for `.` and `..`, which browsers drop even if they are percent-encoded. */
export function encodePath(...names) {
  if (names.some((name) => name === "." || name === ".."))
    throw toError({ title: "Unusable name", detail: "A browser cannot send the names . and .. in a path." });
  return names.map(encodeURIComponent).join("/");
}

/** Appends the parameters that have a value to `path`, as a query string. An array repeats its parameter. */
export function withQuery(path, parameters) {
  const query = new URLSearchParams();
  for (const [name, value] of Object.entries(parameters)) {
    if (value === undefined || value === null || value === "") continue;
    for (const one of [value].flat()) query.append(name, one);
  }
  return query.size ? `${path}?${query}` : path;
}
