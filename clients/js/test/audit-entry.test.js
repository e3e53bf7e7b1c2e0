/** Entries with values that JSON lacks. vectors.test.js has those that all clients treat alike. */

import assert from "node:assert/strict";
import test from "node:test";

import { serializeEntry } from "../dist/audit/entry.js";

const entry = (more) => ({ type: "login", action: "failed", ...more });

test("an entry that is valid JSON is sent unchanged", () => {
  const plain = entry({ userId: "half \ud83d", details: { nan: NaN, at: new Date(0), skipped: undefined } });
  assert.equal(serializeEntry(plain), JSON.stringify(plain));
  assert.match(serializeEntry(plain), /half \\ud83d/);
});

test("a value that is no JSON is replaced by itself", () => {
  const round = { name: "round" };
  round.self = round;
  let deep = {};
  for (let level = 0; level < 100_000; level++) deep = { deep };
  const details = {
    big: 12n,
    round,
    get broken() {
      throw new Error("mine");
    },
    json: {
      toJSON: () => {
        throw new Error("its");
      },
    },
    list: [1n, round],
    text: "kept",
    at: new Date(0),
  };
  const written = JSON.parse(serializeEntry(entry({ details })));
  assert.deepEqual(
    written,
    entry({
      details: {
        big: "12",
        round: { name: "round", self: "[circular]" },
        broken: "[cannot be read: Error: mine]",
        json: "[cannot be read: Error: its]",
        list: ["1", { name: "round", self: "[circular]" }],
        text: "kept",
        at: "1970-01-01T00:00:00.000Z",
      },
    }),
  );
  assert.match(serializeEntry(entry({ details: { deep, text: "kept" } })), /\[too deep\].*"text":"kept"/);
});

test("thousands of large values are cut in a moment", () => {
  const details = Object.fromEntries(Array.from({ length: 5_000 }, (_, index) => [`m${index}`, "x".repeat(1_500)]));
  // Other processes may use the processor too.
  const began = process.cpuUsage();
  const json = serializeEntry(entry({ details }));
  assert.ok(json.length <= 1_048_576);
  assert.ok(process.cpuUsage(began).user < 5_000_000);
});
