/** Tests queries and exports of the audit log. */

import assert from "node:assert/strict";
import test from "node:test";

import { Client } from "tallykeep-client";

import { startFakeNode, json, problem } from "./support/fake.js";
import { installCluster } from "./support/installed.js";

const cluster = await installCluster(test);

const textOf = (stream) => new Response(stream).text();

const queryEntries = async (client, filter) => (await client.query(filter)).entries;

test("an export asks for no compression, which would slow it down on a fast network", async (t) => {
  const node = await startFakeNode(t, (_, response) => response.end("{}"));
  const client = new Client({ endpoints: [node.endpoint], timeoutMs: 60_000 });
  assert.equal(await textOf(await client.export()), "{}");
  assert.equal(node.requests[0].headers["accept-encoding"], "identity");
});

test("an undefined or null value is rejected where it would select more than the caller meant", async () => {
  const client = new Client({ url: cluster.url });
  const account = { type: "api", identifier: "u" };
  for (const unset of [undefined, null]) {
    const calls = [
      () => client.query({ tenant: unset }),
      () => client.query({ details: { "order.id": unset } }),
      () => client.export({ userId: unset }),
      () => client.queryUsage({ type: unset }),
      () => client.reset({ ...account, limit: unset }),
      () => client.revokeGrant({ ...account, id: "paid", amount: unset }),
      () => client.changeTerms({ ...account, plan: unset }),
    ];
    for (const call of calls) await assert.rejects(call, { name: "TypeError", message: /must not be/ }, String(call));
  }
  const grant = { ...account, limit: "tokens", id: "paid", amount: 1, expiresTime: Date.parse("never") };
  await assert.rejects(client.grant(grant), /expiresTime must be a valid Date/);
});

test("audit queries and exports return only the entries that match every filter", async (t) => {
  const client = new Client({ url: cluster.url, timeoutMs: 60_000 });
  const common = { type: "login", action: "failed", userId: "alice", ip: "1.2.3.4" };
  const others = ["type", "action", "userId", "ip"].map((member) => ({ ...common, [member]: "other" }));
  const logged = [common, ...others, common].map((entry, index) =>
    client.logInBackground({ ...entry, details: { index } }),
  );
  const ids = (await Promise.all(logged)).map(({ id }) => id);

  const newest = await client.query({ limit: 4 });
  assert.deepEqual(
    newest.entries.map(({ id }) => id),
    ids.slice(2).reverse(),
  );
  const rest = await client.query({ limit: 4, cursor: newest.cursor });
  assert.deepEqual([rest.entries.map(({ id }) => id), rest.cursor], [ids.slice(0, 2).reverse(), undefined]);

  const [{ timestamp, writtenBy }] = rest.entries.slice(-1);
  for (const [name, value] of Object.entries(common)) {
    const indexes = (await queryEntries(client, { [name]: value, order: "asc" })).map(({ details }) => details.index);
    assert.deepEqual(
      indexes,
      [0, 1, 2, 3, 4, 5].filter((index) => (others[index - 1] ?? common)[name] === value),
      name,
    );
  }
  const filter = { ...common, startTime: timestamp, endTime: Date.now() + 60_000 };
  assert.deepEqual(await queryEntries(client, filter), [
    { id: ids[5], timestamp: newest.entries[0].timestamp, writtenBy, ...common, details: { index: 5 } },
    { id: ids[0], timestamp, writtenBy, ...common, details: { index: 0 } },
  ]);
  assert.deepEqual(await queryEntries(client, { endTime: timestamp - 1 }), []);

  const lines = (await textOf(await client.export({ format: "ndjson", ...filter }))).trimEnd().split("\n");
  assert.deepEqual(
    lines.map((line) => JSON.parse(line).id),
    [ids[5], ids[0]],
  );
  assert.equal(JSON.parse(await textOf(await client.export({ format: "json" }))).count, 6);
  assert.match(
    await textOf(await client.export({ format: "csv", ...filter, order: "asc" })),
    new RegExp(`^id,[^]*${ids[0]}[^]*${ids[5]}`),
  );
});

test("a query filtered by a list of types and a details field returns only entries matching both", async (t) => {
  const client = new Client({ url: cluster.url, timeoutMs: 60_000 });
  for (const type of ["a", "b", "c"]) {
    for (const id of [1, 2])
      await client.logInBackground({ type, action: "x", details: { order: { id }, note: `${type}\n` } });
  }
  const filter = { type: ["a", "c"], details: { "order.id": 2 } };
  const { entries } = await client.query(filter);
  assert.equal(entries.map(({ type }) => type).join(), "c,a");
  assert.deepEqual(JSON.parse(await textOf(await client.export({ format: "json", ...filter }))).entries, entries);
  assert.equal((await client.query({ type: ["b"] })).entries.length, 2);
  const exported = await client.export({ format: "json", contains: "b\n", writtenBy: entries[0].writtenBy });
  assert.equal(JSON.parse(await textOf(exported)).count, 2);
  const countMatches = async (ignoreCase) => (await client.query({ contains: "B\n", ignoreCase })).entries.length;
  assert.deepEqual([await countMatches(false), await countMatches(true)], [0, 2]);
  const refined = { typePrefix: ["a", "b"], exclude: { type: "a", details: { "order.id": 1 } } };
  const remaining = (await client.query(refined)).entries;
  assert.equal(remaining.map(({ type, details }) => type + details.order.id).join(), "b2");
  assert.deepEqual(JSON.parse(await textOf(await client.export(refined))).entries, remaining);
  for (const exclude of [7, { userId: undefined }, { details: { id: undefined } }]) {
    await assert.rejects(client.query({ exclude }), TypeError);
    await assert.rejects(client.export({ exclude }), TypeError);
  }
  for (const type of [[], null]) await assert.rejects(client.export({ format: "json", type }), TypeError);
  await assert.rejects(client.export("csv"), TypeError);
});

test("a query for the original user id finds an entry whose user id was escaped or truncated", async (t) => {
  const client = new Client({ url: cluster.url, timeoutMs: 60_000 });
  for (const userId of ["a b&c=é+", "mallory\n", "\ud800", "x".repeat(600)]) {
    const { id } = await client.logInBackground({ type: "login", action: "failed", userId });
    assert.deepEqual(
      (await client.query({ userId })).entries.map((entry) => entry.id),
      [id],
      userId,
    );
    assert.match(await textOf(await client.export({ format: "csv", userId })), new RegExp(`\r\n${id},`), userId);
  }
});

test("queries and exports preserve every digit of a number", async (t) => {
  const client = new Client({ url: cluster.url, timeoutMs: 60_000 });
  // A JavaScript number represents each of these values without losing digits.
  const kept = [
    "0",
    "-0",
    "0.0",
    "7",
    "-1.50",
    "10.50",
    "1e3",
    "1E+3",
    "100000000000000000000000",
    "9007199254740991",
    "9007199254740992",
    "0.30000000000000004",
    "1.7976931348623157e308",
    "5e-324",
    "123456789012345.000",
    "0.000000100000000000000",
  ];
  const lost = [
    "9007199254740993",
    "-12345678901234567890",
    "0.1234567890123456789",
    "3.14159265358979323846",
    "1e400",
    "1e-400",
    "123456789012345678e-3",
    `1${"0".repeat(100_000)}1`,
  ];
  const details = `{"kept":[${kept}],"lost":[${lost}],"text":"1e400 \\" 12345678901234567890","12345678901234567890":1}`;
  const quotes = '"'.repeat(200_000);
  const body = `{"type":"a","action":"b","details":${details},"quotes":${JSON.stringify(quotes)}}`;
  assert.equal((await cluster.fetch("/log", { method: "POST", body })).status, 200);
  const [entry] = (await client.query()).entries;
  assert.deepEqual(entry.details, {
    kept: kept.map(Number),
    lost,
    text: '1e400 " 12345678901234567890',
    "12345678901234567890": 1,
  });
  assert.equal(entry.quotes, quotes);
  // An export contains the numbers exactly as they were logged.
  assert.ok((await textOf(await client.export({ format: "ndjson" }))).includes(`[${lost}]`));
});

test("a query is retried on the next node if a large response is truncated or stalls", async (t) => {
  const page = { entries: [{ id: "a", details: { text: "x".repeat(3_000_000) } }] };
  const healthy = await startFakeNode(t, (_, response) => json(response, 200, page));
  for (const end of [(response) => response.destroy(), () => {}]) {
    const broken = await startFakeNode(t, (_, response) => {
      response.write(JSON.stringify(page).slice(0, 2_000_000), () => end(response));
    });
    const client = new Client({ endpoints: [broken.endpoint, healthy.endpoint], timeoutMs: 60_000 });
    assert.deepEqual(await client.query(), page);
    const alone = new Client({ endpoints: [broken.endpoint], timeoutMs: 1_000 });
    await assert.rejects(alone.query(), { name: "TallykeepError", retryable: true });
  }
});

test("query and export throw a TallykeepError on a 403 and on an HTML error page", async (t) => {
  const createClient = async (handler) => new Client({ endpoints: [(await startFakeNode(t, handler)).endpoint] });
  const forbidden = await createClient((_, response) => problem(response, 403, "scope_missing"));
  const foreign = await createClient((_, response) => response.writeHead(404).end(`<h1 class="${"a".repeat(1_000)}`));
  for (const [name, call] of [
    ["query", (client) => client.query()],
    ["export", (client) => client.export({ format: "csv" })],
  ]) {
    const message = `the ${name} failed: 403 detail of scope_missing`;
    await assert.rejects(call(forbidden), { name: "TallykeepError", message, status: 403, code: "scope_missing" });
    await assert.rejects(call(foreign), { name: "TallykeepError", message: /is the endpoint a tallykeep node/ });
  }
  const breaking = await createClient((request, response) => {
    response.write("id,timestamp\r\n", () => request.socket.destroy());
  });
  await assert.rejects(async () => textOf(await breaking.export({ format: "csv" })));
});

test("an export reports the time before which entries have expired", async (t) => {
  const node = await startFakeNode(t, (_, response) => response.writeHead(200, { "x-expired-until": "17" }).end("{}"));
  const exported = await new Client({ endpoints: [node.endpoint] }).export();
  assert.deepEqual([exported.expiredUntil, exported.archivedUntil], [17, undefined]);
  assert.equal(await textOf(exported), "{}");
});
