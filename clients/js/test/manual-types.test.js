/** Compiles the JavaScript and TypeScript blocks of the manual as strict TypeScript. */

import assert from "node:assert/strict";
import { spawnSync } from "node:child_process";
import { mkdirSync, mkdtempSync, readdirSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { dirname, join } from "node:path";
import test from "node:test";
import { fileURLToPath } from "node:url";

const root = fileURLToPath(new URL("../../../", import.meta.url));
const manual = readdirSync(join(root, "docs"), { recursive: true }).filter((path) => path.endsWith(".md"));
const PAGES = ["README.md", "clients/js/README.md", ...manual.map((path) => `docs/${path}`)];
const BLOCK = /^ *```[jt]s\n(.*?)^ *```$/gms;
const FILE_NAME = /^\/\/ ([\w./-]+)\.[cm]?[jt]s\n/;
/** JavaScript cannot state the types of parameters, so a reader adds them. */
const UNTYPED_PARAMETER = /: error TS(7006|7019|7031):/;
/** These are parts of the reader's Worker in workers.md. Its export route is an excerpt of `fetch`. */
const READERS_APP = "export default { fetch(request: Request, env: object, ctx: object) {} };";
const completeExcerpt = (code) =>
  code.includes("const exportRoute")
    ? `(request: Request, env: import("tallykeep-client").GuideBindings) => {${code}}`
    : code;

/**
 * Returns the programs of a page, by file name. The blocks of a page that has Python too continue one program. Each
 * line keeps its number, so that an error names its place in the page.
 */
function splitPage(text) {
  const isOneProgram = text.includes("```python\n");
  const programs = new Map();
  for (const [index, block] of [...text.matchAll(BLOCK)].entries()) {
    const name = FILE_NAME.exec(block[1])?.[1];
    const file = isOneProgram ? (name ?? "page") : `block-${index}`;
    const earlier = programs.get(file) ?? "";
    const gap = text.slice(0, block.index).split("\n").length + 1 - earlier.split("\n").length;
    programs.set(file, earlier + "\n".repeat(gap) + block[1]);
  }
  return programs;
}

test("the manual's blocks compile as strict TypeScript", (t) => {
  // Work inside the package's directory, so that `tallykeep-client` can be imported by name.
  const directory = mkdtempSync(fileURLToPath(new URL("./.work-", import.meta.url)));
  t.after(() => rmSync(directory, { recursive: true, force: true }));
  const files = PAGES.flatMap((page) =>
    [...splitPage(readFileSync(join(root, page), "utf8"))].map(([name, code]) => {
      const file = join(directory, page, `${name}.ts`);
      mkdirSync(dirname(file), { recursive: true });
      writeFileSync(file, completeExcerpt(code));
      return file;
    }),
  );
  assert.ok(files.length > 20);
  writeFileSync(join(directory, "docs/guide/workers.md/app.ts"), READERS_APP);
  const compilerOptions = {
    strict: true,
    target: "ES2024",
    module: "NodeNext",
    moduleDetection: "force",
    experimentalDecorators: true,
    skipLibCheck: true,
    types: ["node"],
    noEmit: true,
  };
  writeFileSync(join(directory, "tsconfig.json"), JSON.stringify({ compilerOptions, files }));
  const tsc = join(root, "clients/js/node_modules/.bin/tsc");
  const { stdout, stderr } = spawnSync(tsc, ["--pretty", "false"], { cwd: directory, encoding: "utf8" });
  assert.equal(stderr, "");
  const errors = stdout.split("\n").filter((line) => line !== "" && !UNTYPED_PARAMETER.test(line));
  assert.equal(errors.length, 0, errors.join("\n"));
});
