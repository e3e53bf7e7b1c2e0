/** Runs every code sample of the README, with only the addresses changed, and checks its documented output. */

import assert from "node:assert/strict";
import { once } from "node:events";
import { mkdtemp, readFile, rm, writeFile } from "node:fs/promises";
import { join } from "node:path";
import test from "node:test";
import { fileURLToPath, pathToFileURL } from "node:url";

import { installCluster } from "./support/installed.js";
import { reservePorts } from "./support/ports.js";
import { start, stop } from "./support/processes.js";
import { waitFor } from "./support/wait.js";

const readme = await readFile(new URL("../README.md", import.meta.url), "utf8");
/** The samples, each with the output that follows it. */
const samples = [...readme.matchAll(/```js\n(.*?)```\n(?:```text\n(.*?)```\n)?/gs)].map(([, code, output]) => ({
  code,
  output,
}));
/** Patterns for the parts of the output that vary between runs. */
const PLACEHOLDERS = { number: "\\d+", time: "\\d{4}-\\d\\d-\\d\\dT[\\d:.]{12}Z", id: "[0-9a-f-]{36}" };

test("every code block in the README is JavaScript that these tests run, expected output, or a shell command", () => {
  assert.ok(samples.length > 0);
  assert.equal(samples.length, readme.match(/^ *```js$/gm).length);
  const fences = readme.match(/^```\w*$/gm).filter((fence) => fence !== "```");
  assert.deepEqual(new Set(fences), new Set(["```js", "```text", "```sh"]));
});

test("the README's code samples run against a real node", async (t) => {
  const cluster = await installCluster(t);
  // Work inside the package's directory, so that `tallykeep-client` can be imported by name.
  const directory = await mkdtemp(fileURLToPath(new URL("./.work-", import.meta.url)));
  t.after(() => rm(directory, { recursive: true, force: true }));

  for (const [index, { code, output }] of samples.entries()) {
    await t.test(`README sample ${index + 1} produces its documented output or HTTP response`, async (t) => {
      const [port] = await reservePorts(1);
      const file = join(directory, `${index}.js`);
      const real = code
        .replace(/endpoints: \[[^\]]*\]/, `url: "${cluster.url}"`)
        .replace("listen(3000)", `listen(${port}, "127.0.0.1")`);
      await writeFile(file, real);

      if (code.includes("export default app")) {
        const { default: app } = await import(pathToFileURL(file));
        const response = await app.request("/", { headers: { "CF-Connecting-IP": "9.9.9.9" } });
        return assertHello(response);
      }
      const child = start(process.execPath, [file], {
        cwd: directory,
        env: { ...process.env, TALLYKEEP_URL: cluster.url },
      });
      t.after(() => stop(child));
      let stdout = "";
      let stderr = "";
      child.stdout.on("data", (chunk) => (stdout += chunk));
      child.stderr.on("data", (chunk) => (stderr += chunk));
      if (code.includes("app.listen")) {
        const response = await waitFor("the server responds", () => fetch(`http://127.0.0.1:${port}/`));
        return assertHello(response);
      }
      const [status] = await once(child, "close");
      assert.deepEqual([status, stderr], [0, ""]);
      assert.ok(output, "a sample that is run has an output");
      const pattern = output
        .replace(/[.*+?^${}()|[\]\\]/g, "\\$&")
        .replace(/<(\w+)>/g, (_, name) => PLACEHOLDERS[name]);
      assert.match(stdout, new RegExp(`^${pattern}$`));
      if (index === 0) assert.match(await cluster.runFromPage(readme, "objects limiter"), /^5\/1m +1 /m);
    });
  }
});

async function assertHello(response) {
  assert.equal(response.status, 200);
  assert.equal(await response.text(), "hello");
  assert.equal(response.headers.get("x-ratelimit-remaining"), "99");
}
