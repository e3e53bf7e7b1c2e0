/** Endpoints with TLS, and certificates of `tallykeep certs`. */

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { mkdtemp, readFile, rm } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import test from "node:test";
import { fileURLToPath } from "node:url";
import { promisify } from "node:util";

import { checkRateLimit, durableObjects } from "tallykeep-client";

import { binary } from "./support/cluster.js";
import { errorLines } from "./support/console.js";
import { ALLOWED, fakeNode, json } from "./support/fake.js";

const run = promisify(execFile);
const root = fileURLToPath(new URL("../", import.meta.url));
const CONFIG = { requests: 2, windowMs: 60_000 };
const allow = (_, response) => json(response, 200, { results: [{ status: 200, ...ALLOWED }] });

test("a certificate that is not trusted is no outage, and Node can be told to trust it", async (t) => {
  const folder = await mkdtemp(join(tmpdir(), "tallykeep-certs-"));
  t.after(() => rm(folder, { recursive: true, force: true }));
  await run(binary, ["certs", "init", "--cluster", "js", "--node", "1=127.0.0.1", folder]);
  const [cert, key] = await Promise.all(["node1.crt", "node1.key"].map((name) => readFile(join(folder, name))));
  const { endpoint } = await fakeNode(t, allow, { cert, key });
  await assertRefused(t, endpoint, /certificate/);

  const program = `
    import { checkRateLimit, durableObjects } from "tallykeep-client";
    const env = durableObjects({ endpoints: [${JSON.stringify(endpoint)}] });
    console.log(JSON.stringify(await checkRateLimit(env, "a", "login", ${JSON.stringify(CONFIG)})));`;
  const { stdout } = await run(process.execPath, ["--input-type=module", "--eval", program], {
    cwd: root,
    env: { ...process.env, NODE_EXTRA_CA_CERTS: join(folder, "ca.crt") },
  });
  assert.deepEqual(JSON.parse(stdout), ALLOWED);
});

test("a port that does not speak HTTP or TLS is no outage", async (t) => {
  const ssh = await fakeNode(t, (request) => request.socket.end("SSH-2.0-OpenSSH_9.2\r\n"));
  await assertRefused(t, ssh.endpoint, /HTTP/);
  const plain = await fakeNode(t, allow);
  await assertRefused(t, plain.endpoint.replace("http:", "https:"), /SSL/);
});

test("one endpoint that is not tallykeep does not make the others' silence a mistake", async (t) => {
  errorLines(t);
  const ssh = await fakeNode(t, (request) => request.socket.end("SSH-2.0-OpenSSH_9.2\r\n"));
  const silent = await fakeNode(t, () => {});
  const env = durableObjects({ endpoints: [ssh.endpoint, silent.endpoint], timeoutMs: 300 });
  assert.equal((await checkRateLimit(env, "a", "login", CONFIG)).counted, false);
});

/** Asserts that checks throw an error that says why, also after the first one has failed. */
async function assertRefused(t, endpoint, why) {
  const lines = errorLines(t);
  const envs = [{}, { fetch }].map((options) => durableObjects({ endpoints: [endpoint], ...options }));
  for (const env of [...envs, ...envs]) {
    const refused = { name: "TallykeepError", message: why, code: "not_tallykeep", retryable: false };
    await assert.rejects(checkRateLimit(env, "a", "login", CONFIG), refused);
  }
  assert.deepEqual(lines(), []);
}
