/**
 * Episodes (independent call sequences) that address a Durable Object by name, by id and by URL path. All three must
 * reach the same object.
 */

import { durableObjects } from "tallykeep-client";

import { check, limiter, log, logger, query } from "./calls.js";

const NAMES = [
  "wix:192.168.1.1",
  "2024-01-15",
  "日本",
  "é",
  "e\u0301",
  "😀",
  " ",
  "a b",
  "a/b",
  "/",
  "a//b",
  "a%2Fb",
  "%",
  "%00",
  "100%",
  "+",
  "a?b#c",
  "\u0000",
  "a\nb",
  "a\\b",
  "...",
  "a/../b",
  "a/./b",
  "~",
  "\ufffd",
  "a\ud800b",
  "\udc00",
  ".",
  "..",
  "",
  "check",
  "name/x/check",
  "x".repeat(1_025),
  "x".repeat(1_026),
  "é".repeat(512),
  "é".repeat(513),
  "__proto__",
];

/** Tests unusual object names with `idFromName`, `idFromString` and `getByName`. */
async function names({ random, run, name }) {
  const identifier = name("id");
  for (const value of NAMES.filter(() => random.chance(0.5))) {
    for (const by of ["name", "string", "getByName"])
      await run.call(check(limiter(value), identifier, 2, 60_000, { by }));
  }
}

/** Addresses an audit logger through `idFromName`, `idFromString` and `getByName`. */
async function loggers({ random, run, name }) {
  const object = logger(`${random.pick(NAMES.slice(0, 25))} ${name("day")}`);
  for (const by of ["name", "string", "getByName"]) {
    await run.call(log(object, { type: "ids", action: by, details: {} }, { by }));
    await run.nextMillisecond();
    await run.call(query(object, {}, { by }));
  }
}

/** Uses an id from this package's `newUniqueId` to address an object in both workerd and tallykeep. */
async function uniqueIds({ random, run }) {
  const { RATE_LIMITER, AUDIT_LOGGER } = durableObjects({ endpoints: ["http://unused.invalid"] });
  const id = RATE_LIMITER.newUniqueId().toString();
  const upper = { binding: "RATE_LIMITER", id: id.toUpperCase() };
  await run.call(check({ binding: "RATE_LIMITER", id }, "a", 2, 60_000));
  await run.call(check(upper, "b", random.int(0, 2), 60_000));
  await run.call(check({ binding: "RATE_LIMITER", id }, "a", 2, 60_000));
  // An id that is invalid in this namespace is rejected before a request is sent.
  for (const invalid of [
    "0".repeat(64),
    "",
    "x",
    id.slice(1),
    `${id.slice(1)}g`,
    AUDIT_LOGGER.newUniqueId().toString(),
  ]) {
    await run.call(check({ binding: "RATE_LIMITER", id: invalid }, "a", 2, 60_000));
  }
}

/** Tests object names and ids that tallykeep rejects, such as an empty name or an id from another namespace. */
async function unreachable({ run, name }) {
  const at = (value, more) => run.call(check(limiter(value), name("path"), 2, 60_000, { check: undefined, ...more }));
  await at("", { by: "path", tag: "empty name" });
  for (const value of [".", ".."]) await at(value, { by: "path", tag: "dots" });
  for (const value of ["x".repeat(1_026), "é".repeat(513)]) await at(value, { by: "path", tag: "long name" });
  await at("wix:a", { by: "path", tag: "path", check: { identifier: name("path"), windowMs: 60_000 } });
  await at("wix:a", { by: "foreign", tag: "foreign id" });
  await run.call(
    log(
      logger("tallykeep.system"),
      { type: "auth", action: "token_create" },
      // A stub throws on a 403, so this call uses plain HTTP to get the response.
      { by: "path", log: undefined, tag: "reserved object" },
    ),
  );
}

export const objectEpisodes = { names, loggers, uniqueIds, unreachable };
