/** Runs every code sample of the README and the manual, with only the addresses changed, and checks its output. */

import assert from "node:assert/strict";
import { exec, execFile } from "node:child_process";
import { once } from "node:events";
import { mkdtemp, readFile, rm, writeFile } from "node:fs/promises";
import { connect } from "node:net";
import { join } from "node:path";
import test from "node:test";
import { fileURLToPath } from "node:url";
import { promisify } from "node:util";

import { transform } from "esbuild";

import { installCluster } from "./support/installed.js";
import { reservePorts } from "./support/ports.js";
import { start, stop } from "./support/processes.js";
import { waitFor } from "./support/wait.js";

const PAGES = ["clients/js/README.md", "docs/clients/javascript.md", "docs/clients/javascript-frameworks.md"];
const read = (page) => readFile(new URL(`../../../${page}`, import.meta.url), "utf8");
const text = (await Promise.all(PAGES.map(read))).join("\n");
/** Matches a program and its output. For a server, the output is that of the shell commands between them. */
const SAMPLE =
  /```(?<language>[jt]s)\n(?<code>.*?)```\n(?:.*?```sh\n(?<requests>.*?)```\n)??```text\n(?<output>.*?)```/gs;
const samples = [...text.matchAll(SAMPLE)].map(({ groups }) => groups);

test("every code block is a sample that these tests run, its expected output, or a shell command", () => {
  assert.equal(samples.length, text.match(/^ *```[jt]s$/gm).length);
  assert.deepEqual(new Set(text.match(/^ *```\w+$/gm)), new Set(["```js", "```ts", "```text", "```sh"]));
});

test("the code samples run against a real node", async (t) => {
  const cluster = await installCluster(t);
  // Work inside the package's directory, so that `tallykeep-client` can be imported by name.
  const directory = await mkdtemp(fileURLToPath(new URL("./.work-", import.meta.url)));
  t.after(() => rm(directory, { recursive: true, force: true }));

  for (const [index, { language, code, requests, output }] of samples.entries()) {
    await t.test(`sample ${index + 1} produces its documented output`, async (t) => {
      const [port] = await reservePorts(1);
      const file = join(directory, `${index}.js`);
      const real = code.replace(/endpoints: \[[^\]]*\]/, `url: "${cluster.url}"`).replace(/\b3000\b/, port);
      await writeFile(file, language === "ts" ? await compile(real) : real);
      const options = { cwd: directory, env: { ...process.env, TALLYKEEP_URL: cluster.url, PORT: port } };

      if (requests) {
        // Bun serves a module's default export on the port `PORT`.
        const runtime = code.includes("export default app") ? "bun" : process.execPath;
        const server = start(runtime, [file], { ...options, stdio: ["ignore", "ignore", "inherit"] });
        t.after(() => stop(server));
        await waitFor("the server listens", () => isListening(port));
        const { stdout } = await promisify(exec)(requests.replace(":3000", `:${port}`));
        return assertOutput(stdout, output);
      }
      const { stdout, stderr } = await promisify(execFile)(process.execPath, [file], { ...options, signal: t.signal });
      assert.equal(stderr, "");
      assertOutput(stdout, output);
    });
  }
  assert.match(await cluster.runFromPage(text, "objects limiter"), /^5\/1h +1 /m);
});

/** Compiles TypeScript with the kind of decorators that NestJS uses. */
async function compile(code) {
  const tsconfigRaw = { compilerOptions: { experimentalDecorators: true } };
  return (await transform(code, { loader: "ts", tsconfigRaw })).code;
}

/** Connects without sending a request, which the server would count. */
async function isListening(port) {
  const socket = connect(port, "127.0.0.1");
  await once(socket, "connect");
  socket.destroy();
  return true;
}

function assertOutput(printed, shown) {
  const pattern = shown.replace(/[.*+?^${}()|[\]\\]/g, "\\$&").replaceAll("…", ".*");
  assert.match(printed, new RegExp(`^${pattern}$`));
}
