/** Tests custom-named Durable Object bindings against a real node. The API tokens are restricted to those bindings. */

import assert from "node:assert/strict";
import { mkdtemp, readFile, rm, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import test from "node:test";

import { Client, durableObjects, rateLimitBinding } from "tallykeep-client";

import { installCluster } from "./support/installed.js";

const LIMIT = { requests: 10, windowMs: 600_000 };
const TEAM = { limiterBinding: "LIMITS", logBinding: "LOG", scriptName: "shop" };
const BINDINGS = {
  LIMITS: { className: "RateLimiter", scriptName: "shop" },
  LOG: { className: "AuditLogger", scriptName: "shop" },
};

test("a client whose API token is restricted to custom Durable Object bindings can check limits and log there", async (t) => {
  const directory = await mkdtemp(join(tmpdir(), "tallykeep-bindings-"));
  t.after(() => rm(directory, { recursive: true, force: true }));
  const wrangler = join(directory, "wrangler.toml");
  const tables = Object.entries(BINDINGS).map(([name, { className, scriptName }]) => {
    return `\n[[durable_objects.bindings]]\nname = "${name}"\nclass_name = "${className}"\nscript_name = "${scriptName}"\n`;
  });
  await writeFile(
    wrangler,
    (await readFile(new URL("../../../cluster/wrangler.toml", import.meta.url), "utf8")) + tables.join(""),
  );
  const cluster = await installCluster(t, 1, "--wrangler", wrangler);
  const connect = async (name, fields, options) => {
    const response = await cluster.fetch("/admin/tokens", {
      method: "POST",
      headers: { "Content-Type": "application/json" },
      body: JSON.stringify({ name, ...fields }),
    });
    const { token } = await response.json();
    return new Client({ url: cluster.url, token, fallback: "deny", timeoutMs: 60_000, ...options });
  };
  const defaultClient = await connect("guide", { scopes: ["check", "read"] });

  await t.test("a token restricted to a name prefix can use only limiters with that prefix", async () => {
    const client = await connect("limits", { scopes: ["check"], bindings: ["LIMITS"], namePrefixes: ["a:"] }, TEAM);
    const subject = { identifier: "bob\ufffd", type: "a" };
    const check = { ...subject, limits: LIMIT };
    const [own, other] = await Promise.allSettled(["a", "b"].map((type) => client.check({ ...check, type })));
    assert.deepEqual([own.value.remaining, other.reason.code], [9, "name_not_allowed"]);
    assert.equal((await client.checkAll({ checks: [check] })).remaining, 8);
    await (await client.reserve(check)).reservation.commit(3);
    assert.equal((await client.charge(check)).remaining, 4);
    assert.deepEqual(await client.refund({ ...subject, amount: 2 }), { refunded: 2 });
    const stub = durableObjects({ client, bindings: BINDINGS }).LIMITS.getByName(`a:${subject.identifier}`);
    assert.equal((await stub.count(LIMIT, { key: subject.identifier })).remaining, 5);
    assert.equal((await defaultClient.check({ ...check, cost: 0 })).remaining, 10);
    await client.reset(subject);
    assert.equal((await client.check(check)).remaining, 9);
  });

  await t.test(
    "audit entries written to a custom binding can be read from it, but not from the default binding",
    async () => {
      const client = await connect("log", { scopes: ["log", "read"], bindings: ["LOG"] }, TEAM);
      const id = await client.log({ type: "order", action: "paid" });
      assert.deepEqual(
        (await client.query()).entries.map((entry) => entry.id),
        [id],
      );
      assert.match(await new Response(await client.export({ format: "csv" })).text(), new RegExp(`\r\n${id},`));
      assert.deepEqual((await defaultClient.query({ type: "order" })).entries, []);
    },
  );
});

test("a node serves a ratelimit binding from a wrangler file that declares no Durable Objects", async (t) => {
  const directory = await mkdtemp(join(tmpdir(), "tallykeep-bindings-"));
  t.after(() => rm(directory, { recursive: true, force: true }));
  const wrangler = join(directory, "wrangler.toml");
  const table = '[[ratelimits]]\nname = "RATE_LIMITER"\nnamespace_id = "1001"\nsimple = { limit = 1, period = 60 }\n';
  await writeFile(wrangler, `name = "gate"\n${table}`);
  const { url } = await installCluster(t, 1, "--wrangler", wrangler);
  const client = new Client({ url, scriptName: "gate", fallback: "deny", timeoutMs: 60_000 });
  const options = { namespaceId: "1001", simple: { limit: 1, period: 60 } };
  const limiter = rateLimitBinding(client, options);
  for (const success of [true, false]) assert.deepEqual(await limiter.limit({ key: "a" }), { success });
  assert.throws(() => rateLimitBinding(durableObjects({ client }).RATE_LIMITER, options), /must be a Client/);
});
