/** Tests creating policies, editing them concurrently, and overriding them for one identifier. */

import assert from "node:assert/strict";
import { before, test } from "node:test";

import { waitFor } from "../../../clients/js/test/support/wait.js";
import {
  findAccessibilityIssues,
  openPage,
  press,
  measureOverflow,
  saveScreenshot,
  startBrowser,
} from "./support/browser.js";
import { changeTerms, startClusterWithData, createFileContext, putPolicy, send } from "./support/nodes.js";

const context = createFileContext();
let cluster;
let endpoint;
let browser;

before(async () => {
  cluster = await startClusterWithData(context);
  endpoint = cluster.endpoint(1);
  browser = await startBrowser(context);
});

const check = (identifier) => send(endpoint, "/check", { identifier, type: "api" });
const dialog = (page) => page.getByRole("dialog");

/** Fills in the fields of the last limit in the policy editor. `fields` maps labels to values. */
async function enterLimit(page, fields) {
  const group = page.getByRole("group", { name: "Limit" }).last();
  for (const [label, value] of Object.entries(fields)) {
    if (["Unit", "Algorithm"].includes(label)) await group.getByLabel(label).selectOption({ label: value });
    else await group.getByLabel(label, { exact: true }).fill(value);
  }
}

async function search(page, identifier) {
  await page.getByRole("searchbox").fill(identifier);
  await page.keyboard.press("Enter");
}

/** Waits until the table row of the `api` policy begins with these cells. */
async function waitForPolicyRow(page, ...cells) {
  const row = page.locator("tbody tr", { hasText: "api" });
  await waitFor(`the row has ${cells}`, async () => {
    const texts = await row.locator("td").allTextContents();
    return cells.every((cell, index) => texts[index] === cell);
  });
}

test("every kind of limit is displayed as readable text and round-trips through the policy editor", async () => {
  const limits = {
    "100 per minute (token bucket, bursts of up to 20)": {
      requests: 100,
      windowMs: 60_000,
      algorithm: "token-bucket",
      burst: 20,
    },
    "5 per 1,500 milliseconds (sliding window)": { requests: 5, windowMs: 1_500, algorithm: "sliding-window" },
    "10 at a time (soft)": { requests: 10, algorithm: "concurrency", soft: true },
    "a=b, c/d: 0 per 400 days": { name: "a=b, c/d", requests: 0, windowMs: 400 * 86_400_000 },
    "3 per calendar week (starts on Sunday, Asia/Tokyo time)": {
      requests: 3,
      period: "week",
      anchorDay: 7,
      timeZone: "Asia/Tokyo",
    },
    "calls: 1,000 per calendar month (starts on day 31, metered, alerts at 80% and 100%, alerts at 0 and 1,500 remaining)":
      {
        name: "calls",
        requests: 1000,
        period: "month",
        anchorDay: 31,
        metered: true,
        alertPercents: [80, 100],
        alertRemaining: [0, 1500],
      },
    "1 per calendar year (anchored at 2026-10-25 01:30:00 UTC)": {
      requests: 1,
      period: "year",
      anchorTime: Date.parse("2026-10-25T01:30:00Z"),
    },
  };
  await putPolicy(endpoint, "kinds", { limits: Object.values(limits) });
  const read = async () => (await (await fetch(`${endpoint}/admin/policies/kinds`)).json()).limits;
  const stored = await read();
  const page = await openPage(browser, endpoint, "#/policies", { timezoneId: "Europe/Berlin" });
  await press(page, "Change…");
  assert.deepEqual(await page.locator("[data-title=Limits] div").allTextContents(), Object.keys(limits));
  await press(dialog(page), "Change");
  await page.getByText("The policy was saved.").waitFor();
  assert.deepEqual(await read(), stored);
  // The customer view must describe the limits in the same words as the policy view.
  await search(page, "ann");
  await page.getByRole("table", { name: "without usage" }).getByRole("link", { name: "kinds" }).click();
  await page.locator(".card").waitFor();
  const cells = await page.locator("[data-title=Limit]").allTextContents();
  assert.deepEqual(
    cells,
    Object.keys(limits).map((text) => text.replace(/ \(|\)/g, "")),
  );
  await fetch(`${endpoint}/admin/policies/kinds?confirm=true`, { method: "DELETE" });
  assert.deepEqual(page.violations, []);
  await page.context().close();
});

test("the policy editor creates, changes and deletes a policy, and rejects a conflicting edit", async () => {
  const page = await openPage(browser, endpoint, "#/policies");
  const limitsText = "2 per hourday: 1,000 per calendar day (Europe/Berlin time)";
  const softText = limitsText.replace("hour", "hour (soft)");
  await page.getByText("There are no policies").waitFor();
  await press(page, "New policy…");
  await dialog(page).getByLabel("Type").fill("api");
  await press(dialog(page), "Create");
  // The browser's form validation rejects the input, so no request is sent.
  await page.locator("dialog :invalid").first().waitFor();
  await enterLimit(page, { Amount: "2", Unit: "hours" });
  await press(page, "Add a limit");
  await enterLimit(page, { Name: "day", Amount: "1000", Unit: "calendar day", "Time zone": "Nowhere" });
  await press(dialog(page), "Create");
  // The node rejects the time zone, and the form keeps its input.
  await page.locator(".problem", { hasText: /zone/i }).waitFor();
  await enterLimit(page, { "Time zone": "Europe/Berlin" });
  await press(page, "Add a limit");
  await press(page.locator(".limit").last(), "Remove");
  assert.deepEqual(await findAccessibilityIssues(page), []);
  await saveScreenshot(page, "policy-new");
  await press(dialog(page), "Create");
  await waitForPolicyRow(page, "api", "RATE_LIMITER", limitsText, "–", "0");
  const statuses = [];
  for (let sent = 0; sent < 3; sent += 1) statuses.push((await check("user-1")).status);
  assert.deepEqual(statuses, [200, 200, 429]);

  // Two users edit the same revision. The second gets a conflict, and then sees the first user's change.
  const other = await openPage(browser, endpoint, "#/policies");
  await waitForPolicyRow(other, "api");
  await press(page, "Change…");
  await dialog(page).getByLabel("Soft").first().check();
  await press(dialog(page), "Change");
  await waitForPolicyRow(page, "api", "RATE_LIMITER", softText);
  assert.equal((await check("user-1")).body.wouldDeny, true);
  await press(other, "Change…");
  await press(dialog(other), "Change");
  await other.getByText(/has changed since you opened it/).waitFor();
  await press(dialog(other), "Cancel");
  await waitForPolicyRow(other, "api", "RATE_LIMITER", softText);
  await saveScreenshot(other, "policy-changed");
  // Block a customer under this policy. Deleting a policy that has per-customer settings must require a second
  // confirmation.
  const body = JSON.stringify({ type: "api", identifier: "mallory", block: {} });
  const headers = { "Content-Type": "application/json" };
  assert.equal((await fetch(`${endpoint}/terms`, { method: "POST", headers, body })).status, 200);
  await press(other, "Delete…");
  await press(dialog(other), "Delete");
  await other.getByText(/customers with terms: 1, open billing periods: 0/).waitFor();
  await press(dialog(other), "Confirm");
  await other.getByText("There are no policies").waitFor();
  assert.equal((await check("user-1")).body.code, "no_policy");
  assert.deepEqual([page.violations, other.violations], [[], []]);
  await page.context().close();
  await other.context().close();
});

test("a confirmation applies only to the input for which the node required it", async () => {
  const limits = [60_000, 3_600_000].map((windowMs) => ({ requests: 5, windowMs }));
  await putPolicy(endpoint, "edited", { limits });
  const page = await openPage(browser, endpoint, "#/policies/RATE_LIMITER/edited");
  await press(page, "Change…");
  await enterLimit(page, { Per: "2" });
  await press(dialog(page), "Change");
  await dialog(page).getByText("Confirmation needed.").waitFor();
  await press(page.locator(".limit").first(), "Remove");
  assert.equal(await page.getByRole("button", { name: "Confirm" }).count(), 0);
  await fetch(`${endpoint}/admin/policies/edited`, { method: "DELETE" });
  await page.context().close();
});

test("overriding a limit for one customer, or blocking that customer, affects no other customer", async () => {
  await putPolicy(endpoint, "api", { limits: { requests: 1, windowMs: 3_600_000 } });
  const page = await openPage(browser, endpoint);
  await search(page, "user/2");
  await page.getByRole("link", { name: "api" }).click();
  const card = page.locator(".card");
  await card.filter({ hasText: /Policy.*Within all limits.*1 per hour/s }).waitFor();

  const setTerm = async (term, label, value) => {
    await press(card, "Set a term…");
    await dialog(page).getByLabel("Term").selectOption({ label: term });
    await dialog(page).getByLabel(label).fill(value);
    await press(dialog(page), "Set");
  };
  await setTerm("Override of 1h", "Amount", "5");
  await card.filter({ hasText: "5 per hour" }).waitFor();
  const statuses = [];
  for (const identifier of ["user/2", "user/2", "user-3", "user-3"]) statuses.push((await check(identifier)).status);
  assert.deepEqual(statuses, [200, 200, 200, 429]);
  await setTerm("Block", "Until", "2100-01-01T00:00");
  await card.filter({ hasText: /Denied. This customer is blocked. The block ends in \d+ days/ }).waitFor();
  assert.equal((await check("user/2")).status, 429);
  assert.deepEqual(await findAccessibilityIssues(page), []);
  await saveScreenshot(page, "identifier-blocked");
  await page.goto(`${endpoint}/ui#/policies`);
  await waitForPolicyRow(page, "api", "RATE_LIMITER", "1 per hour", "–", "1");
  assert.deepEqual(await findAccessibilityIssues(page), []);
  await saveScreenshot(page, "policies");
  await page.setViewportSize({ width: 360, height: 740 });
  assert.equal(await measureOverflow(page), 0);
  await saveScreenshot(page, "policies-phone");
  await page.goBack();
  for (const [term, result] of [
    ["Block", /2 of 5/],
    ["Override", /Denied. The limit “1 per hour”/],
  ]) {
    await press(card.locator("tr", { hasText: term }), "Remove…");
    await press(dialog(page), "Remove");
    await card.filter({ hasText: result, hasNotText: "This customer is blocked" }).waitFor();
  }
  await page.goto(`${endpoint}/ui#/policies`);
  await waitForPolicyRow(page, "api", "RATE_LIMITER", "1 per hour", "–", "0");
  assert.deepEqual(page.violations, []);
  await page.context().close();
});

test("saving a customer's limit override does not undo another operator's concurrent change", async () => {
  await putPolicy(endpoint, "api", { limits: { requests: 1, windowMs: 3_600_000 } });
  const page = await openPage(browser, endpoint, "#/customer?identifier=user-55&type=api");
  await press(page, "Set a term…");
  await changeTerms(endpoint, "api", "user-55", { block: {} });
  await dialog(page).getByLabel("Amount").fill("3");
  await press(dialog(page), "Set");
  await page.locator(".card", { hasText: /This customer is blocked.*3 per hour/s }).waitFor();
  assert.deepEqual(page.violations, []);
  await page.context().close();
});
