/** Endpoints that speak another protocol. runtimes.test.js covers certificates. */

import assert from "node:assert/strict";
import test from "node:test";

import { checkRateLimit, durableObjects } from "tallykeep-client";

import { errorLines } from "./support/console.js";
import { ALLOWED, fakeNode, json } from "./support/fake.js";

const CONFIG = { requests: 2, windowMs: 60_000 };
const allow = (_, response) => json(response, 200, { results: [{ status: 200, ...ALLOWED }] });

test("a port that does not speak HTTP or TLS is no outage", async (t) => {
  const ssh = await fakeNode(t, (request) => request.socket.end("SSH-2.0-OpenSSH_9.2\r\n"));
  await assertRefused(t, ssh.endpoint, /HTTP/);
  const plain = await fakeNode(t, allow);
  await assertRefused(t, plain.endpoint.replace("http:", "https:"), /SSL/);
});

test("one endpoint that is not tallykeep does not make the others' silence a mistake", async (t) => {
  const lines = errorLines(t);
  const ssh = await fakeNode(t, (request) => request.socket.end("SSH-2.0-OpenSSH_9.2\r\n"));
  const silent = await fakeNode(t, () => {});
  const env = durableObjects({ endpoints: [ssh.endpoint, silent.endpoint], timeoutMs: 2_000 });
  assert.equal((await checkRateLimit(env, "a", "login", CONFIG)).counted, false);
  assert.match(lines()[0], /timeout; .* is not a tallykeep node/);
});

test("if an older workerd hides a certificate error, the log names the likely cause", async (t) => {
  const lines = errorLines(t);
  // This is the message of workerd 2025-09-06.
  const send = () => Promise.reject(new Error("internal error; reference = 26ndqj8e9s7td76k34kjqti7"));
  await checkRateLimit(durableObjects({ url: "tallykeep+https://node", fetch: send }), "a", "login", CONFIG);
  assert.match(lines()[0], /likely cause.*trustedCertificates/);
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
