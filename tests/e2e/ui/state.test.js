/**
 * Tests that the page shows only what is true: the results of changes, nothing of an earlier token or view, the current
 * state, and correctly parsed input. `.ci/run` runs this file, so it must take less than a minute.
 */

import assert from "node:assert/strict";
import { before, test } from "node:test";

import { waitFor } from "../../../clients/js/test/support/wait.js";
import { holdRequest, press } from "./support/browser.js";
import { createFileContext } from "./support/nodes.js";
import { call, endpoint, enterToken, operator, signIn, startNodeAndBrowser, visit } from "./support/operator.js";

const HOURLY = { requests: 5, windowMs: 3_600_000 };
const TOKENS = { name: "tokens", requests: 10, period: "year", metered: true };

const context = createFileContext();

before(async () => {
  await startNodeAndBrowser(context);
  await call("PUT", "/admin/policies/api", { limits: [TOKENS] });
});

test("a change shows its error beside the input, and its own result with the node's warnings", async (t) => {
  await call("PUT", "/admin/policies/web", { limits: [HOURLY] });
  const page = await signIn(t, "#/policies/RATE_LIMITER/web");
  await press(page, "Change…");
  await page.getByLabel("Metered").check();
  await press(page, "Change");
  await page.dialog.getByText("the limit needs a name").waitFor();
  assert.ok(await page.getByLabel("Metered").isChecked());
  await page.getByLabel("Metered").uncheck();
  await press(page, "Change");
  await page.notices.getByText("The policy was saved.").waitFor();
  await press(page, "Delete…");
  await press(page, "Cancel");
  assert.equal(await page.notices.textContent(), "");

  await visit(page, "#/customer?identifier=evil&type=Login");
  await press(page, "Block…");
  await press(page, "Block");
  await page.notices.getByText('The type "Login" has no policy').waitFor();
});

test("a change that was sent is not cancelled or repeated, and its result appears in any view", async (t) => {
  const page = await signIn(t, "#/customer?identifier=slow&type=api");
  // The list of blocks reads a URL with the same end, which must not be held instead.
  const url = `${endpoint}/terms?binding=RATE_LIMITER`;
  const failing = await holdRequest(page, url);
  await press(page, "Block…");
  await press(page, "Block");
  await page.dialog.getByText("Sending…").waitFor();
  await visit(page, "#/blocks");
  await page.notices.getByText("Sending…").waitFor();
  await (await failing()).abort();
  await page.notices.filter({ hasText: /slow.*may have been applied/ }).waitFor();

  await visit(page, "#/customer?identifier=slow&type=api");
  const succeeding = await holdRequest(page, url);
  await press(page, "Block…");
  await press(page, "Block");
  await visit(page, "#/blocks");
  await page.getByRole("heading", { name: "Limits and usage" }).waitFor();
  await (await succeeding()).continue();
  await page.notices.getByText("The block was saved.").waitFor();
  await page.getByRole("row", { name: "slow" }).waitFor();
});

test("no export, dialog or data outlives its token or its view", async (t) => {
  for (const tenant of ["acme", "globex"]) await call("POST", "/log", { type: "iam", action: "login", tenant });
  const { id, token } = await call("POST", "/admin/tokens", { name: "acme", scopes: ["read"], tenant: "acme" });
  const page = await signIn(t, "#/audit?type=iam", token);
  const exports = [];
  page.on("request", (request) => request.url().includes("/export") && exports.push(request));
  await page.getByText("Showing 1 entry").waitFor();
  await call("DELETE", `/admin/tokens/${id}`);
  await press(page, "Export CSV");
  await page.dialog.getByText("revoked").waitFor();
  assert.equal(await page.locator("main").textContent(), "");
  await enterToken(page, operator);
  await page.getByText("Showing 2 entries").waitFor();
  assert.equal(exports.length, 1);

  await visit(page, "#/customer?identifier=first&type=api");
  await press(page, "Grant credits…");
  await page.goBack();
  await page.dialog.waitFor({ state: "detached" });

  const held = await holdRequest(page, "**/export?*");
  await press(page, "Export CSV");
  await held();
  await press(page, "Sign out");
  await waitFor("the export is aborted", () => exports[1].failure());
  await enterToken(page, (await call("POST", "/admin/tokens", { name: "app", scopes: ["check"] })).token);
  await page.locator("#trouble .problem").waitFor();
  for (const view of ["cluster", "overview"]) {
    await visit(page, `#/${view}`);
    await page.locator(`.view-${view} .problem`).first().waitFor();
    assert.doesNotMatch(await page.locator("body").textContent(), /node 1/i);
  }
});

test("a block, credits and an outage's error are shown only while they hold", async (t) => {
  const customer = { type: "gone", identifier: "ann" };
  await call("PUT", "/admin/policies/gone", { limits: [TOKENS] });
  await call("POST", "/grants", { ...customer, identifier: "ben", limit: "tokens", id: "pi_1", amount: 45 });
  await call("POST", "/terms", { ...customer, block: {} });
  await call("POST", "/check", customer);
  const page = await signIn(t, "#/customer?identifier=ann");
  await press(page, "Unblock…");
  await page.route("**/admin/denials?*", (route) => route.fulfill({ status: 503, json: {} }), { times: 1 });
  await press(page, "Unblock");
  await page.locator(".view .problem").waitFor();
  await page.getByText("Within all limits.").waitFor();
  await call("POST", "/terms", { ...customer, block: { expiresTime: Date.now() + 2_000 } });
  await visit(page, "#/customer?identifier=ann&type=gone");
  await page.notices.locator(".result").waitFor({ state: "detached" });
  await page.getByText("Within all limits.").waitFor();

  await call("DELETE", "/admin/policies/gone?confirm=true");
  await visit(page, "#/customer?identifier=ben");
  await page.getByText("Unusable credits.").waitFor();
  assert.doesNotMatch(await page.locator(".card").textContent(), /Within all limits|are left/);
});

test("an entry that was redacted after it was listed verifies as redacted, and its text disappears", async (t) => {
  const { id } = await call("POST", "/log", { type: "secret", action: "told", userId: "whistleblower" });
  const page = await signIn(t, "#/audit?type=secret");
  await page.locator("tbody button").click();
  const day = (await page.locator("tbody time").textContent()).slice(0, 10);
  await call("POST", `/admin/redactions/AUDIT_LOGGER/name/${day}`, { id, reason: "a request" });
  await press(page, "Verify");
  await page.dialog.filter({ hasText: /Verified.*Redacted/ }).waitFor();
  await waitFor("the text is gone", async () => (await page.getByText("whistleblower").count()) === 0);
});

test("a token, a name, a year and an identifier are taken as meant, or rejected", async (t) => {
  const page = await signIn(t, "#/policies", `“${operator}\u200b”`);
  await page.dialog.getByText("mistyped").waitFor();
  await enterToken(page, ` ${operator} `);
  await press(page, "New policy…");
  for (const [label, value] of Object.entries({ Type: "api", Name: "calls ", Amount: "5" })) {
    await page.dialog.getByLabel(label, { exact: true }).fill(value);
  }
  await press(page, "Create");
  await page.dialog.getByText("This type already has a policy.").waitFor();
  await page.dialog.getByLabel("Type").fill("search ");
  await press(page, "Create");
  await page.notices.getByText("The policy was saved.").waitFor();
  assert.ok((await call("POST", "/check", { type: "search", identifier: "bob ", cost: { calls: 2 } })).allowed);

  await page.getByRole("searchbox").fill("bob ");
  await page.keyboard.press("Enter");
  await page.getByText("2 of 5").waitFor();
  await press(page, "Block…");
  for (const [time, error] of [
    ["20271-01-01T00:00", "The year 20271"],
    ["2100-03-28T02:30", "does not exist in your time zone"],
  ]) {
    await page.getByLabel("Until").fill(time);
    await press(page, "Block");
    await page.dialog.getByText(error).waitFor();
  }
  assert.equal((await call("GET", "/terms?type=search&identifier=bob%20")).block, null);
});

test("a period includes all of the day, minute or second that ends it, and nothing more", async (t) => {
  const page = await signIn(t, "#/audit");
  await page.getByLabel("Time").selectOption("custom");
  for (const [text, first, last] of [
    ["2026-12-30", "00:00:00.000", "23:59:59.999"],
    ["2026-12-30 9:30", "09:30:00.000", "09:30:59.999"],
    ["2026-12-30 23:59:59.999", "23:59:59.999", "23:59:59.999"],
    ["2026-12-30T10:00:05+01:00", "09:00:05.000", "09:00:05.999"],
    ["2026-12-30 05:22:12.214 UTC (3 s ago)", "05:22:12.214", "05:22:12.214"],
  ]) {
    for (const label of ["From (UTC)", "To (UTC)"]) await page.getByLabel(label).fill(text);
    const [request] = await Promise.all([page.waitForRequest("**/query"), press(page, "Search")]);
    const { startTime, endTime } = request.postDataJSON();
    assert.deepEqual(
      [startTime, endTime],
      [first, last].map((time) => Date.parse(`2026-12-30T${time}Z`)),
      text,
    );
  }
});
