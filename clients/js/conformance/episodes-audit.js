/**
 * Episodes (independent call sequences) that exercise the audit log. Each is a function `async ({ random, run, name })`
 * that uses its own Durable Objects.
 */

import { get, log, logger, post, query } from "./calls.js";

const TYPES = ["wix_request", "gamma_request", "login", "аудит", "a b"];
const ACTIONS = ["api_call", "create", "delete", "日本"];
const TEXTS = ["user-123", "1.2.3.4", "::1", "é", "😀", "a/b", "x".repeat(512), "null"];
/** Texts that CSV has to quote. */
const QUOTED = ["a,b", 'say "x"', ",", '"', '","'];
/** Texts that a spreadsheet interprets as formulas. */
const FORMULAS = ["=1+2", "+1", "-1", "@x", "'=1", "''-1", "=a,b"];

/** Generates an ordinary entry, which both workerd and tallykeep return unchanged. */
function randomEntry(random, texts = TEXTS) {
  const entry = { type: random.pick(TYPES), action: random.pick(ACTIONS) };
  if (random.chance(0.7)) entry.userId = random.pick(texts);
  if (random.chance(0.7)) entry.ip = random.pick(texts);
  entry.details = randomDetails(random, 3);
  if (random.chance(0.2)) entry.requestId = random.int(0, 1e9);
  return entry;
}

/** Generates details that survive a round trip through `JSON.parse` and `JSON.stringify` unchanged. */
function randomDetails(random, depth) {
  const names = ["path", "method", "status", "tags", "ключ", "a.b", "nested", "", "constructor"].filter(() =>
    random.chance(0.4),
  );
  return Object.fromEntries(names.map((name) => [name, randomValue(random, depth)]));
}

function randomValue(random, depth) {
  const kind = random.int(0, depth > 0 ? 7 : 5);
  if (kind === 0) return random.int(-1_000, 1_000);
  if (kind === 1) return random.pick([0.1, 1.5, 1e21, 5e-324, 9007199254740991, 123456.789]);
  if (kind === 2) return random.pick([true, false, null]);
  if (kind === 6) return Array.from({ length: random.int(0, 3) }, () => randomValue(random, depth - 1));
  if (kind === 7) return randomDetails(random, depth - 1);
  return random.pick([
    "/api/wix/content",
    "POST",
    "",
    'q"q',
    "a,b",
    "l\nl",
    "\u0001",
    "\u2028",
    "😀",
    "é",
    "\\",
    "</script>",
  ]);
}

/** Logs entries with distinct timestamps. */
async function logEntries({ run }, object, entries) {
  for (const entry of entries) {
    await run.call(log(object, entry));
    await run.nextMillisecond();
  }
}

const randomEntries = (min, max, random, texts) =>
  Array.from({ length: random.int(min, max) }, () => randomEntry(random, texts));

/** Logs entries, queries them with random filters, and exports them. */
async function days(episode) {
  const { random, run, name } = episode;
  const object = logger(name("2024-01-15"));
  await run.call(query(object, {}));
  const entries = randomEntries(1, 12, random);
  await logEntries(episode, object, entries);
  // Query all entries, so that the runner learns their timestamps. The time filters below are built from those
  // timestamps.
  await run.call(query(object, {}));
  for (let step = random.int(8, 20); step > 0; step--)
    await run.call(query(object, randomFilters(random, entries.length)));
  await run.call(get(object, random.pick(["/export", "/export?format=json"])));
  await run.call(query(object, { order: "asc" }, { tag: "order" }));
  await run.call(
    query(
      object,
      { [random.pick(["action", "userId", "ip"])]: random.pick([...ACTIONS, ...TEXTS]) },
      { tag: "filter" },
    ),
  );
}

function randomFilters(random, count) {
  const filters = {};
  // Picks a time within one millisecond of an entry's timestamp, to test the boundaries.
  const moment = () => {
    const [index, delta] = [random.int(0, count - 1), random.int(-1, 1)];
    return (logs) => logs[index].timeMs + delta;
  };
  const kind = random.int(0, 7);
  if (kind === 0) return { startTime: 0 };
  if (kind === 1) return { startTime: Date.UTC(2000, 0), endTime: Date.UTC(2100, 0) };
  if (kind === 2) return { startTime: Date.UTC(2100, 0) };
  if (random.chance(0.4)) filters.startTime = moment();
  else if (random.chance(0.5)) filters.endTime = moment();
  if (random.chance(0.4)) filters.type = random.pick([...TYPES, "none"]);
  if (random.chance(0.5)) filters.limit = random.pick([0, 1, 2, 3, count, count + 1, 100, 10_000]);
  return filters;
}

/** Sends queries that set both `startTime` and `endTime`, where `startTime <= endTime`. */
async function ranges(episode) {
  const { random, run, name } = episode;
  const object = logger(name("range"));
  await logEntries(episode, object, randomEntries(3, 6, random));
  await run.call(query(object, {}));
  const count = 3;
  for (let from = 0; from < count; from++) {
    for (let to = from; to < count; to++) {
      const [early, late] = [random.int(-1, 0), random.int(0, 1)];
      await run.call(
        query(object, { startTime: (logs) => logs[from].timeMs + early, endTime: (logs) => logs[to].timeMs + late }),
      );
    }
  }
}

/** Logs and queries more entries than the default page size of 100. */
async function manyEntries(episode) {
  const { random, run, name } = episode;
  const object = logger(name("many"));
  const entries = randomEntries(101, 105, random);
  await run.together(entries.map((entry) => log(object, entry)));
  // The original Durable Object does not order entries within a millisecond, so these comparisons ignore the order.
  await run.call(query(object, { limit: 10_000 }, { unordered: true }));
  await run.call(query(object, {}, { countOnly: true }));
  await run.call(get(object, "/export", { unordered: true }));
}

/** Tests CSV exports of plain text, text that needs quoting, and spreadsheet formulas. Some exports are empty. */
async function csv(episode) {
  const { random, run, name } = episode;
  for (const texts of [TEXTS, QUOTED, FORMULAS, [...TEXTS, ...QUOTED, ...FORMULAS]]) {
    const object = logger(name("csv"));
    const entries = randomEntries(0, 4, random, texts);
    entries.push({ type: "t", action: "a", userId: random.pick(texts), details: { q: '"' } });
    if (random.chance(0.1)) entries.length = 0;
    await logEntries(episode, object, entries);
    await run.call(get(object, "/export"));
    await run.call(get(object, "/export?format=csv", { csv: entries }));
  }
  const object = logger(name("csv"));
  await logEntries(episode, object, [{ type: "t", action: "a" }]);
  await run.call(get(object, "/export?format=csv", { tag: "csv without details" }));
}

/** Requests an export that is large enough to be compressed. */
async function bigExport(episode) {
  const { random, run, name } = episode;
  const object = logger(name("big"));
  await logEntries(
    episode,
    object,
    randomEntries(2, 3, random).map((entry) => ({ ...entry, details: { text: "abc ".repeat(5_000) } })),
  );
  await run.call(get(object, "/export"));
}

/**
 * Logs valid entries that workerd and tallykeep may store differently. Each entry goes into a separate audit log, so
 * that it can be compared on its own.
 */
async function unusualEntries(episode) {
  const { random, run, name } = episode;
  const cases = {
    "client's id and time": '{"id":"mine","timestamp":5,"altered":["mine"],"type":"t","action":"a","details":{}}',
    "null member": { type: "t", action: "a", [random.pick(["userId", "ip"])]: null, details: {} },
    "no details": { type: "t", action: "a" },
    "member order": { details: { a: 1 }, ip: "1.2.3.4", more: 1, action: "a", type: "t" },
    numbers:
      '{"type":"t","action":"a","details":{"n":9007199254740993,"f":1.0,"e":1e2,"big":123456789012345678901234567890}}',
    escapes: '{"type":"t","action":"a","details":{"e":"\\u00e9","s":"\\/","u":"\\u0041"}}',
    "number order": '{"type":"t","action":"a","details":{"b":1,"2":1,"1":1}}',
    "control character": {
      type: "t",
      action: "a",
      [random.pick(["type", "action", "userId", "ip"])]: "a\u0007b\\",
      details: {},
    },
    "long name": {
      type: "t",
      action: "a",
      [random.pick(["type", "action", "userId", "ip"])]: "é".repeat(257),
      details: {},
    },
    "name not a string": {
      type: "t",
      action: "a",
      [random.pick(["userId", "ip"])]: random.pick([7.5, true, {}, ["x"]]),
      details: {},
    },
    "integer name": { type: "t", action: "a", [random.pick(["userId", "ip"])]: 7, details: {} },
    "details not an object": { type: "t", action: "a", details: random.pick([7, "x", [], true]) },
    "details null": { type: "t", action: "a", details: null },
    "long details": { type: "t", action: "a", details: { path: "/", text: "x".repeat(256 * 1024) } },
    "entry twice": random.pick([
      '{"type":"t","action":"a","details":{"a":{"b":1,"b":2}}}',
      '{"type":"t","action":"a","details":{},"m":1,"m":2}',
    ]),
    "lone surrogate": random.pick([
      '{"type":"t\\ud800","action":"a","details":{}}',
      '{"type":"t","action":"a","details":{"a":"\\udc00"}}',
    ]),
    nesting: `{"type":"t","action":"a","details":{"a":${"[".repeat(70)}${"]".repeat(70)}}}`,
    "white space": '{ "type" : "t",\n "action": "a" , "details" : { "a" : [ 1 , 2 ] } }',
  };
  for (const [tag, entry] of Object.entries(cases)) {
    const object = logger(name("odd"));
    await run.call(log(object, entry, { tag }));
    await run.call(query(object, {}, { tag, logged: entry }));
    await run.call(get(object, "/export", { tag, logged: entry }));
  }
}

/**
 * Sends each kind of invalid entry. Only the responses are compared. The stored logs differ, because workerd accepts
 * some entries that tallykeep rejects.
 */
async function badEntries({ run, name }) {
  const object = logger(name("bad"));
  const sendInvalid = (tag, body) =>
    run.call(post(object, "/log", typeof body === "string" ? body : JSON.stringify(body), { tag }));
  const valid = { type: "t", action: "a", details: {} };
  for (const text of ["", "{", '{"type":"t",}', "'x'", "\u0000"]) await sendInvalid("malformed entry", text);
  for (const text of ["null", "[]", "7", "true", '"x"']) await sendInvalid("entry of another type", text);
  for (const entry of [{}, { type: "t" }, { action: "a" }]) await sendInvalid("type or action missing", entry);
  for (const value of ["", 7, null, true, {}, []]) {
    await sendInvalid("type or action", { ...valid, type: value });
    await sendInvalid("type or action", { ...valid, action: value });
  }
}

/** Sends a body that exceeds the size limit. */
async function longBodies({ run, name }) {
  const object = logger(name("long"));
  const entry = JSON.stringify({ type: "t", action: "a", details: { text: "x".repeat(1024 * 1024) } });
  await run.call(post(object, "/log", entry, { tag: "long body" }));
}

/** Sends each kind of invalid query and export request. */
async function badQueries(episode) {
  const { random, run, name } = episode;
  const object = logger(name("query"));
  await logEntries(episode, object, randomEntries(2, 4, random));
  const sendInvalid = (tag, body) =>
    run.call(post(object, "/query", typeof body === "string" ? body : JSON.stringify(body), { tag }));
  for (const text of ["{", '{"limit":1', "x"]) await sendInvalid("malformed query", text);
  await sendInvalid("empty query", "");
  for (const text of ["null", "[]", "7", '"x"']) await sendInvalid("query of another type", text);
  for (const limit of [-1, "1", 10_001, 1.5, true, [], {}]) await sendInvalid("limit", { limit });
  for (const value of ["5", 1.5, -5, true, "x", 1e300, [], {}, null]) {
    await sendInvalid("time not an integer", { startTime: value });
    await sendInvalid("time not an integer", { endTime: value });
  }
  for (const value of [7, true, [], {}, null]) await sendInvalid("type not a string", { type: value });
  await sendInvalid("time in seconds", { startTime: 1_800_000_000 });
  await sendInvalid("empty type", { type: "" });
  await sendInvalid("filter for nothing", { endTime: 0 });
  await sendInvalid("limit null", { limit: null });
  await sendInvalid("unknown member", { [random.pick(["typ", "Type", "offset", "start"])]: 1 });
  await sendInvalid("range", { startTime: 2_000, endTime: 1_000 });
  await sendInvalid("query twice", '{"limit":1,"limit":2}');

  for (const path of ["/export?format=xml", "/export?format=", "/export?format=CSV"])
    await run.call(get(object, path, { tag: "unknown format" }));
  for (const path of ["/export?x=1", "/export?format=json&format=json", "/export?limit=1"])
    await run.call(get(object, path, { tag: "unknown parameter" }));
  await run.call(get(object, "/export?format=ndjson", { tag: "ndjson" }));
  await run.call(get(object, "/export?order=asc", { tag: "export order" }));
}

/** Sends requests with unsupported methods and unknown paths. */
async function routes(episode) {
  const { run, name } = episode;
  const object = logger(name("routes"));
  for (const path of ["/log", "/query"]) {
    for (const method of ["GET", "HEAD", "OPTIONS", "PUT", "DELETE", "PATCH"])
      await run.call({ object, method, path, tag: "other method" });
  }
  for (const method of ["POST", "PUT", "DELETE", "OPTIONS"])
    await run.call({ object, method, path: "/export", tag: "other method" });
  await run.call({ object, method: "HEAD", path: "/export", tag: "head" });
  for (const path of ["/", "/log/", "/Log", "/export/", "/export.csv", "/x"]) {
    await run.call(post(object, path, "{}", { tag: "unknown path" }));
    await run.call(get(object, path, { tag: "unknown path" }));
  }
  // Only tallykeep supports batches and idempotency keys, so these calls leave different entries in workerd and
  // tallykeep. Send them to a separate Durable Object, whose entries are never compared.
  const batches = logger(name("batches"));
  const entries = randomEntries(1, 3, episode.random);
  await run.call(post(batches, "/log/batch", JSON.stringify({ entries }), { tag: "batch", count: entries.length }));
  const keyed = log(batches, entries[0], { tag: "log with a key" });
  keyed.headers = { ...keyed.headers, "Idempotency-Key": `"${name("key")}"` };
  await run.call(keyed);
  await run.call(keyed);
  // These paths belong to `RateLimiter`, so an `AuditLogger` should not serve them.
  for (const path of ["/check", "/reset"]) {
    for (const method of ["GET", "POST", "PUT"]) await run.call({ object, method, path, tag: "other class" });
  }
  await run.call(query(object, {}));
}

export const auditEpisodes = {
  days,
  ranges,
  manyEntries,
  csv,
  bigExport,
  unusualEntries,
  badEntries,
  longBodies,
  badQueries,
  auditRoutes: routes,
};
