/** Tests the CommonJS build: in Jest, and beside the ES module. */

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { cp, mkdir, mkdtemp, readdir, rm, symlink } from "node:fs/promises";
import { createRequire } from "node:module";
import { tmpdir } from "node:os";
import { join } from "node:path";
import test from "node:test";
import { fileURLToPath } from "node:url";
import { promisify } from "node:util";

import * as imported from "tallykeep-client";

import { ALLOWED, startCheckNode } from "./support/fake.js";
import { installCluster } from "./support/installed.js";

const run = promisify(execFile);
const root = fileURLToPath(new URL("../", import.meta.url));
const require = createRequire(import.meta.url);
const required = require("tallykeep-client");
const PAIRS = [
  [imported, required],
  [required, imported],
];

test("a CommonJS Express application passes its Jest tests with the packed client", async (t) => {
  const { url } = await installCluster(t);
  const cwd = await mkdtemp(join(tmpdir(), "tallykeep-jest-"));
  t.after(() => rm(cwd, { recursive: true, force: true }));
  await cp(join(root, "test/support/shop"), cwd, { recursive: true });
  const installed = join(cwd, "node_modules/tallykeep-client");
  await mkdir(installed, { recursive: true });
  const packed = await run("npm", ["pack", "--json", "--ignore-scripts", root], { cwd });
  await run("tar", ["-xf", JSON.parse(packed.stdout)[0].filename, "--strip-components=1", "-C", installed], { cwd });
  // Link the other packages, so that the test needs no registry.
  for (const name of await readdir(join(root, "node_modules")))
    await symlink(join(root, "node_modules", name), join(cwd, "node_modules", name));
  const options = { cwd, env: { ...process.env, TALLYKEEP_URL: url }, signal: t.signal };
  const { stdout, stderr } = await run("node_modules/.bin/jest", ["--json", "--cacheDirectory=cache"], options);
  assert.equal(JSON.parse(stdout).numPassedTests, 6, stderr);
  assert.doesNotMatch(stderr, /did not exit/);
});

test("instanceof recognizes the errors of the other build, and still tells the classes apart", () => {
  assert.notEqual(imported.TallykeepError, required.TallykeepError);
  for (const [own, other] of PAIRS) {
    const plain = new other.TallykeepError("failed", { retryable: false });
    const reservation = new other.ReservationError("r-1", "released");
    class Subclass extends own.TallykeepError {}
    const values = [
      plain,
      reservation,
      new Subclass("failed", { retryable: false }),
      new Error("failed"),
      null,
      "text",
    ];
    const match = (type) => values.map((value) => Number(value instanceof type)).join("");
    assert.deepEqual([own.TallykeepError, own.ReservationError, Subclass].map(match), ["111000", "010000", "001000"]);
  }
});

test("adapters accept a client of the other build", async (t) => {
  const node = await startCheckNode(t, () => ALLOWED);
  const stores = [require("tallykeep-client/express"), await import("tallykeep-client/express")];
  for (const [index, [own, other]] of PAIRS.entries()) {
    const client = new own.Client({ endpoints: [node.endpoint], timeoutMs: 60_000 });
    const binding = other.rateLimitBinding(client, { namespaceId: "1", simple: { limit: 100, period: 60 } });
    assert.deepEqual(await binding.limit({ key: "a" }), { success: true });
    const env = other.durableObjects({ client });
    assert.deepEqual(await other.checkRateLimit(env, "a", "api", { requests: 100, windowMs: 1_000 }), ALLOWED);
    const store = new stores[index].TallykeepStore({ client, type: "api" });
    store.init({ windowMs: 60_000 });
    assert.equal((await store.increment("a")).resetTime.getTime(), ALLOWED.resetTime);
  }
});
