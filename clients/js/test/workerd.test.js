/** Tests that this package's Durable Object bindings behave like the native bindings of workerd. */

import assert from "node:assert/strict";
import { readFile } from "node:fs/promises";
import test from "node:test";

import { durableObjects } from "tallykeep-client";

import { startFakeNode, json } from "./support/fake.js";
import { calls, echo, local, observe } from "./support/probe.js";
import { startWorker } from "./support/workerd.js";

const source = (name) => readFile(new URL(`./support/${name}`, import.meta.url), "utf8");

test("the bindings produce the same ids, errors and requests as native Durable Objects", async (t) => {
  const node = await startFakeNode(t, (request, response, body) => {
    const path = /^\/do\/RATE_LIMITER\/(?:name\/wix%3Aa|id\/[0-9a-f]{64})(\/.*)$/.exec(request.url)?.[1] ?? request.url;
    const headers = new Headers(Object.entries(request.headers));
    const { status, value } = echo({ path, method: request.method, headers, body });
    json(response, status, value);
  });
  const modules = { "worker.js": await source("probe-worker.js"), "probe.js": await source("probe.js") };
  const worker = await startWorker(t, modules, { objects: true });
  const inWorkerd = async (own) => {
    const response = await fetch(worker.url, {
      method: "POST",
      body: JSON.stringify({ own, endpoint: node.endpoint }),
    });
    assert.equal(response.status, 200, worker.output());
    return response.json();
  };

  const native = await inWorkerd(true);
  assert.equal(node.requests.length, 0);
  const ours = await inWorkerd(false);
  assert.ok(node.requests.length > 20);
  const { RATE_LIMITER, AUDIT_LOGGER } = durableObjects({ endpoints: [node.endpoint] });
  const inNode = {
    local: await observe(local, RATE_LIMITER, AUDIT_LOGGER),
    calls: await observe(calls, RATE_LIMITER, AUDIT_LOGGER),
  };

  // Spot-check the results of the native bindings. If probe.js were broken, it could record the same wrong results for
  // both implementations, and the comparison below would still pass.
  assert.match(native.local["ids of names"].value[0][0], /^[0-9a-f]{64}$/);
  assert.equal(native.local["idFromString of zeros"].threw.name, "TypeError");
  assert.equal(native.calls["a POST of a stream"].value.body.body, "streamed");

  for (const part of ["local", "calls"]) {
    for (const [name, expected] of Object.entries(native[part])) {
      await t.test(
        `in workerd, the bindings give the same result or error as native Durable Objects for: ${name}`,
        () => assert.deepEqual(ours[part][name], expected),
      );
      await t.test(`in Node, the bindings give the same result or error as native Durable Objects for: ${name}`, () =>
        assert.deepEqual(inNode[part][name], expected),
      );
    }
  }
});
