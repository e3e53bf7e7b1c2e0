/** Tests the page while time, or another person, changes what it has loaded. */

import assert from "node:assert/strict";
import { before, test } from "node:test";

import { press } from "./support/browser.js";
import { createFileContext } from "./support/nodes.js";
import { call, signIn, startNodeAndBrowser, visit } from "./support/operator.js";

const TOKENS = { name: "tokens", requests: 10, period: "year", metered: true };

const context = createFileContext();

before(async () => {
  await startNodeAndBrowser(context);
  await call("PUT", "/admin/policies/api", { limits: [TOKENS] });
});

test("a stale form for any term reports a conflict, and keeps the other person's change", async (t) => {
  for (const plan of ["basic", "gold"]) await call("PUT", `/admin/policies/api/plans/${plan}`, { limits: {} });
  const customer = { type: "api", identifier: "acme" };
  const change = (terms) => call("POST", "/terms", { ...customer, ...terms, confirm: true });
  const read = () => call("GET", "/terms?type=api&identifier=acme");
  await change({ plan: "basic", overrides: { tokens: { requests: 44, overage: 5 } } });
  const page = await signIn(t, "#/customer?identifier=acme");
  async function expectConflict(verb, terms) {
    await change(terms);
    const stored = await read();
    await press(page.dialog, verb);
    await page.dialog.getByText("has changed since you opened it").waitFor();
    assert.deepEqual(await read(), stored);
    await press(page.dialog, "Cancel");
    await page.reload();
  }
  for (const [label, terms] of [
    ["Override of tokens", { overrides: { tokens: { requests: 500 } } }],
    ["Cap of tokens", { overrides: { tokens: { overage: 6 } } }],
    ["Plan", { plan: "gold" }],
    ["Pending plan", { pendingPlan: { plan: "gold" } }],
    ["Billing period", { billingPeriod: { timeZone: "Asia/Tokyo" } }],
  ]) {
    await press(page, "Set a term…");
    await page.dialog.getByLabel("Term").selectOption({ label });
    await expectConflict("Set", terms);
  }
  await press(page.getByRole("row", { name: "Override of tokens" }), "Remove…");
  await expectConflict("Remove", { overrides: { tokens: { requests: 600 } } });
  await press(page, "Block…");
  await expectConflict("Block", { block: { expiresTime: Date.now() + 3_600_000 } });
  await visit(page, "#/blocks");
  await press(page, "Unblock…");
  await expectConflict("Unblock", { block: {} });
});

test("a plan that another person has changed is not deleted", async (t) => {
  await call("PUT", "/admin/policies/api/plans/trial", { limits: {} });
  const page = await signIn(t, "#/policies/RATE_LIMITER/api");
  await press(page.getByRole("table", { name: "Plans" }).getByRole("row", { name: "trial" }), "Delete…");
  await call("PUT", "/admin/policies/api/plans/trial", { limits: { tokens: { requests: 20 } } });
  await press(page.dialog, "Delete");
  await page.dialog.getByText("The plan has changed since you opened it.").waitFor();
  assert.ok((await call("GET", "/admin/policies/api")).plans.some(({ name }) => name === "trial"));
});

test("a card follows the end of a window, of a grant and of a reservation, and other people's changes", async (t) => {
  const burst = { name: "r", requests: 2, windowMs: 8_000 };
  await call("PUT", "/admin/policies/brief", { limits: [burst, TOKENS] });
  const page = await signIn(t, "#/policies");
  await page.getByRole("link", { name: "brief" }).waitFor();
  const customer = { type: "brief", identifier: "bob" };
  await call("POST", "/grants", { ...customer, limit: "tokens", id: "g", amount: 50, expiresTime: Date.now() + 8_000 });
  await call("POST", "/check", customer);
  await call("POST", "/reserve", { ...customer, ttlMs: 8_000 });
  await visit(page, "#/customer?identifier=bob");
  await page.getByText("50 are left").waitFor();
  await page.getByText("Denied.", { exact: true }).waitFor();
  await page.getByText("Billing periods for").click();
  await page.getByText("Within all limits.").waitFor();
  await page.getByText("50 expired. 0 are left").waitFor();
  await page.getByText("has no open reservations").waitFor();
  await call("POST", "/terms", { ...customer, block: {} });
  await page.getByText("This customer is blocked.").waitFor();
  assert.ok(await page.getByRole("table", { name: "Usage by period" }).isVisible());
  assert.match(await page.evaluate(() => document.activeElement.textContent), /^Billing periods for/);

  await page.route("**/admin/limiters/**", (route) => route.abort());
  await page.getByText("Out of date.").waitFor();
});

test("revoking a grant that is already revoked says so", async (t) => {
  const grant = { type: "api", identifier: "eve", id: "pi_1" };
  await call("POST", "/grants", { ...grant, limit: "tokens", amount: 50 });
  const page = await signIn(t, "#/customer?identifier=eve");
  await press(page, "Revoke…");
  await call("POST", "/grants/revoke", grant);
  await press(page.dialog, "Revoke");
  await page.notices.getByText("already revoked").waitFor();
});

test("a renamed limit cannot be refunded, and restoring it does not claim that it counts from zero", async (t) => {
  await call("PUT", "/admin/policies/llm", { limits: [TOKENS] });
  await call("POST", "/check", { type: "llm", identifier: "ann", cost: 7 });
  await call("PUT", "/admin/policies/llm?confirm=true", { limits: [{ ...TOKENS, name: "words" }] });
  const page = await signIn(t, "#/policies/RATE_LIMITER/llm");
  await press(page, "Restore before…");
  await press(page.dialog, "Change");
  await press(page.dialog, "Confirm");
  await page.notices.getByText("The policy was saved.").waitFor();
  assert.doesNotMatch(await page.notices.textContent(), /from zero/);
  await visit(page, "#/customer?identifier=ann");
  await page.getByText("7 of 10").waitFor();

  await call("PUT", "/admin/policies/llm?confirm=true", { limits: [{ ...TOKENS, name: "words" }] });
  await page.getByText("To refund usage of “tokens”, restore").waitFor();
  assert.equal(await page.getByRole("button", { name: "Refund…" }).count(), 0);
});

test("a tenant's entry that was redacted after it was listed loses its text", async (t) => {
  const { id } = await call("POST", "/log", { type: "secret", action: "told", userId: "informer", tenant: "acme" });
  const { token } = await call("POST", "/admin/tokens", { name: "acme", scopes: ["read"], tenant: "acme" });
  const page = await signIn(t, "#/audit?tenant=globex", token);
  await page.locator("tbody button").click();
  const day = (await page.locator("tbody time").textContent()).slice(0, 10);
  await call("POST", `/admin/redactions/AUDIT_LOGGER/name/${day}`, { id, reason: "a request" });
  await press(page, "Verify");
  await page.notices.getByText("It was redacted").waitFor();
  await page.getByText("No matching entries.").waitFor();
  assert.equal(await page.getByText("informer").count(), 0);
  await page.getByText("This link is for another tenant.").waitFor();
});
