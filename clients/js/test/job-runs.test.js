/** Tests the runs of a queued job with a fake node. The scenarios test them with a cluster. */

import assert from "node:assert/strict";
import test from "node:test";

import { Client, ReservationError } from "tallykeep-client";

import { captureErrors } from "./support/console.js";
import { json, problem, startFakeNode } from "./support/fake.js";
import { waitFor } from "./support/wait.js";

const EXPIRED = [409, "reservation_expired"];
const SETTLED = [409, "reservation_settled"];
const OUTAGE = [503, "no_leader"];
const SUCCESS = { expiresInMs: 600_000, results: [{ status: 200, state: "committed" }] };

/** Creates a client whose node selects an error or a body from `responses`, by the last segment of the path. */
async function setUp(t, responses, options) {
  const calls = [];
  const node = await startFakeNode(t, ({ url }, response) => {
    calls.push(/(\w+)\?/.exec(url)[1]);
    const selected = responses[calls.at(-1)] ?? SUCCESS;
    if (Array.isArray(selected)) problem(response, ...selected, { "Retry-After": "600" });
    else json(response, 200, selected);
  });
  return { calls, client: new Client({ endpoints: [node.endpoint], timeoutMs: 60_000, ...options }) };
}

test("a job's run throws a retryable denial if the cluster cannot confirm its reservation now", async (t) => {
  for (const [fallback, responses] of [
    [undefined, { extend: EXPIRED, confirm: OUTAGE }],
    ["deny", { extend: OUTAGE }],
    ["deny", { extend: EXPIRED, confirm: OUTAGE }],
    ["allow", { extend: EXPIRED, confirm: [507, "reservations_full"] }],
    ["allow", { extend: SETTLED, job: OUTAGE }],
  ]) {
    const { client } = await setUp(t, responses, { fallback, renewReservations: false });
    const error = await client
      .reservation("job")
      .run(assert.fail)
      .catch((thrown) => thrown);
    assert.ok(error instanceof ReservationError);
    assert.deepEqual([error.reason, error.result.reason, error.retryable], ["denied", "outage", true]);
  }
});

test('a job that the fallback "allow" starts confirms its expired reservation afterwards', async (t) => {
  captureErrors(t);
  const responses = { extend: OUTAGE };
  const { client, calls } = await setUp(t, responses, { fallback: "allow" });
  await client.reservation("job").run(() => {
    responses.extend = EXPIRED;
    return waitFor("the reservation is confirmed", () => calls.includes("confirm"));
  });
  assert.equal(calls.at(-1), "batch");
});

test("the fallback does not hide a wrong token", async (t) => {
  const { client } = await setUp(t, { extend: [401, "unauthorized"] });
  await assert.rejects(client.reservation("job").run(assert.fail), { status: 401 });
});

test("close leaves the reservation of a running job open, and a later success commits it", async (t) => {
  const { client, calls } = await setUp(t, {});
  await client.reservation("job").run(async () => {
    await client.close();
    assert.deepEqual(calls, ["extend"]);
  });
  assert.deepEqual(calls, ["extend", "batch"]);
});

test("a late commit is reported, unless another run has billed the job", async (t) => {
  captureErrors(t);
  const { mock } = t.mock.method(console, "log", () => {});
  for (const [state, reports] of Object.entries({ committed: 0, released: 1 })) {
    const { client } = await setUp(t, { batch: SETTLED, job: { state } });
    await client.reservation("job").run(() => {});
    assert.equal(mock.callCount(), reports);
  }
});

test("run reports a reservation that was committed as failed as released", async (t) => {
  captureErrors(t);
  const { mock } = t.mock.method(console, "log", () => {});
  const responses = { batch: SETTLED, job: { state: "committed", failed: true } };
  const { client } = await setUp(t, responses);
  await client.reservation("job").run(() => {});
  assert.equal(mock.callCount(), 1);
  responses.extend = SETTLED;
  await assert.rejects(client.reservation("job").run(assert.fail), { reason: "released" });
});

test("a running job keeps confirming its reservation after a denial", async (t) => {
  const responses = { extend: { expiresInMs: 1 }, confirm: [507, "reservations_full"] };
  const { client, calls } = await setUp(t, responses);
  await client.reservation("job").run(() => {
    responses.extend = EXPIRED;
    return waitFor("the confirmation is repeated", () => calls.filter((call) => call === "confirm").length > 1);
  });
});
