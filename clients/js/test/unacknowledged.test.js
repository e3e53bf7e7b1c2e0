/** Tests the release of reservations that the cluster may have made without a response. */

import assert from "node:assert/strict";
import test from "node:test";

import { Client } from "tallykeep-client";

import { getLimiter } from "../dist/client.js";
import { UnacknowledgedCalls } from "../dist/limits/unacknowledged.js";
import { stopClock } from "./support/clock.js";
import { captureErrors } from "./support/console.js";
import { ALLOWED, json, problem, startFakeNode } from "./support/fake.js";
import { waitFor } from "./support/wait.js";

const CHECK = { identifier: "a", type: "model" };
const EXPIRED_IDS = { expired: undefined, "expired with id": "old" };

/** Creates a client whose first request gets a 503. The node accepts later items, except those in `EXPIRED_IDS`. */
async function setUp(t, fallback, code = "unknown_outcome", retryAfter = "600") {
  const lines = captureErrors(t);
  const decide = ({ identifier = "list", ttlMs }) =>
    identifier in EXPIRED_IDS && ttlMs
      ? { status: 409, code: "reservation_expired", expiredReservation: EXPIRED_IDS[identifier] }
      : { status: 200, ...ALLOWED, reservation: identifier, state: "any" };
  const { endpoint, requests } = await startFakeNode(t, ({ url }, response, body) => {
    if (requests.length === 1) return problem(response, 503, code, { "Retry-After": retryAfter });
    json(response, 200, url.includes("/batch") ? { results: Object.values(JSON.parse(body))[0].map(decide) } : ALLOWED);
  });
  return {
    client: new Client({ endpoints: [endpoint], timeoutMs: 60_000, fallback }),
    requests,
    lines,
    listItems: (kind) => requests.flatMap(({ body }) => JSON.parse(body)[kind] ?? []),
    countLogged: () => lines().filter((line) => line.includes("could not release")).length,
  };
}

test("unacknowledged reservations of denied and cancelled calls are resent with their key, and released", async (t) => {
  const { client, requests, listItems } = await setUp(t, "deny");
  const abort = new AbortController();
  const calls = Promise.allSettled([
    client.reserve({ ...CHECK, signal: abort.signal }),
    client.reserve({ ...CHECK, identifier: "b", waitMs: 100 }),
    client.reserveAll({ checks: [CHECK] }),
  ]);
  abort.abort();
  await calls;
  await client.close();
  assert.deepEqual(requests[1], requests[0]);
  assert.deepEqual(
    listItems("settlements"),
    ["a", "b", "list"].map((reservation) => ({ reservation, action: "release" })),
  );
});

test("a reservation is not resent if it was not applied, or if the caller chose the idempotency key", async (t) => {
  for (const [code, idempotencyKey] of [["no_leader"], ["unknown_outcome", "own"]]) {
    const { client, requests } = await setUp(t, "deny", code);
    await client.reserve({ ...CHECK, idempotencyKey });
    await client.close();
    assert.equal(requests.length, 1);
  }
});

test("usage that the fallback allowed is billed, unless its reservation was charged on expiry", async (t) => {
  t.mock.method(console, "log", () => {});
  const { client, listItems, countLogged } = await setUp(t, "allow");
  const work = async (identifier, onExpiry, cost) =>
    (await client.reserve({ ...CHECK, identifier, onExpiry })).reservation.commit(cost);
  await Promise.all([
    work("a", "release", 1),
    work("b", "charge", 2),
    work("expired", "release", 3),
    work("expired", "charge", 4),
  ]);
  await client.close();
  const costs = listItems("charges").map(({ cost }) => cost);
  assert.deepEqual([costs.sort(), listItems("settlements").length, countLogged()], [[1, 2, 3], 2, 1]);
});

test("an unreleased reservation and its cost are logged when its idempotency key expires", async (t) => {
  const advance = stopClock(t);
  const { mock } = t.mock.method(console, "log", () => {});
  const { client, requests, lines, countLogged } = await setUp(t, "allow");
  const { reservation } = await client.reserve({ ...CHECK, onExpiry: "charge" });
  await reservation.commit(700);
  advance(1000 * /ttl=(\d+)/.exec(requests[0].headers["idempotency-key"])[1]);
  await waitFor("the reservation is logged", countLogged);
  assert.match(lines().at(-1), /may be billed already: .*"cost":700/);
  assert.equal(mock.callCount(), 0, "a bare line would be replayed");
  assert.equal(requests.length, 1);
});

test("an unacknowledged reservation that does not fit into the queue is logged", async (t) => {
  const { client, countLogged } = await setUp(t, "deny");
  const { route, settlements } = getLimiter(client);
  const unacknowledged = new UnacknowledgedCalls(route, settlements);
  const add = (count) => {
    const calls = Array(count).fill({ isReservation: true, options: {} });
    unacknowledged.addReservations(route.buildBatch("reservations", ""), calls, performance.now());
  };
  add(100_000);
  add(1);
  assert.equal(countLogged(), 1);
  unacknowledged.outbox.delete(unacknowledged.outbox.list()[0]);
});

for (const [retry, retryAfter] of Object.entries({ foreground: "0", background: "600" })) {
  test(`a ${retry} retry releases an expired reservation, or logs the cost if its id is unknown`, async (t) => {
    const { client, lines, listItems, countLogged } = await setUp(t, "allow", "unknown_outcome", retryAfter);
    const work = async (identifier, cost) =>
      (await client.reserve({ ...CHECK, identifier, onExpiry: "charge" })).reservation.commit(cost);
    await Promise.all([work("expired with id", 1), work("expired", 2)]);
    await client.close();
    assert.deepEqual(listItems("settlements"), [{ reservation: "old", action: "release" }]);
    const billed = listItems("charges").map(({ cost }) => cost);
    const logged = lines().flatMap(
      (line) => /may be billed already: .*"cost":(\d+)/.exec(line)?.slice(1).map(Number) ?? [],
    );
    assert.deepEqual([billed, logged, countLogged()], [[1], [2], 1]);
  });
}

test("an expired reservation is not released if the caller chose the idempotency key", async (t) => {
  const { client, listItems } = await setUp(t, "deny", "unknown_outcome", "0");
  const reserved = client.reserve({ ...CHECK, identifier: "expired with id", idempotencyKey: "own" });
  await assert.rejects(reserved, { code: "reservation_expired" });
  await client.close();
  assert.deepEqual(listItems("settlements"), []);
});
