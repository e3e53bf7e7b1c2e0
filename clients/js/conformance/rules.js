/**
 * The permitted differences between the responses of workerd and tallykeep. Each rule has these fields:
 *
 * - `row` names the table row of `docs/reference/compatibility.md` that documents the difference.
 * - `explains(difference, exchange)` returns true only if both responses show the documented behaviour.
 * - `about` describes the rule in error messages.
 * - `benign` marks a harmless difference, such as an extra header. The responses then still count as equal.
 */

import { csv, STYLES, stylesOf } from "./csv.js";
import { Members, writeJson } from "./json.js";

const ALL = "All endpoints";
const CHECK = "`/check` and `/reset`";
const LOG = "`/log`";
const QUERY = "`/query`";
const EXPORT = "`/export`";
const BINDINGS = "Bindings";

const rowName = (section, name) => `${section}: ${name}`;
const textOf = (tree) => (tree?.text?.startsWith('"') ? JSON.parse(tree.text) : undefined);

/** Returns true if the response is a complete problem+json document with this status and code. */
function isProblem({ status, headers, body }, expected, code, method) {
  if (status !== expected || headers["content-type"] !== "application/problem+json") return false;
  if (method === "HEAD") return body === "";
  if (!(body instanceof Members) || body.names.join() !== "type,title,status,detail,code,error,requestId") return false;
  const is = (name, value) => textOf(body.get(name)) === value;
  return (
    is("code", code) &&
    is("type", "about:blank") &&
    body.get("status").text === `${expected}` &&
    is("error", textOf(body.get("title"))) &&
    is("requestId", headers["x-request-id"])
  );
}

/**
 * Builds a rule for calls that tallykeep must reject with `status` and the error `code`. `tags` selects the calls, and
 * `statuses` lists the HTTP statuses that workerd may return for them.
 */
function rejectionRule(row, tags, statuses, status, code) {
  const explains = (_, { call, original, ours }) =>
    [tags].flat().includes(call.tag) &&
    statuses.includes(original.status) &&
    isProblem(ours, status, code, call.method);
  return { row, explains, about: `${tags}` };
}

/** Builds a rule for a header that only tallykeep sends. */
function extraHeaderRule(row, name, value = /./) {
  const explains = ({ where, original, ours }) =>
    where === `header ${name}` && original === undefined && value.test(ours);
  return { row, explains, about: `header ${name}`, benign: true };
}

/**
 * Builds a rule that permits a difference if the call has one of `tags`, the regex `where` matches the difference's
 * location (such as `body.remaining`), and `predicate` returns true.
 */
function differenceRule(row, tags, where, predicate = () => true) {
  const explains = (difference, exchange) =>
    [tags].flat().includes(exchange.call.tag) && where.test(difference.where) && predicate(difference, exchange);
  return { row, explains, about: `${tags}` };
}

/**
 * Builds a rule for an audit entry that tallykeep changes before storing it, for example by truncating a field. The
 * rule matches only if the entry's `altered` list records that change.
 */
function alterationRule(row, tag, how) {
  const explains = ({ where }, { call, ours }) => {
    const altered = entriesOf(ours)[0]?.get("altered");
    if (call.tag !== tag || altered === undefined) return false;
    const member = /^body\.entries\[0\]\.(\w+)/.exec(where)?.[1];
    return (
      altered.every((change) => textOf(change.get("how")) === how) &&
      (member === "altered" || altered.some((change) => /^\/(\w+)/.exec(textOf(change.get("path")))?.[1] === member))
    );
  };
  return { row, explains, about: tag };
}

const entriesOf = ({ body }) =>
  body instanceof Members && Array.isArray(body.get("entries")) ? body.get("entries") : [];
const same = (a, b) => writeJson(a) === writeJson(b);

/** Builds a rule that permits one difference in CSV formatting. The exported data must still be the same. */
function csvRule(row, style) {
  const explains = ({ where }, { call, original, ours, exported: [theirs, own] }) =>
    where === "body" &&
    call.csv !== undefined &&
    theirs.length === call.csv.length &&
    original.body === csv(theirs, []) &&
    ours.body === csv(own, STYLES) &&
    stylesOf(own).includes(style);
  return { row, explains };
}

const isCsv = ({ call }) => call.csv !== undefined || call.tag === "csv without details";
const OTHER_METHOD = "other method";

export const RULES = [
  // These differences are harmless, so the responses still count as equal.
  extraHeaderRule(rowName(ALL, "`Date` header"), "date"),
  extraHeaderRule(rowName(ALL, "`X-Request-Id` header"), "x-request-id", /^[0-9a-f]{32}$/),
  extraHeaderRule(rowName(ALL, "`Tallykeep-Leader` header"), "tallykeep-leader", /^true$/),
  extraHeaderRule(rowName(ALL, "`Cache-Control` header"), "cache-control", /^no-store$/),
  extraHeaderRule(rowName(ALL, "`X-Content-Type-Options` header"), "x-content-type-options", /^nosniff$/),
  extraHeaderRule(rowName(CHECK, "headers"), "x-ratelimit-limit", /^\d+$/),
  extraHeaderRule(rowName(CHECK, "`Retry-After` on a 429"), "retry-after", /^as retryAfter$/),
  extraHeaderRule(
    rowName(EXPORT, "`Content-Disposition`"),
    "content-disposition",
    /^attachment; filename="audit-log\.(json|ndjson)"$/,
  ),
  extraHeaderRule(rowName(EXPORT, "compression"), "vary", /^accept-encoding$/),
  extraHeaderRule(
    rowName(EXPORT, "CSV cells that begin with `=`, `+`, `-`, `@`, tab and the like"),
    "x-csv-escape",
    /^apostrophe-v1$/,
  ),
  {
    row: rowName(LOG, "`id`"),
    explains: ({ where, original, ours }) =>
      where === "body.id" && original === "<32 hexadecimal digits>" && ours === "<UUIDv7>",
    benign: true,
  },

  // The following rules apply to all endpoints.
  {
    row: rowName(ALL, "body of an error"),
    explains: (_, { call, original, ours }) =>
      call.tag === "malformed" &&
      original.status === 400 &&
      same(original.body, new Members([["error", { text: '"Invalid request"' }]])) &&
      isProblem(ours, 400, "malformed_json"),
  },
  rejectionRule(rowName(ALL, "body of an error"), "config of another type", [400], 400, "invalid_field"),
  rejectionRule(
    rowName(ALL, "malformed body of `/log`, `/query`"),
    ["malformed entry", "malformed query"],
    [500],
    400,
    "malformed_json",
  ),
  {
    row: rowName(ALL, "wrong HTTP method for `/check`, `/reset`"),
    explains: (_, { call, original, ours }) =>
      call.tag === OTHER_METHOD &&
      call.object.binding === "RATE_LIMITER" &&
      [200, 400].includes(original.status) &&
      ours.headers.allow === "POST" &&
      isProblem(ours, 405, "method_not_allowed", call.method),
  },
  {
    row: rowName(ALL, "wrong HTTP method for `/log`, `/query`, `/export`"),
    explains: (_, { call, original, ours }) =>
      call.tag === OTHER_METHOD &&
      call.object.binding === "AUDIT_LOGGER" &&
      original.status === 404 &&
      ours.headers.allow === (call.path === "/export" ? "GET,HEAD" : "POST") &&
      isProblem(ours, 405, "method_not_allowed", call.method),
  },
  differenceRule(
    rowName(ALL, "wrong HTTP method for `/log`, `/query`, `/export`"),
    "head",
    /./,
    (_, { original, ours }) => original.status === 404 && ours.status === 200 && ours.body === "",
  ),
  {
    row: rowName(ALL, "unknown path, `/check/`"),
    explains: (_, { call, original, ours }) =>
      call.tag === "unknown path" &&
      original.status === 404 &&
      original.body === "Not Found" &&
      isProblem(ours, 404, "not_found", call.method),
  },
  rejectionRule(rowName(ALL, "a log's path on a limiter, or the reverse"), "other class", [404], 404, "not_found"),
  // The original Durable Object ignores the idempotency key and counts every repeated request, so the counts differ.
  differenceRule(
    rowName(ALL, "`Idempotency-Key` of a request"),
    "key again",
    /^(body\.remaining|header (x-ratelimit-remaining|idempotency-replayed))$/,
    (_, { original, ours }) =>
      ours.status === 200 &&
      ours.headers["idempotency-replayed"] === "true" &&
      ours.headers["x-ratelimit-remaining"] === "4" &&
      ours.body.get("remaining").text === "4" &&
      Number(original.headers["x-ratelimit-remaining"]) < 4,
  ),
  differenceRule(
    rowName(ALL, "`Idempotency-Key` of a request"),
    "log with a key",
    /^header idempotency-replayed$/,
    ({ ours }) => ours === "true",
  ),
  rejectionRule(
    rowName(ALL, "`Idempotency-Key` of a request"),
    "key of another call",
    [200],
    422,
    "idempotency_key_reused",
  ),
  rejectionRule(rowName(ALL, "`Idempotency-Key` of a request"), "invalid key", [200], 400, "invalid_idempotency_key"),
  differenceRule(
    rowName(ALL, "`/check/batch`, `/log/batch`"),
    "batch",
    /./,
    (_, { call, original, ours }) =>
      original.status === 404 &&
      ours.status === 200 &&
      ours.body.get("results").length === call.count &&
      ours.body.get("results").every((result) => result.get("status").text === "200"),
  ),
  rejectionRule(rowName(ALL, "body over 1 MiB"), "long body", [200], 413, "body_too_large"),
  rejectionRule(rowName(ALL, "object with the empty name"), "empty name", [200], 404, "not_found"),
  rejectionRule(rowName(ALL, "object name over 1,025 bytes in a path"), "long name", [200], 400, "invalid_parameter"),

  // The following rules apply to /check and /reset.
  rejectionRule(rowName(CHECK, "`requests` missing"), "requests missing", [200], 400, "invalid_field"),
  rejectionRule(
    rowName(CHECK, "`requests` is negative or not an integer"),
    "requests not an integer",
    [200, 429],
    400,
    "invalid_field",
  ),
  rejectionRule(rowName(CHECK, "`windowMs` missing, or a string"), "windowMs missing", [400], 400, "invalid_field"),
  // workerd counts a check without `windowMs`, although it returns an error. tallykeep does not count it. The next
  // valid check therefore gets a different `remaining` and `resetTime` from each server.
  differenceRule(
    rowName(CHECK, "`windowMs` missing, or a string"),
    "after windowMs missing",
    /^(body\.remaining|body\.resetTime|header x-ratelimit-remaining)$/,
    (_, { original, ours }) =>
      original.status === 200 &&
      ours.status === 200 &&
      Number(original.headers["x-ratelimit-remaining"]) === 1 &&
      ours.headers["x-ratelimit-remaining"] === "2" &&
      `${ours.body.get("resetTime")}` === "window from now",
  ),
  rejectionRule(
    rowName(CHECK, "`windowMs` of 0, or over 400 days"),
    "windowMs out of bounds",
    [200, 400, 429],
    400,
    "invalid_field",
  ),
  rejectionRule(rowName(CHECK, "`config` missing"), "config missing", [400], 400, "invalid_field"),
  rejectionRule(rowName(CHECK, "`identifier` missing, `null`, a number"), "identifier", [200], 400, "invalid_field"),
  rejectionRule(
    rowName(CHECK, "`identifier` missing, `null`, a number"),
    "reset of another type",
    [200],
    400,
    "malformed_json",
  ),
  rejectionRule(rowName(CHECK, "lone surrogates"), "identifier lone surrogate", [200], 400, "malformed_json"),
  rejectionRule(rowName(CHECK, "a known field appears twice"), "twice", [200], 400, "invalid_field"),
  {
    // The original Durable Object continues with the old count, whereas tallykeep starts a new window.
    row: rowName(CHECK, "`windowMs` is raised after the window has ended, but before the count is deleted"),
    explains: ({ where }, { call, original, ours, window, sentMs }) =>
      window !== undefined &&
      sentMs > window.endMs &&
      window.startMs + call.check?.windowMs > sentMs &&
      /^(status|body\.\w+|body order|header (x-ratelimit-remaining))$/.test(where) &&
      `${original.body.get("resetTime")}` === "window as before" &&
      `${ours.body.get("resetTime")}` === "window from now" &&
      ours.status === 200,
  },

  // The following rules apply to /log.
  differenceRule(
    rowName(LOG, "client's own `id`, `timestamp`, `altered`, `writtenBy`"),
    "client's id and time",
    /^body\.entries\[0\]\.(timestamp|altered|client\w+)$/,
    (_, { original, ours }) => {
      const [theirs, own] = [entriesOf(original)[0], entriesOf(ours)[0]];
      return (
        same(theirs.get("timestamp"), own.get("clientTime")) &&
        same(theirs.get("altered"), own.get("clientAltered")) &&
        textOf(own.get("clientId")) === "mine" &&
        /^time of/.test(own.get("timestamp"))
      );
    },
  ),
  differenceRule(
    rowName(LOG, "client's own `id`, `timestamp`, `altered`, `writtenBy`"),
    "client's id and time",
    /^body\.id$/,
    ({ original, ours }) => original === '"mine"' && ours === "<UUIDv7>",
  ),
  rejectionRule(rowName(LOG, "`{}`, no `type` or no `action`"), "type or action missing", [200], 400, "invalid_field"),
  rejectionRule(rowName(LOG, "`{}`, no `type` or no `action`"), "entry of another type", [200], 400, "malformed_json"),
  rejectionRule(
    rowName(LOG, "`type` or `action` is empty or not a string"),
    "type or action",
    [200],
    400,
    "invalid_field",
  ),
  alterationRule(rowName(LOG, "long names, and control characters in them"), "control character", "escaped"),
  alterationRule(rowName(LOG, "long names, and control characters in them"), "long name", "cut"),
  alterationRule(rowName(LOG, "`userId` or `ip` is not a string"), "name not a string", "quoted"),
  {
    row: rowName(LOG, "`userId` or `ip` is not a string"),
    about: "integer name",
    explains: ({ where }, { call, ours }) => {
      const member = /^body\.entries\[0\]\.(userId|ip)$/.exec(where)?.[1];
      return call.tag === "integer name" && member !== undefined && textOf(entriesOf(ours)[0].get(member)) === "7";
    },
  },
  rejectionRule(
    rowName(LOG, "an entry for the object `tallykeep.system` of the audit binding"),
    "reserved object",
    [200],
    403,
    "protected_object",
  ),
  differenceRule(
    rowName(LOG, "`userId` or `ip` is not a string"),
    "null member",
    /\.entries\[0\]\.(userId|ip)$/,
    ({ original, ours }) => original === "null" && ours === undefined,
  ),
  differenceRule(
    rowName(LOG, "`details` left out"),
    "no details",
    /\.entries\[0\]\.details$/,
    ({ original, ours }) => original === undefined && ours === "{}",
  ),
  alterationRule(rowName(LOG, "`details` is not an object"), "details not an object", "wrapped"),
  differenceRule(
    rowName(LOG, "`details` is not an object"),
    "details null",
    /\.entries\[0\]\.details$/,
    ({ original, ours }) => original === "null" && ours === "{}",
  ),
  alterationRule(rowName(LOG, "`details` over 256 KiB"), "long details", "cut"),
  differenceRule(
    rowName(LOG, "number notation, field order and escapes"),
    ["numbers", "escapes"],
    /\.entries\[0\]\.details\./,
    ({ original, ours }, { call }) => JSON.stringify(JSON.parse(ours)) === original && call.logged.includes(ours),
  ),
  differenceRule(
    rowName(LOG, "number notation, field order and escapes"),
    "number order",
    /\.entries\[0\]\.details order$/,
    ({ ours }) => ours === "b,2,1",
  ),
  alterationRule(rowName(LOG, "a field appears twice, at any depth"), "entry twice", "renamed"),
  alterationRule(rowName(LOG, "lone surrogates"), "lone surrogate", "escaped"),
  alterationRule(rowName(LOG, "nesting deeper than 64 levels"), "nesting", "quoted"),
  differenceRule(
    rowName(LOG, "order of an entry's fields"),
    "member order",
    /\.entries\[0\] order$/,
    ({ ours }) => ours === "id,timestamp,type,action,ip,details,more",
  ),

  // The following rules apply to /query.
  {
    row: rowName(QUERY, "more than `limit` entries"),
    explains: ({ where, original }, { ours }) =>
      where === "body.cursor" && original === undefined && /^[0-9a-f]+$/.test(textOf(ours.body.get("cursor"))),
    benign: true,
  },
  differenceRule(rowName(QUERY, "order"), "order", /^body\.entries/, (_, { original, ours }) =>
    same([...entriesOf(original)].reverse(), entriesOf(ours)),
  ),
  differenceRule(rowName(QUERY, "filters"), "filter", /^body\.(entries|count)/, (_, { call, original, ours }) => {
    const [[name, value]] = Object.entries(call.query);
    return same(
      entriesOf(original).filter((entry) => textOf(entry.get(name)) === value),
      entriesOf(ours),
    );
  }),
  rejectionRule(rowName(QUERY, '`limit` of -1, `"1"`, over 10,000'), "limit", [200], 400, "invalid_field"),
  differenceRule(
    rowName(QUERY, "`limit: null`"),
    "limit null",
    /^body/,
    (_, { original, ours }) => entriesOf(original).length === 0 && entriesOf(ours).length > 0,
  ),
  rejectionRule(
    rowName(QUERY, "`startTime`, `endTime`, `type` of other types"),
    ["time not an integer", "type not a string"],
    [200],
    400,
    "invalid_field",
  ),
  rejectionRule(
    rowName(QUERY, "`startTime` or `endTime` from 10^9 to 10^10"),
    "time in seconds",
    [200],
    400,
    "invalid_field",
  ),
  rejectionRule(rowName(QUERY, '`type: ""`'), "empty type", [200], 400, "invalid_field"),
  differenceRule(
    rowName(QUERY, "`endTime: 0`"),
    "filter for nothing",
    /^body/,
    (_, { ours }) => ours.status === 200 && ours.body.get("count").text === "0",
  ),
  rejectionRule(rowName(QUERY, "a field appears twice"), "query twice", [200], 400, "invalid_field"),
  rejectionRule(
    rowName(QUERY, "unknown field, or `startTime` after `endTime`"),
    "unknown member",
    [200],
    400,
    "invalid_field",
  ),
  rejectionRule(rowName(QUERY, "unknown field, or `startTime` after `endTime`"), "range", [200], 400, "invalid_field"),
  rejectionRule(
    rowName(QUERY, "the body is not an object"),
    "query of another type",
    [200, 500],
    400,
    "malformed_json",
  ),
  rejectionRule(rowName(QUERY, "empty body"), "empty query", [500], 400, "malformed_json"),

  // The following rules apply to /export.
  rejectionRule(rowName(EXPORT, "unknown `format`"), "unknown format", [200], 400, "invalid_parameter"),
  rejectionRule(rowName(EXPORT, "unknown or repeated parameter"), "unknown parameter", [200], 400, "invalid_parameter"),
  differenceRule(
    rowName(EXPORT, "`format=ndjson`, filters, `order`"),
    "ndjson",
    /^(body|header content-type)$/,
    (_, { original, ours }) => same(entriesOf(original), ours.body),
  ),
  differenceRule(
    rowName(EXPORT, "`format=ndjson`, filters, `order`"),
    "export order",
    /^body/,
    (_, { original, ours }) => same([...entriesOf(original)].reverse(), entriesOf(ours)),
  ),
  csvRule(rowName(EXPORT, "end of a CSV line"), "line ends"),
  csvRule(rowName(EXPORT, "CSV cells with commas, quotes or line ends"), "quoted cells"),
  csvRule(rowName(EXPORT, "CSV columns"), "other members"),
  csvRule(rowName(EXPORT, "`details` in CSV"), "quoted details"),
  csvRule(rowName(EXPORT, "CSV cells that begin with `=`, `+`, `-`, `@`, tab and the like"), "guarded formulas"),
  differenceRule(
    rowName(EXPORT, "an entry without `details` in CSV"),
    "csv without details",
    /./,
    (_, { original, ours }) => original.status === 500 && ours.status === 200,
  ),
  {
    row: rowName(EXPORT, "`Content-Type` of CSV"),
    explains: ({ where, original, ours }, exchange) =>
      isCsv(exchange) &&
      where === "header content-type" &&
      original === "text/csv" &&
      ours === "text/csv; charset=utf-8; header=present",
  },

  // The following rules apply to the Durable Object bindings.
  rejectionRule(
    rowName(BINDINGS, "names `.`, `..`, over 1,025 bytes, or with a lone surrogate"),
    "dots",
    [200],
    404,
    "not_found",
  ),
  rejectionRule(rowName(BINDINGS, "an id of another namespace"), "foreign id", [200], 400, "foreign_id"),
];

/** The rows of compatibility.md that need no rule, each with the reason. */
export const UNTESTED = {
  [rowName(ALL, "storage not available")]: "the nodes here are healthy; cluster.test.js covers outages",
  [rowName(ALL, "an object grows too large")]: "takes 128 MiB; the cluster tests of quotas fill smaller ones",
  [rowName(ALL, "`Authorization` of a request")]:
    "the cluster tests of tokens cover it; the nodes here accept requests without a token",
  [rowName(CHECK, "`retryAfter`")]: "the original's is 0 only for windows that tallykeep rejects",
  [rowName(CHECK, "additional fields")]: "tested, and there is no difference",
  [rowName(CHECK, "`config` missing, with a `type`")]:
    "the cluster tests of policies cover it; the original accepts no type",
  [rowName(CHECK, "`type` in the body at the root")]: "the original has no endpoints outside objects",
  [rowName(CHECK, "count of a long window")]: "takes an hour",
  [rowName(CHECK, "time")]: "both sides share one clock here",
  [rowName(LOG, "shard at the root")]: "the original has no endpoints outside objects",
  [rowName(QUERY, "a page reaches 16 MiB, or scans a million rows")]: "takes too long",
  [rowName(QUERY, "at the root")]: "the original has no endpoints outside objects",
  [rowName(EXPORT, "size")]: "not observable in a complete response",
  [rowName("Retention", "when entries expire")]: "takes 30 days",
  [rowName("Retention", "length")]: "takes 30 days",
  [rowName(BINDINGS, "ids")]: "tested, and there is no difference",
  [rowName(BINDINGS, "reaching an object")]: "the client hides this difference",
  [rowName(BINDINGS, "a class that no migration creates")]: "this configuration prevents startup",
  [rowName(BINDINGS, "a class that a migration deletes")]: "this configuration prevents startup",
};

/**
 * Sections of compatibility.md that need no rules, because other tests cover them. workerd.test.js tests the JavaScript
 * stubs, and the server's tests cover audit log imports.
 */
export const UNTESTED_SECTIONS = ["Stubs of the JavaScript client", "Imports"];
