/** The application's tests, for Jest with its default settings. */

const { once } = require("node:events");
const { TallykeepError } = require("tallykeep-client");

const { app, client } = require("./app.js");

let server;
beforeAll(async () => {
  server = app.listen(0, "127.0.0.1");
  await once(server, "listening");
});
afterAll(() => Promise.all([once(server.close(), "close"), client.close()]));
afterEach(() => jest.useRealTimers());
jest.setTimeout(60_000);

const visit = (path, address) =>
  fetch(`http://127.0.0.1:${server.address().port}${path}`, { headers: { "X-Forwarded-For": address } });

test.each(["/", "/login"])("%s limits each visitor", async (path) => {
  const statuses = [];
  for (const host of [1, 1, 1, 2]) statuses.push((await visit(path, `192.0.2.${host}`)).status);
  expect(statuses).toEqual([200, 200, 429, 200]);
});

test("an order is logged and exported", async () => {
  const entries = await (await visit("/order", "192.0.2.3")).json();
  expect(entries).toMatchObject([{ action: "placed", details: { due: "1970-01-01T00:00:00.000Z" } }]);
  expect(await new Response(await client.export({ format: "csv" })).text()).toContain(entries[0].id);
});

test("a rejected call throws the client's error", async () => {
  await expect(client.check({ identifier: "a", type: "no-policy" })).rejects.toBeInstanceOf(TallykeepError);
});

test("checks are counted under the fake timers of docs/guide/testing.md", async () => {
  jest.useFakeTimers({ doNotFake: ["nextTick", "queueMicrotask", "setImmediate"] });
  const check = { identifier: "a", limits: { requests: 3, windowMs: 3_600_000 } };
  for (const remaining of [2, 1, 0]) {
    expect(await client.check(check)).toMatchObject({ remaining, counted: true });
    jest.advanceTimersByTime(86_400_000);
  }
});

test("the other adapters load", () => {
  expect(require("tallykeep-client/fastify").tallykeepStore).toBeInstanceOf(Function);
  expect(require("tallykeep-client/hono").rateLimit).toBeInstanceOf(Function);
  expect(require("tallykeep-client/nestjs").TallykeepStorage).toBeInstanceOf(Function);
});
