/** Tests endpoints that speak an unexpected protocol. runtimes.test.js covers certificates. */

import assert from "node:assert/strict";
import { once } from "node:events";
import test from "node:test";
import { createServer } from "node:tls";

import { checkRateLimit, durableObjects } from "tallykeep-client";

import { captureErrors } from "./support/console.js";
import { ALLOWED, startFakeNode, json } from "./support/fake.js";

const CONFIG = { requests: 2, windowMs: 60_000 };
const allow = (_, response) => json(response, 200, { results: [{ status: 200, ...ALLOWED }] });

test("an endpoint that does not speak HTTP or TLS is a configuration error, not an outage", async (t) => {
  const ssh = await startFakeNode(t, (request) => request.socket.end("SSH-2.0-OpenSSH_9.2\r\n"));
  await assertNotTallykeep(t, ssh.endpoint, /HTTP/);
  const plain = await startFakeNode(t, allow);
  await assertNotTallykeep(t, plain.endpoint.replace("http:", "https:"), /SSL/);
});

test("the Node.js transport does not offer HTTP/2", async (t) => {
  captureErrors(t);
  const offered = new Set();
  // The handshake fails after the offer, because the server selects no protocol.
  const server = createServer({ ALPNCallback: ({ protocols }) => void offered.add(protocols.join()) });
  await once(server.listen(0, "127.0.0.1"), "listening");
  t.after(() => server.close());
  const env = durableObjects({ endpoints: [`https://127.0.0.1:${server.address().port}`], timeoutMs: 60_000 });
  await assert.rejects(checkRateLimit(env, "a", "login", CONFIG), { code: "not_tallykeep" });
  await assert.rejects(env.RATE_LIMITER.getByName("a").fetch("https://limiter/check"), { code: "not_tallykeep" });
  assert.deepEqual([...offered], ["http/1.1"]);
});

test("a timeout is treated as an outage even if another endpoint is not a tallykeep node", async (t) => {
  const lines = captureErrors(t);
  const ssh = await startFakeNode(t, (request) => request.socket.end("SSH-2.0-OpenSSH_9.2\r\n"));
  const silent = await startFakeNode(t, () => {});
  const env = durableObjects({ endpoints: [ssh.endpoint, silent.endpoint], timeoutMs: 2_000 });
  assert.equal((await checkRateLimit(env, "a", "login", CONFIG)).counted, false);
  assert.match(lines()[0], /timeout; .* is not a tallykeep node/);
});

test("if workerd reports only a generic internal error, the client logs an untrusted certificate as the likely cause", async (t) => {
  const lines = captureErrors(t);
  // workerd 2025-09-06 throws this generic message for a certificate error.
  const send = () => Promise.reject(new Error("internal error; reference = 26ndqj8e9s7td76k34kjqti7"));
  await checkRateLimit(durableObjects({ url: "tallykeep+https://node", fetch: send }), "a", "login", CONFIG);
  assert.match(lines()[0], /likely cause.*trustedCertificates/);
});

/** Asserts that the first check and later checks throw an error that matches `reason`. */
async function assertNotTallykeep(t, endpoint, reason) {
  const lines = captureErrors(t);
  const envs = [{}, { fetch }].map((options) => durableObjects({ endpoints: [endpoint], ...options }));
  for (const env of [...envs, ...envs]) {
    const expected = { name: "TallykeepError", message: reason, code: "not_tallykeep", retryable: false };
    await assert.rejects(checkRateLimit(env, "a", "login", CONFIG), expected);
    await assert.rejects(env.RATE_LIMITER.getByName("a").fetch("https://limiter/check"), expected);
  }
  assert.deepEqual(
    lines().filter((line) => !line.includes("a call to an object failed")),
    [],
  );
}
