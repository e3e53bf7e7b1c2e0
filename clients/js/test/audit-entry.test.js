/** Tests audit entries with values that JSON cannot represent. vectors.test.js has the cases shared by all clients. */

import assert from "node:assert/strict";
import test from "node:test";
import vm from "node:vm";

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

/** Asserts what is stored for a value: nested, as the details, and beside a value that `JSON.stringify` rejects. */
function assertStored(value, expected) {
  const store = (details) => JSON.parse(serializeEntry(entry({ details }))).details;
  assert.deepEqual(store(value), expected);
  assert.deepEqual(store({ list: [value, value] }), { list: [expected, expected] });
  assert.deepEqual(store({ value, big: 1n }), { value: expected, big: "1" });
}

test("an error is stored with its name, its message and its own fields, but without its stack", () => {
  class Declined extends Error {
    name = "Declined";
    code = 402;
    inner = new RangeError("inner");
  }
  const inner = { name: "RangeError", message: "inner" };
  assertStored(new Declined("no"), { name: "Declined", message: "no", code: 402, inner });
  assertStored(vm.runInNewContext('new TypeError("foreign")'), { name: "TypeError", message: "foreign" });
  assertStored(new DOMException("late", "TimeoutError"), { name: "TimeoutError", message: "late" });
  const odd = Object.defineProperties(new Error("odd"), {
    stack: { enumerable: true, value: "at secret.js" },
    broken: { enumerable: true, get: () => assert.fail("mine") },
  });
  odd.self = odd;
  const broken = "[cannot be read: AssertionError [ERR_ASSERTION]: mine]";
  assertStored(odd, { name: "Error", message: "odd", broken, self: "[circular]" });
});

test("toJSON decides what is stored of an error, because it may hide the message", () => {
  assertStored(Object.assign(new Error("secret"), { toJSON: () => ({ code: 7 }) }), { code: 7 });
});

test("the items of a Map or a Set are stored", () => {
  assertStored(new Map([["roles", new Set(["a", new Error("b")])]]), { roles: ["a", { name: "Error", message: "b" }] });
  assertStored(new Map().set(1, "a").set("1", "b"), [
    [1, "a"],
    ["1", "b"],
  ]);
  assertStored(vm.runInNewContext('new Map([["a", new Set([1])]])'), { a: [1] });
  const cyclic = new Set([1]);
  assertStored(cyclic.add(cyclic), [1, "[circular]"]);
});

test("only the names in Headers and URLSearchParams are stored", () => {
  assertStored(new Headers({ Authorization: "secret", Cookie: "secret" }), ["authorization", "cookie"]);
  assertStored(new URLSearchParams("token=secret&q=1&q=2"), ["token", "q"]);
});

test("an entry with thousands of large values is truncated in bounded CPU time", () => {
  const details = Object.fromEntries(Array.from({ length: 5_000 }, (_, index) => [`m${index}`, "x".repeat(1_500)]));
  // Measure CPU time, because elapsed time depends on the load of the machine.
  const startUsage = process.cpuUsage();
  const json = serializeEntry(entry({ details }));
  assert.ok(json.length <= 1_048_576);
  assert.ok(process.cpuUsage(startUsage).user < 5_000_000);
});
