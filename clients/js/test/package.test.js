/** The published package has all that it needs, and nothing else. */

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { mkdtemp, readFile, rm, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import test from "node:test";
import { fileURLToPath } from "node:url";
import { promisify } from "node:util";

const run = promisify(execFile);
const root = fileURLToPath(new URL("../", import.meta.url));
const tsc = fileURLToPath(import.meta.resolve("typescript/lib/tsc.js"));
const manifest = JSON.parse(await readFile(join(root, "package.json"), "utf8"));

test("the package can be installed and imported by itself", async (t) => {
  const folder = await mkdtemp(join(tmpdir(), "tallykeep-pack-"));
  t.after(() => rm(folder, { recursive: true, force: true }));
  const packed = await run("npm", ["pack", "--json", "--ignore-scripts", "--pack-destination", folder], { cwd: root });
  const [{ filename, files }] = JSON.parse(packed.stdout);
  for (const { path } of files) assert.match(path, /^(package\.json|README\.md|LICENSE|dist\/[a-z0-9-]+\.(js|d\.ts))$/);
  await writeFile(join(folder, "package.json"), '{"private":true,"type":"module"}');
  await run("npm", ["install", "--offline", "--no-audit", "--no-fund", `./${filename}`], { cwd: folder });
  await writeFile(
    join(folder, "main.js"),
    `import * as all from "tallykeep-client";
     import * as express from "tallykeep-client/express";
     import * as fastify from "tallykeep-client/fastify";
     import * as hono from "tallykeep-client/hono";
     import * as nestjs from "tallykeep-client/nestjs";
     import * as testing from "tallykeep-client/testing";
     console.log(JSON.stringify([all, express, fastify, hono, nestjs, testing].map((module) => Object.keys(module).sort())));`,
  );
  assert.ok(files.some(({ path }) => path === "LICENSE"));
  const { stdout } = await run(process.execPath, ["main.js"], { cwd: folder });
  const names = [
    "AuditLog", "LimiterStub", "Reservation", "TallykeepError", "chargeRateLimit", "checkRateLimit", "checkRateLimits", "durableObjects",
    "exportAudit", "flushAudit", "logAudit", "networkOf", "queryAudit", "rateLimitBinding", "rateLimitHeaders", "readAudit",
    "refundRateLimit", "reserveRateLimit", "resetRateLimit",
  ];
  const both = ["TallykeepStore", "rateLimit"];
  assert.deepEqual(JSON.parse(stdout), [names, both, ["tallykeepStore"], both, ["TallykeepStorage"], ["memoryEnv"]]);

  // Old settings of TypeScript know only `typesVersions`.
  await writeFile(
    join(folder, "main.cts"),
    `import { rateLimit, TallykeepStore } from "tallykeep-client/express";
     import { tallykeepStore } from "tallykeep-client/fastify";
     import { TallykeepStore as SameStore } from "tallykeep-client/hono";
     import { TallykeepStorage } from "tallykeep-client/nestjs";
     import { memoryEnv } from "tallykeep-client/testing";
     // @ts-expect-error
     export const all = [rateLimit, TallykeepStore, tallykeepStore, SameStore, TallykeepStorage, memoryEnv] satisfies number[];`,
  );
  const settings = ["--module", "commonjs", "--moduleResolution", "node10", "--target", "es2022", "--skipLibCheck", "--noEmit"];
  await run(process.execPath, [tsc, ...settings, "main.cts"], { cwd: folder }).catch(({ stdout }) => assert.fail(stdout));
});

test("it has no dependency but packages that may be there, and those of its tests are pinned", () => {
  assert.equal(manifest.dependencies, undefined);
  const optional = Object.entries(manifest.peerDependenciesMeta).map(([name, meta]) => [name, meta.optional]);
  assert.deepEqual(optional, Object.keys(manifest.peerDependencies).map((name) => [name, true]));
  for (const [name, version] of Object.entries(manifest.devDependencies)) assert.match(version, /^\d+\.\d+\.\d+$/, name);
});

test("the README links to nothing that is not in the package", async () => {
  const readme = await readFile(join(root, "README.md"), "utf8");
  const links = [...readme.matchAll(/\]\(([^)]*)\)/g)].map(([, target]) => target);
  const headings = [...readme.matchAll(/^#+ (.*)$/gm)].map(([, text]) => `#${text.toLowerCase().replaceAll(" ", "-")}`);
  assert.deepEqual(links.filter((link) => !headings.includes(link)), []);
});

test("the README says why each of them is there", async () => {
  const readme = await readFile(join(root, "README.md"), "utf8");
  const rows = readme.slice(readme.indexOf("## Development")).matchAll(/^\| (.*?) \| .+ \|$/gm);
  const told = [...rows].flatMap(([, names]) => names.split(", ")).filter((name) => name !== "package");
  assert.deepEqual(told.toSorted(), Object.keys(manifest.devDependencies).toSorted());
});

test("the lock file names no host", async () => {
  const lock = await readFile(join(root, "package-lock.json"), "utf8");
  const hosts = [...lock.matchAll(/"resolved"|"https?:\/\/[^"]*"/g)].map(([text]) => text);
  // The funding pages of packages do not matter.
  const funding = [...lock.matchAll(/"url": ("https?:\/\/[^"]*")/g)].map(([, text]) => text);
  assert.deepEqual(hosts.filter((text) => !funding.includes(text)), []);
});
