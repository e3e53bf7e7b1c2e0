/**
 * During an outage, the client allows requests locally, and later sends their usage to the cluster for billing. These
 * tests cover the delivery of that usage. The scenarios check the billed totals.
 */

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import test from "node:test";
import { promisify } from "node:util";

import { Client } from "tallykeep-client";

import { getLimiter } from "../dist/client.js";
import { stopClock } from "./support/clock.js";
import { captureErrors } from "./support/console.js";
import { deadEndpoint, startFakeNode, json, problem } from "./support/fake.js";
import { waitFor } from "./support/wait.js";

/** Responds with a 503. `Retry-After` exceeds the client's timeout, so the client gives up instead of retrying. */
const fail = (response, code) => problem(response, 503, code, { "Retry-After": "600" });

test("the client stops resending usage five minutes after an attempt with an unknown outcome", async (t) => {
  const lines = captureErrors(t);
  const listDoubtful = () => lines().flatMap((line) => /may be billed already: (.*)/.exec(line)?.slice(1) ?? []);
  const advance = stopClock(t);
  const steps = [
    ["no_leader", 3_600_000],
    ["unknown_outcome", 0],
    ["no_leader", 300_000],
  ];
  const keys = [];
  const node = await startFakeNode(t, ({ url, headers }, response) => {
    if (url.includes("/cancel")) return problem(response, 404, "not_found");
    if (url.startsWith("/check/batch")) return fail(response, "unknown_outcome");
    if (url.startsWith("/check")) return json(response, 200, {});
    const [code, elapsedMs] = steps[keys.push(headers["idempotency-key"]) - 1];
    advance(elapsedMs);
    fail(response, code);
  });
  const client = new Client({ endpoints: [node.endpoint], fallback: "allow", timeoutMs: 60_000 });
  await client.check({ identifier: "perhaps applied", type: "t" });
  await client.check({ identifier: "never sent", type: "t" });
  await waitFor("the report is abandoned", () => listDoubtful().length > 1);
  assert.deepEqual(
    listDoubtful().map((charge) => JSON.parse(charge).identifier),
    ["perhaps applied", "never sent"],
  );
  assert.deepEqual(
    keys.map((key) => keys.indexOf(key)),
    [0, 1, 1],
  );
});

test("usage from an outage is printed to the console if the buffer is full or the cluster rejects it", async (t) => {
  captureErrors(t);
  const lines = t.mock.method(console, "log", () => {}).mock;
  stopClock(t);
  const node = await startFakeNode(t, (_, response, body) => {
    json(response, 200, { results: JSON.parse(body).charges?.map(({ cost }) => ({ status: cost > 1 ? 400 : 200 })) });
  });
  const client = new Client({ endpoints: [node.endpoint], fallback: "allow" });
  // Add the usage to the buffer directly, because making this many checks would take seconds.
  const { reports } = getLimiter(client).fallback;
  for (let index = 0; index <= 100_000; index++) reports.add({ type: "t", identifier: `${index}` }, 1, 5_000);
  reports.add({ type: "t", identifier: "7" }, 2, 5_999);
  await client.flush();
  assert.deepEqual(
    lines.calls.map((call) => JSON.parse(call.arguments[0])),
    [
      { type: "t", identifier: "100000", cost: 1, time: 5_000 },
      { type: "t", identifier: "7", cost: 3, time: 5_999 },
    ],
  );
});

test("a program with undelivered usage exits without waiting, and prints that usage", async () => {
  const program = `
    import { Client } from "tallykeep-client";
    for (const options of [{}, { fetch }]) {
      const client = new Client({ endpoints: ["${await deadEndpoint()}"], fallback: "allow", ...options });
      await client.check({ identifier: "a", type: "t" });
    }`;
  const options = { cwd: new URL(".", import.meta.url), timeout: 60_000 };
  const { stdout } = await promisify(execFile)(process.execPath, ["--input-type=module", "-e", program], options);
  assert.match(stdout, /^({"type":"t","identifier":"a","cost":1,"time":\d+}\n){2}$/);
});
