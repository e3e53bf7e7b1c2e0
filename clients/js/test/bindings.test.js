/** Other bindings than the guide's, and tokens that are restricted to them, on a real node. */

import assert from "node:assert/strict";
import { mkdtemp, readFile, rm, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import test from "node:test";

import {
  chargeRateLimit,
  checkRateLimit,
  checkRateLimits,
  durableObjects,
  exportAudit,
  logAudit,
  queryAudit,
  refundRateLimit,
  reserveRateLimit,
  resetRateLimit,
} from "tallykeep-client";

import { installCluster } from "./support/installed.js";

const CONFIG = { requests: 10, windowMs: 600_000 };
const BINDINGS = {
  LIMITS: { className: "RateLimiter", scriptName: "shop" },
  LOG: { className: "AuditLogger", scriptName: "shop" },
};

test("bindings of a team", async (t) => {
  const folder = await mkdtemp(join(tmpdir(), "tallykeep-bindings-"));
  t.after(() => rm(folder, { recursive: true, force: true }));
  const wrangler = join(folder, "wrangler.toml");
  const tables = Object.entries(BINDINGS).map(([name, { className, scriptName }]) => {
    return `\n[[durable_objects.bindings]]\nname = "${name}"\nclass_name = "${className}"\nscript_name = "${scriptName}"\n`;
  });
  await writeFile(
    wrangler,
    (await readFile(new URL("../../../cluster/wrangler.toml", import.meta.url), "utf8")) + tables.join(""),
  );
  const cluster = await installCluster(t, 1, "--wrangler", wrangler);
  const connect = async (name, members, bindings) => {
    const answer = await cluster.fetch("/admin/tokens", {
      method: "POST",
      headers: { "Content-Type": "application/json" },
      body: JSON.stringify({ name, ...members }),
    });
    const { token } = await answer.json();
    return durableObjects({ url: cluster.url, token, bindings, fallback: "deny", timeoutMs: 60_000 });
  };
  const guide = await connect("guide", { scopes: ["check", "read"] });

  await t.test("a token with a prefix can use all limiter functions, and another name fails alone", async () => {
    const { LIMITS } = await connect(
      "limits",
      { scopes: ["check"], bindings: ["LIMITS"], namePrefixes: ["a:"] },
      BINDINGS,
    );
    const env = { RATE_LIMITER: LIMITS };
    const identifier = "bob\ufffd";
    const check = { identifier, type: "a", config: CONFIG };
    const [own, other] = await Promise.allSettled(
      ["a", "b"].map((type) => checkRateLimit(env, identifier, type, CONFIG)),
    );
    assert.deepEqual([own.value.remaining, other.reason.code], [9, "name_not_allowed"]);
    assert.equal((await checkRateLimits(env, [check])).remaining, 8);
    await (await reserveRateLimit(env, check)).reservation.commit(3);
    assert.equal((await chargeRateLimit(env, identifier, "a", CONFIG)).remaining, 4);
    assert.deepEqual(await refundRateLimit(env, identifier, "a", 2), { refunded: 2 });
    assert.equal((await LIMITS.getByName(`a:${identifier}`).count(CONFIG, { key: identifier })).remaining, 5);
    assert.equal((await checkRateLimit(guide, identifier, "a", CONFIG, 0)).remaining, 10);
    await resetRateLimit(env, identifier, "a");
    assert.equal((await checkRateLimit(env, identifier, "a", CONFIG)).remaining, 9);
  });

  await t.test("its log is written and read", async () => {
    const env = { AUDIT_LOGGER: (await connect("log", { scopes: ["log", "read"], bindings: ["LOG"] }, BINDINGS)).LOG };
    const { id } = await logAudit(env, { type: "order", action: "paid" });
    assert.deepEqual(
      (await queryAudit(env)).entries.map((entry) => entry.id),
      [id],
    );
    assert.match(await new Response(await exportAudit(env, "csv")).text(), new RegExp(`\r\n${id},`));
    assert.deepEqual((await queryAudit(guide, { type: "order" })).entries, []);
  });
});
