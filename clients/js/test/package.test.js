/** Tests the contents and dependencies of the published package. */

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { cp, mkdtemp, readFile, rm, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import test from "node:test";
import { fileURLToPath } from "node:url";
import { promisify } from "node:util";

import { build } from "esbuild";

const run = promisify(execFile);
const root = fileURLToPath(new URL("../", import.meta.url));
const manifest = JSON.parse(await readFile(join(root, "package.json"), "utf8"));

test("the npm package can be installed and imported without its optional peer dependencies", async (t) => {
  const directory = await mkdtemp(join(tmpdir(), "tallykeep-pack-"));
  t.after(() => rm(directory, { recursive: true, force: true }));
  const packed = await run("npm", ["pack", "--json", "--ignore-scripts", "--pack-destination", directory], {
    cwd: root,
  });
  const [{ filename, files }] = JSON.parse(packed.stdout);
  for (const { path } of files)
    assert.match(path, /^(README\.md|LICENSE|(commonjs\/)?(package\.json|dist\/[a-z0-9/-]+\.(js|d\.ts)))$/);
  await writeFile(join(directory, "package.json"), '{"private":true,"type":"module"}');
  // Copy the dependencies, so that the installation needs no registry.
  for (const name of Object.keys(manifest.dependencies))
    await cp(join(root, "node_modules", name), join(directory, "node_modules", name), { recursive: true });
  await run("npm", ["install", "--offline", "--no-audit", "--no-fund", `./${filename}`], { cwd: directory });
  await writeFile(
    join(directory, "main.js"),
    `import * as all from "tallykeep-client";
     import * as express from "tallykeep-client/express";
     import * as fastify from "tallykeep-client/fastify";
     import * as hono from "tallykeep-client/hono";
     import * as nestjs from "tallykeep-client/nestjs";
     console.log(JSON.stringify([all, express, fastify, hono, nestjs].map((module) => Object.keys(module).sort())));`,
  );
  assert.ok(files.some(({ path }) => path === "LICENSE"));
  const { stdout } = await run(process.execPath, ["main.js"], { cwd: directory });
  const classes = ["Client", "LimiterStub", "ReservationError", "TallykeepError"];
  const functions = [
    "checkRateLimit",
    "durableObjects",
    "logAudit",
    "networkOf",
    "rateLimitBinding",
    "rateLimitHeaders",
  ];
  const both = ["TallykeepStore", "rateLimit"];
  assert.deepEqual(JSON.parse(stdout), [
    [...classes, ...functions],
    both,
    ["tallykeepStore"],
    both,
    ["TallykeepStorage"],
  ]);

  // Check that a CommonJS module finds the type declarations.
  await writeFile(
    join(directory, "main.cts"),
    `import { rateLimit, TallykeepStore } from "tallykeep-client/express";
     import { tallykeepStore } from "tallykeep-client/fastify";
     import { TallykeepStore as SameStore } from "tallykeep-client/hono";
     import { TallykeepStorage } from "tallykeep-client/nestjs";
     // @ts-expect-error
     export const all = [rateLimit, TallykeepStore, tallykeepStore, SameStore, TallykeepStorage] satisfies number[];`,
  );
  const settings = ["--module", "nodenext", "--skipLibCheck", "--noEmit"];
  await run(join(root, "node_modules/.bin/tsc"), [...settings, "main.cts"], { cwd: directory }).catch(({ stdout }) =>
    assert.fail(stdout),
  );
});

test("TypeScript 5's `node10` module resolution, which ignores `exports`, is given the same declarations", () => {
  for (const [name, { require }] of Object.entries(manifest.exports)) {
    if (require === undefined) continue;
    const declarations = name === "." ? [manifest.types] : manifest.typesVersions["*"][name.slice(2)];
    assert.deepEqual(declarations, [require.replace(/js$/, "d.ts")]);
  }
});

test("only two dependencies are required, and development dependencies are pinned", () => {
  assert.deepEqual(Object.keys(manifest.dependencies), ["@noble/hashes", "undici"]);
  const optional = Object.entries(manifest.peerDependenciesMeta).map(([name, meta]) => [name, meta.optional]);
  assert.deepEqual(
    optional,
    Object.keys(manifest.peerDependencies).map((name) => [name, true]),
  );
  for (const [name, version] of Object.entries(manifest.devDependencies))
    assert.match(version, /^\d+\.\d+\.\d+$/, name);
});

test("bundles for Workers and browsers contain no Node-specific modules", async () => {
  const entryPoints = Object.values(manifest.exports).flatMap((entry) =>
    entry.default ? join(root, entry.default) : [],
  );
  // Bundle once with the export conditions that wrangler uses, and once without any.
  for (const conditions of [["workerd", "worker", "browser"], []]) {
    const { metafile } = await build({
      entryPoints,
      conditions,
      bundle: true,
      write: false,
      metafile: true,
      outdir: "out",
    });
    assert.deepEqual(
      Object.keys(metafile.inputs).filter((path) => /undici|transport\/node/.test(path)),
      [],
    );
  }
});

test("the bundle for Next.js middleware does not name setImmediate, about which `next build` would warn", async () => {
  const options = { conditions: ["edge-light"], bundle: true, write: false, define: { setImmediate: "UNSUPPORTED" } };
  const { outputFiles } = await build({ ...options, entryPoints: [join(root, "dist/index.js")] });
  assert.equal(outputFiles[0].text.includes("UNSUPPORTED"), false);
});

test("importing the package does not replace the global fetch dispatcher", async () => {
  const program = `await import("tallykeep-client");
    console.log(Object.getOwnPropertySymbols(globalThis).some((key) => /globalDispatcher/.test(key.description)))`;
  assert.equal((await run(process.execPath, ["--input-type=module", "-e", program], { cwd: root })).stdout, "false\n");
});

test("the lock file contains no registry URLs", async () => {
  const lock = await readFile(join(root, "package-lock.json"), "utf8");
  const hosts = [...lock.matchAll(/"resolved"|"https?:\/\/[^"]*"/g)].map(([text]) => text);
  // Funding links are not registry URLs, so they are allowed.
  const funding = [...lock.matchAll(/"url": ("https?:\/\/[^"]*")/g)].map(([, text]) => text);
  assert.deepEqual(
    hosts.filter((text) => !funding.includes(text)),
    [],
  );
});
