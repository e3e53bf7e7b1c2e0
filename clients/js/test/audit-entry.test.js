/** Tests audit entries with values that JSON cannot represent. vectors.test.js has the cases shared by all clients. */

import assert from "node:assert/strict";
import test from "node:test";

import { serializeEntry } from "../dist/audit/entry.js";

const entry = (fields) => ({ type: "login", action: "failed", ...fields });

test("an entry that is valid JSON is sent unchanged", () => {
  const plain = entry({ userId: "half \ud83d", details: { nan: NaN, at: new Date(0), skipped: undefined } });
  assert.equal(serializeEntry(plain), JSON.stringify(plain));
  assert.match(serializeEntry(plain), /half \\ud83d/);
});

test("a value that cannot be serialized is replaced, and the rest of the entry is kept", () => {
  const cyclic = { name: "cyclic" };
  cyclic.self = cyclic;
  let deep = {};
  for (let level = 0; level < 100_000; level++) deep = { deep };
  const details = {
    big: 12n,
    cyclic,
    get broken() {
      throw new Error("mine");
    },
    json: {
      toJSON: () => {
        throw new Error("its");
      },
    },
    list: [1n, cyclic],
    text: "kept",
    at: new Date(0),
  };
  const written = JSON.parse(serializeEntry(entry({ details })));
  assert.deepEqual(
    written,
    entry({
      details: {
        big: "12",
        cyclic: { name: "cyclic", self: "[circular]" },
        broken: "[cannot be read: Error: mine]",
        json: "[cannot be read: Error: its]",
        list: ["1", { name: "cyclic", self: "[circular]" }],
        text: "kept",
        at: "1970-01-01T00:00:00.000Z",
      },
    }),
  );
  assert.match(serializeEntry(entry({ details: { deep, text: "kept" } })), /\[too deep\].*"text":"kept"/);
});

test("an entry with thousands of large values is truncated in bounded CPU time", () => {
  const details = Object.fromEntries(Array.from({ length: 5_000 }, (_, index) => [`m${index}`, "x".repeat(1_500)]));
  // Measure CPU time, because elapsed time depends on the load of the machine.
  const startUsage = process.cpuUsage();
  const json = serializeEntry(entry({ details }));
  assert.ok(json.length <= 1_048_576);
  assert.ok(process.cpuUsage(startUsage).user < 5_000_000);
});
