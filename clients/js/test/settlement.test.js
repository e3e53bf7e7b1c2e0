/** Tests how reservations are committed, released and batched. runtimes.test.js checks the resulting bills. */

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import test from "node:test";
import { promisify } from "node:util";

import { Client } from "tallykeep-client";

import { Outbox } from "../dist/transport/outbox.js";
import { stopClock } from "./support/clock.js";
import { captureErrors } from "./support/console.js";
import { ALLOWED, startFakeNode, json, problem } from "./support/fake.js";

const CHECK = { identifier: "a", type: "model" };
const FAILURE = new RangeError("mine");
const times = (length, call) => Array.from({ length }, (_, index) => call(index));
const commitOf = (cost) => ({ reservation: "a", action: "commit", ...(cost !== undefined && { cost }) });
const failedCommitOf = (cost) => ({ ...commitOf(cost), failed: true });

/** Mutes the console. Returns a function that lists the commits that the client has given up. */
function captureReports(t) {
  const lines = captureErrors(t);
  t.mock.method(console, "log", () => {});
  return () =>
    lines().flatMap((line) => {
      const match = /gave up a commit(, which may be billed already)?: (.*)/.exec(line);
      return match ? { ...JSON.parse(match[2]), mayBeBilled: match[1] !== undefined } : [];
    });
}

/**
 * Starts a fake node, and creates a client for it. The node accepts every item of every batch, and uses the request's
 * identifier as the reservation id. A test can delay or replace a response with `intercept(kind, response)`, which the
 * node awaits before responding.
 */
async function setUp(t, intercept = () => {}) {
  const batches = [];
  const node = await startFakeNode(t, async ({ url, headers }, response, body) => {
    if (url.includes("/extend")) return json(response, 200, { expiresInMs: 60_000 });
    const [[kind, items]] = Object.entries(JSON.parse(body));
    batches.push({ kind, items, key: headers["idempotency-key"], itemKeys: JSON.parse(body).idempotencyKeys });
    await intercept(kind, response);
    const accept = (item) => ({ status: 200, ...ALLOWED, reservation: item.identifier ?? "a", state: "any", id: "id" });
    if (!response.headersSent) json(response, 200, { results: items.map(accept) });
  });
  const client = new Client({ endpoints: [node.endpoint], timeoutMs: 60_000, renewReservations: false });
  const listSettlements = () => batches.filter(({ kind }) => kind === "settlements").flatMap(({ items }) => items);
  return { node, client, batches, listSettlements };
}

test("a cost that is recorded after its callback has returned is logged once as not billed", async (t) => {
  const lines = captureErrors(t);
  const { client, listSettlements } = await setUp(t);
  const { reservation } = await client.reserve(CHECK);
  await reservation.run(() => reservation.record(0));
  assert.deepEqual(lines(), []);
  reservation.record(20);
  reservation.record(50);
  assert.deepEqual(listSettlements(), [commitOf(0)]);
  assert.equal(lines().length, 1);
  assert.match(lines()[0], /did not bill the cost 20, .* reservation a /);
});

test("concurrent reservations, settlements and charges are sent in one batch per kind of call", async (t) => {
  const { client, batches, listSettlements } = await setUp(t);
  const results = await Promise.all(times(50, (index) => client.reserve({ ...CHECK, identifier: `${index}` })));
  await Promise.all([
    ...results.map(({ reservation }, index) => (index % 2 ? reservation.release() : reservation.commit(index))),
    ...times(50, () => client.charge(CHECK)),
  ]);
  const sizes = batches.map(({ kind, items }) => `${items.length} ${kind}`);
  assert.deepEqual(sizes.sort(), ["50 charges", "50 reservations", "50 settlements"]);
  assert.deepEqual(listSettlements().slice(2, 4), [
    { reservation: "2", action: "commit", cost: 2 },
    { reservation: "3", action: "release" },
  ]);
});

test("calls with explicit idempotency keys share a batch of their own", async (t) => {
  const { client, batches } = await setUp(t);
  const calls = {
    checks: (options) => client.check({ ...CHECK, ...options }),
    reservations: (options) => client.reserve({ ...CHECK, ...options }),
    charges: (options) => client.charge({ ...CHECK, ...options }),
    entries: (options) => client.log({ type: "t", action: "a" }, options),
  };
  for (const [kind, call] of Object.entries(calls)) {
    await Promise.all([call({}), call({ idempotencyKey: 'a "b"' }), call({}), call({ idempotencyKey: "c" })]);
    const sent = batches.splice(0).map((one) => `${one.items.length} ${one.kind} ${one.itemKeys}`);
    assert.deepEqual(sent.sort(), [`2 ${kind} a "b",c`, `2 ${kind} undefined`]);
  }
});

test("a flood of checks neither drops nor delays the commit of a reservation", async (t) => {
  captureErrors(t);
  const { promise: blocked, resolve: unblock } = Promise.withResolvers();
  const { client, batches } = await setUp(t, (kind) => kind === "checks" && blocked);
  // Long limit names make each check larger, so fewer calls are needed to fill the queue.
  const limits = times(8, (index) => ({ requests: 1, windowMs: 1_000, name: `${index}`.repeat(64) }));
  const check = { identifier: "a".repeat(512), type: "t".repeat(512), limits };
  const flood = times(24_000, () => client.check(check));
  const committed = client.reservation("a").commit(7);
  assert.equal((await flood.at(-1)).counted, false);
  await committed;
  assert.ok(batches.length <= 9, "the flood has four batches in flight in each of two lanes");
  unblock();
  await Promise.all(flood);
});

test("reservation.run commits the recorded cost whether its callback returns or throws", async (t) => {
  const { client, listSettlements } = await setUp(t);
  const named = { tokens: 500, images: 2 };
  for (const [reserved, records, committed] of [
    [undefined, [], undefined],
    [5, [1, 2.5], 3],
    [5, [{ tokens: 1 }], { tokens: 1 }],
    [named, [], undefined],
    [named, [{ tokens: 10 }, { tokens: 40 }], { tokens: 40 }],
    [named, [{ tokens: 10 }, { images: 1 }], { tokens: 10, images: 1 }],
  ]) {
    const run = async (end) =>
      (await client.reserve({ ...CHECK, cost: reserved })).reservation.run(async (reservation) => {
        for (const cost of records) reservation.record(cost);
        return end();
      });
    assert.equal(await run(() => "value"), "value");
    await assert.rejects(
      run(() => Promise.reject(FAILURE)),
      FAILURE,
    );
    assert.deepEqual(listSettlements().slice(-2), [commitOf(committed), failedCommitOf(committed)]);
  }
});

test("reservation.run rethrows the callback's error even if the commit also fails", async (t) => {
  const lines = captureErrors(t);
  let isRejecting = false;
  const { client, listSettlements } = await setUp(t, (kind, response) => {
    if (isRejecting && kind === "settlements") problem(response, 400, "unknown_limit");
  });
  const run = async (work) => (await client.reserve({ ...CHECK, cost: { tokens: 5 } })).reservation.run(work);
  await run((reservation) => void reservation.release());
  await client.flush();
  isRejecting = true;
  await assert.rejects(
    run((reservation) => reservation.commit({ typo: 1 }).catch(() => Promise.reject(FAILURE))),
    FAILURE,
  );
  const released = { reservation: "a", action: "release" };
  assert.deepEqual(listSettlements(), [released, commitOf({ typo: 1 }), failedCommitOf()]);
  assert.match(lines().join(), /gave up a commit: .*the commit failed: 400/);
});

test("reservation.run keeps its result, and reports every rejected commit with its customer and costs", async (t) => {
  const listReports = captureReports(t);
  let rejection;
  const { client } = await setUp(t, (kind, response) => kind === "settlements" && problem(response, ...rejection));
  const check = { ...CHECK, cost: { tokens: 9 } };
  const unbilled = { cost: 7, reason: "the commit failed: 400 detail of unknown_limit" };
  for (const [status, code, mayBeBilled, commit] of [
    [400, "unknown_limit", false, { ...commitOf(), unbilled }],
    [404, "unknown_reservation", true, commitOf(7)],
  ]) {
    rejection = [status, code];
    const { reservation } = await client.reserve(check);
    reservation.record(7);
    assert.equal(await reservation.run(() => "served"), "served");
    const reason = `the commit failed: ${status} detail of ${code}`;
    assert.deepEqual(listReports().at(-1), { ...commit, reserved: [check], reason, mayBeBilled });
  }
  assert.equal(listReports().length, 2);
});

test("run commits again without a cost if the node does not name the rejected limit, even after an outage", async (t) => {
  const lines = captureErrors(t);
  const down = [503, "no_leader", { "Retry-After": "600" }];
  const failures = [down, [400, "unknown_limit"], down];
  const { client, listSettlements } = await setUp(t, (kind, response) => {
    if (kind !== "settlements") return;
    assert.doesNotMatch(lines().join(), /Billed/);
    if (failures.length > 0) problem(response, ...failures.shift());
  });
  const { reservation } = await client.reserve({ ...CHECK, cost: { tokens: 9 } });
  const cost = { tokens: 2, typo: 1 };
  await reservation.run(async () => {
    reservation.record(cost);
    await client.close();
  });
  assert.deepEqual(listSettlements(), [cost, cost, undefined, undefined].map(failedCommitOf));
  assert.match(
    lines().find((line) => line.includes("Billed")),
    /Billed: nothing.* Not billed: {"tokens":2,"typo":1}.*"model".*detail of unknown_limit$/,
  );
});

test("a commit that does not fit into the resend queue is logged, and the log says whether it may be billed", async (t) => {
  const listReports = captureReports(t);
  // Filling the queue with real commits would take seconds.
  t.mock.getter(Outbox.prototype, "size", () => 100_001);
  for (const code of ["no_leader", "unknown_outcome"]) {
    const { client } = await setUp(t, (_, response) => problem(response, 503, code, { "Retry-After": "600" }));
    await client.reservation("a").run(() => {});
  }
  assert.deepEqual(
    listReports().map(({ mayBeBilled }) => mayBeBilled),
    [false, true],
  );
});

test("an unanswered commit is still resent after an hour", async (t) => {
  const listReports = captureReports(t);
  const advance = stopClock(t);
  const { client, batches } = await setUp(t, (_, response) => {
    if (batches.length < 3) problem(response, 503, "unknown_outcome", { "Retry-After": "600" });
  });
  await client.reservation("a").run(() => {});
  advance(3_600_000);
  await client.flush();
  assert.deepEqual([batches.length, listReports()], [3, []]);
});

test("a reservation's commit is still sent after the caller aborts its signal", async (t) => {
  const { client, listSettlements } = await setUp(t);
  const promises = [];
  const ctx = { waitUntil: (promise) => promises.push(promise) };
  for (const wait of [() => Promise.all(promises), () => client.flush()]) {
    const abort = new AbortController();
    const { reservation } = await client.reserve({ ...CHECK, signal: abort.signal, ctx });
    const before = listSettlements().length;
    reservation.record(3);
    void reservation.commit();
    abort.abort();
    await wait();
    assert.deepEqual(listSettlements().slice(before), [commitOf(3)]);
  }
});

test("the client releases a reservation that is granted after the caller has aborted the reserve call", async (t) => {
  const abort = new AbortController();
  const { client, listSettlements } = await setUp(t, () => abort.abort(FAILURE));
  await assert.rejects(client.reserve({ ...CHECK, signal: abort.signal }), FAILURE);
  await client.flush();
  assert.deepEqual(listSettlements(), [{ reservation: "a", action: "release" }]);
});

test("aborting a reserve call with an explicit idempotency key does not release the reservation", async (t) => {
  const abort = new AbortController();
  const { client, listSettlements } = await setUp(t, () => abort.abort(FAILURE));
  await assert.rejects(client.reserve({ ...CHECK, signal: abort.signal, idempotencyKey: "k" }), FAILURE);
  await client.reserve({ ...CHECK, idempotencyKey: "k" });
  await client.flush();
  assert.deepEqual(listSettlements(), []);
});

test("close commits the cost recorded so far by a running reservation.run callback, but flush does not", async (t) => {
  const { client, listSettlements } = await setUp(t);
  const { reservation } = await client.reserve({ ...CHECK, cost: { tokens: 9, images: 1 } });
  await reservation.run(async () => {
    reservation.record({ tokens: 2 });
    await client.flush();
    assert.deepEqual(listSettlements(), []);
    await client.close();
    assert.equal(listSettlements().length, 1);
  });
  assert.deepEqual(listSettlements(), [failedCommitOf({ tokens: 2 })]);
});

test("reservation.run returns its result during an outage, and the commit is resent later", async (t) => {
  let isDown = true;
  const { client, batches, listSettlements } = await setUp(t, (_, response) => {
    if (isDown) problem(response, 503, "no_leader", { "Retry-After": "600" });
  });
  const work = (reservation) => reservation.record(7) ?? "served";
  assert.equal(await client.reservation("a").run(work), "served");
  isDown = false;
  batches.length = 0;
  await client.flush();
  assert.deepEqual(listSettlements(), [commitOf(7)]);
});

test("a commit that fails during an outage is resent until flush times out", async (t) => {
  captureErrors(t);
  const lines = t.mock.method(console, "log", () => {}).mock;
  const advance = stopClock(t);
  let isDown = true;
  const { client, batches, listSettlements } = await setUp(t, (_, response) => {
    if (isDown) problem(response, 503, "no_leader", { "Retry-After": "600" });
  });
  const reservation = client.reservation("a");
  await assert.rejects(reservation.commit(7), { retryable: true });
  await assert.rejects(reservation.release(), { retryable: true });
  isDown = false;
  batches.length = 0;
  await client.flush();
  assert.deepEqual([listSettlements(), lines.callCount()], [[commitOf(7)], 0]);

  isDown = true;
  await assert.rejects(client.reservation("a").commit(8), { retryable: true });
  const flushed = client.flush();
  advance(61_000);
  await flushed;
  assert.deepEqual(
    lines.calls.map((call) => JSON.parse(call.arguments[0])),
    [commitOf(8)],
  );
});

test("a pending commit is sent before a normal exit, and printed to the console on process.exit", async (t) => {
  const { node, listSettlements } = await setUp(t);
  const run = async (end) => {
    const program = `
      import { Client } from "tallykeep-client";
      new Client({ endpoints: ["${node.endpoint}"], timeoutMs: 60_000 }).reservation("a").commit(7); ${end}`;
    const options = { cwd: new URL(".", import.meta.url) };
    return (await promisify(execFile)(process.execPath, ["--input-type=module", "-e", program], options)).stdout;
  };
  assert.deepEqual(await Promise.all([run(""), run("process.exit();")]), ["", `${JSON.stringify(commitOf(7))}\n`]);
  assert.deepEqual(listSettlements(), [commitOf(7)]);
});

test("an explicit commit that gets a 401 or 404 is reported, and run sends no second commit", async (t) => {
  const listReports = captureReports(t);
  for (const rejection of [
    [401, "unauthorized"],
    [404, "unknown_reservation"],
  ]) {
    const reject = (kind, response) => kind === "settlements" && problem(response, ...rejection);
    const { client, listSettlements } = await setUp(t, reject);
    const { reservation } = await client.reserve(CHECK);
    await assert.rejects(
      reservation.run(() => reservation.commit({ tokens: 1800 })),
      { status: rejection[0] },
    );
    assert.deepEqual(listSettlements(), [commitOf({ tokens: 1800 })]);
  }
  assert.deepEqual(
    listReports().map(({ cost, reserved }) => [cost.tokens, reserved[0].identifier]),
    times(2, () => [1800, "a"]),
  );
});
