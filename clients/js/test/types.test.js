/** Compiles the type declarations for Workers, Node and browsers. */

import assert from "node:assert/strict";
import { spawnSync } from "node:child_process";
import test from "node:test";
import { fileURLToPath } from "node:url";

const root = fileURLToPath(new URL("../", import.meta.url));

for (const project of [
  "test/types/workers.json",
  "test/types/node.json",
  "test/types/dom.json",
  "test/types/stores.json",
  "examples/worker",
]) {
  test(`${project} compiles with only the expected type errors`, () => {
    const { status, stdout } = spawnSync("node_modules/.bin/tsc", ["-p", project], { cwd: root, encoding: "utf8" });
    assert.equal(status, 0, stdout);
  });
}
