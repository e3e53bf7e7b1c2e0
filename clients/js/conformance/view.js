/**
 * Normalizes a response, so that the responses of workerd and tallykeep can be compared. Transport headers are removed.
 * Ids and times always differ, so each is replaced with a `Relation`: a description such as "time of log-3".
 *
 * The normalized response is called a view. It is `{ id, status, headers, body }`, or `{ threw }` if the call threw an
 * error. A JSON body is parsed with `json.js`.
 */

import { Members, readJson, writeJson } from "./json.js";
import { SLACK_MS } from "./memory.js";

/** Headers that describe the transport, and are not compared. */
const TRANSPORT = ["connection", "content-length", "keep-alive", "transfer-encoding"];

/**
 * A placeholder for a time or an id that differs between workerd and tallykeep. `descriptions` lists the value's
 * possible meanings, such as "time of log-3". Two placeholders are equal if they share a description.
 */
export class Relation {
  constructor(descriptions) {
    this.descriptions = descriptions;
  }

  equals(other) {
    return (
      other instanceof Relation && this.descriptions.some((description) => other.descriptions.includes(description))
    );
  }

  toString() {
    return this.descriptions.join(" or ");
  }
}

/**
 * Normalizes a response, and updates `memory` with the response's rate limit windows and audit entries. `sent` gives
 * the call's start and end time as `{ sentMs, receivedMs }`.
 */
export function view(response, call, memory, sent) {
  if (response.threw !== undefined) return { threw: response.threw };
  const headers = Object.fromEntries(Object.entries(response.headers).filter(([name]) => !TRANSPORT.includes(name)));
  const normalized = { id: response.id, status: response.status, headers, body: body(response) };
  if (call.check !== undefined) viewCheck(normalized, call, memory, sent);
  if (call.path === "/reset" && response.status === 200) memory.reset(call.object, call.identifier);
  if (call.log !== undefined && response.status === 200) viewLog(normalized, call, memory, sent);
  if (call.object.binding === "AUDIT_LOGGER") viewEntries(normalized, call, memory);
  return normalized;
}

function body({ headers, body: text }) {
  if (!/json/.test(headers["content-type"]) || text === "") return text;
  try {
    return readJson(text);
  } catch {
    return text;
  }
}

const numberOf = (tree) => (tree?.text === undefined ? NaN : Number(tree.text));

/**
 * Replaces `resetTime` and `retryAfter` with placeholders, because their values depend on the clock. A `retryAfter`
 * that is inconsistent with `resetTime` is left unchanged, so that the comparison reports it.
 */
function viewCheck(normalized, { object, check: { identifier, windowMs } }, memory, { sentMs, receivedMs }) {
  if (!(normalized.body instanceof Members) || (normalized.status !== 200 && normalized.status !== 429)) return;
  const resetMs = numberOf(normalized.body.get("resetTime"));
  const startMs = resetMs - windowMs;
  const descriptions = [];
  if (startMs === memory.window(object, identifier)?.startMs) descriptions.push("window as before");
  if (startMs >= sentMs - SLACK_MS && startMs <= receivedMs + SLACK_MS) descriptions.push("window from now");
  if (descriptions.length > 0) normalized.body = normalized.body.with("resetTime", new Relation(descriptions));

  const retryAfter = numberOf(normalized.body.get("retryAfter"));
  const seconds = (nowMs) => Math.max(1, Math.ceil((resetMs - nowMs) / 1000));
  if (retryAfter <= seconds(sentMs - SLACK_MS) && retryAfter >= seconds(receivedMs + SLACK_MS)) {
    normalized.body = normalized.body.with("retryAfter", new Relation(["seconds until resetTime"]));
    if (normalized.headers["retry-after"] === `${retryAfter}`) normalized.headers["retry-after"] = "as retryAfter";
  }
  const header = normalized.headers["x-ratelimit-reset"];
  if (header !== undefined && Number.isFinite(resetMs) && header === new Date(resetMs).toISOString()) {
    normalized.headers["x-ratelimit-reset"] = "as resetTime";
  }
  // A denied check (429) never starts a rate limit window, so it may only update a window that is already recorded.
  const isKnown = startMs === memory.window(object, identifier)?.startMs;
  if (normalized.status === 200 || isKnown) memory.recordWindow(object, identifier, startMs, resetMs);
}

/** The formats of audit entry ids, which differ between the original Durable Object and tallykeep. */
const ID_FORMS = {
  "32 hexadecimal digits": /^[0-9a-f]{32}$/,
  UUIDv7: /^[0-9a-f]{8}-[0-9a-f]{4}-7[0-9a-f]{3}-[89ab][0-9a-f]{3}-[0-9a-f]{12}$/,
};

function viewLog(normalized, { object, log }, memory, { sentMs, receivedMs }) {
  if (!(normalized.body instanceof Members)) return;
  const id = normalized.body.get("id")?.text?.slice(1, -1);
  const form = Object.keys(ID_FORMS).find((name) => ID_FORMS[name].test(id));
  memory.recordEntry(object, log.label, id, sentMs, receivedMs);
  if (form !== undefined) normalized.body = normalized.body.with("id", new Relation([form]));
}

/**
 * Replaces the id and timestamp of each audit entry with a label such as `log-3`, which is the same for workerd and
 * tallykeep. Handles JSON, NDJSON and CSV bodies.
 */
function viewEntries(normalized, call, memory) {
  const list = normalized.body instanceof Members && normalized.body.get("entries");
  if (Array.isArray(list)) {
    const entries = list.map((entry) => viewEntry(entry, memory));
    if (call.unordered) entries.sort((a, b) => (writeJson(a) < writeJson(b) ? -1 : 1));
    if (call.path.startsWith("/export")) memory.recordExport(call.object, entries);
    normalized.body = normalized.body.with("entries", call.countOnly ? { text: `${entries.length}` } : entries);
  } else if (normalized.headers["content-type"]?.startsWith("application/x-ndjson")) {
    normalized.body = normalized.body
      .split("\n")
      .filter((line) => line !== "")
      .map((line) => viewEntry(readJson(line), memory));
  } else if (normalized.headers["content-type"]?.startsWith("text/csv")) {
    normalized.body = normalized.body.replace(/^([0-9a-f-]{32,36}),([^,\r\n]*),/gm, (line, id, time) => {
      const log = memory.logOf(id);
      return log === undefined
        ? line
        : `${log.label},${isTimeOf(log, Date.parse(time)) ? `time of ${log.label}` : time},`;
    });
  }
}

function viewEntry(entry, memory) {
  const log = entry instanceof Members && memory.logOf(entry.get("id")?.text?.slice(1, -1));
  if (!log) return entry;
  const named = entry.with("id", new Relation([log.label]));
  const timeMs = numberOf(entry.get("timestamp"));
  if (!isTimeOf(log, timeMs)) return named;
  memory.recordTimestamp(log, timeMs);
  return named.with("timestamp", new Relation([`time of ${log.label}`]));
}

/**
 * Returns true if `timeMs` matches the audit entry's timestamp. If the timestamp is not known yet, accepts any time
 * during the call that logged the entry.
 */
function isTimeOf(log, timeMs) {
  if (log.timeMs !== undefined) return log.timeMs === timeMs;
  return timeMs >= log.sentMs - SLACK_MS && timeMs <= log.receivedMs + SLACK_MS;
}
