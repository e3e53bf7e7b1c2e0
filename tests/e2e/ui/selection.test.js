/** Tests that a filter selects exactly what it names, in the list, in its link and in its export. */

import assert from "node:assert/strict";
import { readFile } from "node:fs/promises";
import { before, test } from "node:test";

import { waitFor } from "../../../clients/js/test/support/wait.js";
import { press } from "./support/browser.js";
import { createFileContext } from "./support/nodes.js";
import { call, endpoint, signIn, startNodeAndBrowser, visit } from "./support/operator.js";

const TOKENS = { name: "tokens", requests: 10, period: "year", metered: true };

const context = createFileContext();

before(async () => {
  await startNodeAndBrowser(context);
  await call("PUT", "/admin/policies/api", { limits: [TOKENS] });
});

async function countExported(page) {
  const [file] = await Promise.all([page.waitForEvent("download"), press(page, "Export CSV")]);
  return (await readFile(await file.path(), "utf8")).trim().split("\n").length - 1;
}

test("a name with a comma selects only that name, in every box", async (t) => {
  const names = ["Acme", "Acme", "Inc", "Acme, Inc", 'Acme, "the best"'];
  for (const name of names) {
    await call("POST", "/log", { type: name, action: name, userId: name, tenant: name, details: { company: name } });
  }
  const page = await signIn(t, "#/audit");
  for (const [parameter, text, count] of [
    ...["tenant", "userId", "type", "action", "typePrefix", "actionPrefix"].map((name) => [name, "Acme, Inc", 1]),
    ["tenant", 'Acme, "the best"', 1],
    ["tenant", '"Acme", "Acme, Inc"', 3],
    ["exclude.tenant", "Acme, Inc", 4],
    ["details", "company=Acme, Inc", 1],
    ["details", 'company="Acme", "Inc"', 3],
    ["exclude.details", "company=Acme, Inc", 4],
  ]) {
    const hash = `#/audit?${new URLSearchParams({ [parameter]: text })}`;
    await Promise.all([page.waitForResponse("**/query"), visit(page, hash)]);
    await page.getByText(`Showing ${count} entr`).waitFor();
    assert.equal(await countExported(page), count, hash);
  }
  await visit(page, "#/audit?type=login, logout");
  await page.locator(".empty", { hasText: "put each in quotes" }).waitFor();
});

for (const skewMs of [-120_000, 120_000]) {
  test(`a link and an export have the entries of the list if the browser's clock is off by ${skewMs} ms`, async (t) => {
    const entry = { type: `skew${skewMs}`, action: "logged" };
    const page = await signIn(t, "#/policies");
    await page.addInitScript((skewMs) => {
      const { now } = Date;
      Date.now = () => now() + skewMs;
    }, skewMs);
    await page.reload();
    await call("POST", "/log", entry);
    await visit(page, `#/audit?type=${entry.type}`);
    await page.getByText("Showing 1 entry").waitFor();
    const { hash, href } = new URL(page.url());
    const endMs = Date.parse(new URLSearchParams(href).get("to"));
    assert.ok(Math.abs(endMs - Date.now()) < 60_000, href);
    await waitFor("the list's range has ended", () => Date.now() > endMs);
    await call("POST", "/log", entry);
    assert.equal(await countExported(page), 1);
    await (await signIn(t, hash)).getByText("Showing 1 entry").waitFor();
  });
}

test("the link to a list that follows the log has its newest entries", async (t) => {
  const entry = { type: "followed", action: "logged" };
  await call("POST", "/log", entry);
  const page = await signIn(t, "#/audit?type=followed");
  await page.getByText("Showing 1 entry").waitFor();
  await press(page, "Follow");
  await call("POST", "/log", entry);
  await page.getByText("Showing 2 entries").waitFor();
  await (await signIn(t, new URL(page.url()).hash)).getByText("Showing 2 entries").waitFor();
});

test("the live denials list only the customers who were denied, and the other 429s say why", async (t) => {
  const [denials, all] = [await signIn(t, "#/tail?outcome=denied"), await signIn(t, "#/tail?status=429&binding=*")];
  for (const page of [denials, all]) await page.locator(".toolbar", { hasText: "Live" }).waitFor();
  const { token } = await call("POST", "/admin/tokens", { name: "slow", scopes: ["check"], requestsPerSecond: 1 });
  const headers = { Authorization: `Bearer ${token}` };
  const body = JSON.stringify({ type: "api", identifier: "modest", cost: 0 });
  const check = () => fetch(`${endpoint}/check`, { method: "POST", headers, body });
  await waitFor("the token is over its rate", async () => (await check()).status === 429);
  const checks = Object.entries({ modest: 1, greedy: 11 }).map(([identifier, cost]) => ({
    type: "api",
    identifier,
    cost,
  }));
  await call("POST", "/check/batch", { checks, atomic: true });

  await denials.getByRole("link", { name: "greedy" }).waitFor();
  const reason = denials.locator("tbody .state");
  assert.deepEqual(await reason.allTextContents(), ["429 insufficient credits"]);
  await all.getByRole("row", { name: /429 with its batch.*modest/ }).waitFor();
  await all.getByText("429 token rate limited").waitFor();
  await denials.setViewportSize({ width: 360, height: 800 });
  const isCut = (element) => element.scrollWidth > element.clientWidth;
  for (const part of await denials.locator("tbody tr, tbody td:nth-child(-n + 3)").all())
    assert.ok(!(await part.evaluate(isCut)));
});
