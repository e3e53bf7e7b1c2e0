/** Requests to this node. Paths are relative, so that the page works behind a proxy's path prefix. */

import { parseExact } from "./exact.js";
import * as token from "./token.js";

const TIMEOUT_MS = 15_000;
/** How many pages of a list are read without a click. */
const PAGES_MAX = 50;
/** The bindings that the root's routes use, if there are any of these names. */
const AT_ROOT = ["RATE_LIMITER", "AUDIT_LOGGER"];

/** An error that a node reports (RFC 9457). Its status is 0 if the node does not answer. */
export class Problem extends Error {
  constructor({ status, code, title, detail }) {
    super(detail ?? title);
    Object.assign(this, { status, code, title, detail });
  }

  static async of(response) {
    const { status, statusText } = response;
    const body = await response.json().catch(() => ({}));
    return new Problem({ status, code: body.code, title: body.title ?? statusText, detail: body.detail });
  }
}

async function send(path, { method = "GET", body, revision, key, signal, timeoutMs = TIMEOUT_MS } = {}, bearer) {
  const headers = bearer ? { Authorization: `Bearer ${bearer}` } : {};
  if (revision !== undefined) headers["If-Match"] = `"${revision}"`;
  if (key !== undefined) headers["Idempotency-Key"] = `"${key}"`;
  const signals = [signal, timeoutMs && AbortSignal.timeout(timeoutMs)].filter(Boolean);
  const options = { method, headers, signal: AbortSignal.any(signals), cache: "no-store", credentials: "omit" };
  if (body !== undefined) {
    options.body = JSON.stringify(body);
    headers["Content-Type"] = "application/json";
  }
  try {
    return await fetch(path, options);
  } catch (error) {
    if (signal?.aborted) throw error;
    const detail =
      error.name === "TimeoutError" ? "The node did not answer in time." : "The node could not be reached.";
    throw new Problem({ status: 0, code: "unreachable", title: "No answer", detail });
  }
}

/**
 * Sends a request to the node, and asks the user for a token if one is needed. Returns the response.
 * @throws {Problem} for any status but 2xx, and if there is no answer
 */
export async function request(path, options) {
  for (;;) {
    const used = token.current();
    const response = await send(path, options, used);
    if (response.ok) return response;
    const problem = await Problem.of(response);
    if (response.status !== 401) throw problem;
    // The user may have entered a token for another request meanwhile.
    if (token.current() === used && !(await token.ask(problem))) throw problem;
  }
}

export async function getJson(path, options) {
  return (await request(path, options)).json();
}

/** Like `getJson`, for audit entries: their numbers stay as they were written. */
export async function getExactJson(path, options) {
  return parseExact(await (await request(path, options)).text());
}

export async function postJson(path, body, options) {
  return (await request(path, { ...options, method: "POST", body })).json();
}

/**
 * The next page of a list, where `rows` is the name of its rows. `read(cursor)` gets a page. A node looks at a limited
 * number of rows for each, so an empty page is the end only if it has no cursor.
 */
export async function nextPage(rows, cursor, read) {
  const page = await read(cursor);
  return page.cursor && page[rows].length === 0 ? nextPage(rows, page.cursor, read) : page;
}

/** Like `nextPage`, but joins pages until they have `least` rows. It may stop earlier, with a cursor. */
export async function readPages(rows, cursor, read, least = 100) {
  const all = [];
  for (let pages = 0; pages < PAGES_MAX && all.length < least; pages += 1) {
    const page = await read(cursor);
    all.push(...page[rows]);
    cursor = page.cursor;
    if (!cursor) break;
  }
  return { [rows]: all, cursor };
}

/** The names of the bindings of a class. The one that the root's routes use is first. */
export async function bindingNames(class_, signal) {
  const { bindings } = await getJson("admin/bindings", { signal });
  const names = bindings.filter((one) => one.class === class_).map(({ name }) => name);
  return names.sort((one, other) => AT_ROOT.includes(other) - AT_ROOT.includes(one));
}

/** Names as a part of a path. Browsers drop the names `.` and `..`, even if they are percent-encoded. */
export function pathOfNames(...names) {
  if (names.some((name) => name === "." || name === ".."))
    throw new Error("the names . and .. cannot be a part of an address");
  return names.map(encodeURIComponent).join("/");
}

/** `path?name=value`, with the parameters that have a value. */
export function withQuery(path, parameters) {
  const query = new URLSearchParams();
  for (const [name, value] of Object.entries(parameters)) {
    if (value !== undefined && value !== null && value !== "") query.set(name, value);
  }
  return query.size ? `${path}?${query}` : path;
}
