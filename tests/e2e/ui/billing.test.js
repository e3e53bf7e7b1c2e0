/** Tests the jobs of billing: plans, earlier revisions, blocks, refunds, and closing a month. */

import assert from "node:assert/strict";
import { readFile } from "node:fs/promises";
import { before, test } from "node:test";

import { startCluster } from "../../../clients/js/test/support/cluster.js";
import { waitFor } from "../../../clients/js/test/support/wait.js";
import {
  checkLayoutsAndClose,
  findAccessibilityIssues,
  openPage,
  press,
  saveScreenshot,
  startBrowser,
} from "./support/browser.js";
import { changeTerms, createFileContext, putPolicy, send } from "./support/nodes.js";

const TOKENS = { name: "tokens", requests: 10, period: "month", metered: true, soft: true };
const THIS_MONTH = new Date().toJSON().slice(0, 7);
const LAST_MONTH_MS = Date.parse(THIS_MONTH) - 1;
const LAST_MONTH = new Date(LAST_MONTH_MS).toJSON().slice(0, 7);

const context = createFileContext();
let endpoint;
let browser;

before(async () => {
  endpoint = (await startCluster(context, 1)).endpoint(1);
  browser = await startBrowser(context);
  await putPolicy(endpoint, "api", { limits: [TOKENS, { requests: 2, windowMs: 172_800_000 }] });
});

const get = async (path) => (await fetch(endpoint + path)).json();
const table = (page, name) => page.getByRole("table", { name });

async function readRows(page, name) {
  const rows = table(page, name).locator("tbody tr");
  await rows.first().waitFor();
  return rows.evaluateAll((all) => all.map((row) => [...row.cells].map((cell) => cell.textContent).join("|")));
}

async function save(page, label) {
  const [download] = await Promise.all([page.waitForEvent("download"), press(page, label)]);
  return [download.suggestedFilename(), await readFile(await download.path(), "utf8")];
}

test("a plan can be created, changed and deleted, and replaces none that the user has not seen", async () => {
  const page = await openPage(browser, endpoint, "#/policies/RATE_LIMITER/api");
  const dialog = page.getByRole("dialog");
  await press(page, "New plan…");
  await putPolicy(endpoint, "api/plans/free", { limits: {} });
  await dialog.getByLabel("Name").fill("free");
  await dialog.getByLabel("Amount").first().fill("500");
  await dialog.getByLabel("Amount").last().fill("7");
  await dialog.getByLabel("Overage cap").fill("50");
  await press(dialog, "Create");
  await dialog.getByText("already exists").waitFor();
  assert.deepEqual(await findAccessibilityIssues(page), []);
  await saveScreenshot(page, "plan");
  await dialog.getByLabel("Name").fill("pro ");
  await press(dialog, "Create");
  const row = table(page, "Plans").getByRole("row", { name: "pro" });
  await press(row, "Change…");
  await dialog.getByLabel("Amount").first().fill("600");
  await press(dialog, "Change");
  await row.getByText("tokens: 600, overage capped at 50").waitFor();
  await row.getByText("2days: 7").waitFor();
  await changeTerms(endpoint, "api", "globex", { plan: "pro" });
  await press(row, "Delete…");
  await press(dialog, "Delete");
  await dialog.locator(".problem").waitFor();
  await changeTerms(endpoint, "api", "globex", { remove: ["plan"] });
  await press(dialog, "Delete");
  await row.waitFor({ state: "detached" });
  await table(page, "History")
    .getByRole("row", { name: /tokens: 600.* None/ })
    .waitFor();
  await checkLayoutsAndClose(page, "plans");
});

test("a policy is restored from its history, also after it was deleted", async () => {
  for (const requests of [5, 9]) await putPolicy(endpoint, "login", { limits: [{ requests, windowMs: 60_000 }] });
  const page = await openPage(browser, endpoint, "#/policies/RATE_LIMITER/login");
  const dialog = page.getByRole("dialog");
  async function restore(name) {
    await press(table(page, "History").getByRole("row", { name }), "Restore before…");
    await press(dialog, "Change");
    await page.locator(".facts").getByText("5 per minute").waitFor();
  }
  await restore("5 per minute 9 per minute");
  await press(page, "Delete…");
  await press(dialog, "Delete");
  await page.getByText("This type has no policy.").waitFor();
  await restore("5 per minute None");
  assert.deepEqual(page.violations, []);
  await page.context().close();
});

test("blocks are listed with and without a policy, and can be removed there", async () => {
  for (const type of ["api", "Signup"]) await changeTerms(endpoint, type, "evil", { block: {} });
  await changeTerms(endpoint, "api", "good", { plan: "free" });
  const page = await openPage(browser, endpoint, "#/blocks");
  assert.match((await readRows(page, "Blocks")).join("\n"), /^evil\|SignupNo policy.*\nevil\|api\|.*$/);
  await press(page.getByRole("row", { name: "api" }), "Unblock…");
  await press(page, "Unblock");
  await page.getByRole("row", { name: "api" }).waitFor({ state: "detached" });
  assert.equal((await get("/terms?type=api&identifier=evil")).block, null);
  await checkLayoutsAndClose(page, "blocks");
});

test("a refund of a limit without a name ends its denial, and leaves the bill", async () => {
  const check = async () => (await send(endpoint, "/check", { type: "api", identifier: ".." })).status;
  assert.deepEqual([await check(), await check(), await check()], [200, 200, 429]);
  const page = await openPage(browser, endpoint, "#/customer?identifier=..");
  await press(page, "Refund…");
  await page.getByRole("dialog").getByLabel("Limit").selectOption({ label: "2 per 2 days" });
  await page.getByLabel("Amount").fill("1");
  await press(page, "Refund");
  await page.getByText("Within all limits.").waitFor();
  assert.equal((await get("/usage?identifier=..")).periods[0].total, 2);
  assert.equal(await check(), 200);
  await page.context().close();
});

test("last month's overage is listed and downloaded, and can be refunded", async () => {
  const charge = { type: "api", identifier: "acme", cost: { tokens: 25 }, time: LAST_MONTH_MS };
  assert.equal((await send(endpoint, "/charge", charge)).status, 200);
  await waitFor("the period is closed", async () => (await get("/usage?status=closed")).periods.length > 0);
  const page = await openPage(browser, endpoint, "#/usage");
  const json = { code: "invalid_parameter", title: "Bad Request", detail: "the month is no longer kept" };
  await page.route("**/grants?month=*", (route) => route.fulfill({ status: 400, json }));
  await page.getByLabel("Month").selectOption(LAST_MONTH);
  await press(page, "Filter");
  await page.getByText("The month is no longer kept.").waitFor();
  assert.deepEqual(await readRows(page, "Overage to invoice"), ["api|tokens|15|0"]);
  assert.match(
    (await readRows(page, "Metered usage")).join("\n"),
    /^acme\|api\|tokens\|25 of 10.*\|15\|closed\|[\d-]+$/,
  );
  const csv = await (await fetch(`${endpoint}/usage?status=closed&format=csv`)).text();
  assert.deepEqual(await save(page, "Download statements as CSV"), [`statements-${LAST_MONTH}.csv`, `\ufeff${csv}`]);

  await page.getByRole("link", { name: "acme" }).click();
  await press(page, "Refund…");
  await page.getByRole("dialog").getByLabel("Limit").selectOption({ index: 0 });
  await page.getByLabel("Amount").fill("5");
  await press(page, "Refund");
  await page.locator("#notices").getByText("5 of overage cancelled").waitFor();
  assert.equal((await get("/usage?status=closed")).periods[0].overage, 10);
  assert.deepEqual(page.violations, []);
  await page.context().close();
});

test("a month's credits are listed by grant, as provisional until it has ended, and downloaded", async () => {
  const customer = { type: "api", identifier: "initech" };
  await send(endpoint, "/grants", { ...customer, limit: "tokens", id: "pi_1", amount: 100 });
  await send(endpoint, "/check", { ...customer, cost: { tokens: 40 } });
  const page = await openPage(browser, endpoint, `#/usage?month=${THIS_MONTH}`);
  assert.deepEqual(await readRows(page, "Credits by grant"), ["initech|api|tokens|pi_1|0|100|0|30|0|0|70"]);
  await page.getByText("Provisional.").waitFor();
  await page.getByText("Some periods are still open.").waitFor();
  const csv = await (await fetch(`${endpoint}/grants?month=${THIS_MONTH}&format=csv`)).text();
  assert.deepEqual(await save(page, "Download credits as CSV"), [`credits-${THIS_MONTH}.csv`, `\ufeff${csv}`]);
  await checkLayoutsAndClose(page, "month");
});

test("the usage view and its download say when statements may be redacted", async () => {
  const page = await openPage(browser, endpoint, "#/usage");
  await page.route("**/usage?*", async (route) => {
    const response = await route.fetch();
    await route.fulfill({ response, headers: { ...response.headers(), "X-Redacted-Omitted": "3" } });
  });
  await page.getByLabel("Month").selectOption(LAST_MONTH);
  await press(page, "Filter");
  await page.getByText("Incomplete. Redacted entries may be missing: up to 3.").waitFor();
  assert.equal((await save(page, "Download statements as CSV"))[0], `statements-${LAST_MONTH}-incomplete.csv`);
  await page.context().close();
});
