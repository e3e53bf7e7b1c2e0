/** Tests the views for customer support: why a customer is denied, what they have used, and who changed their plan. */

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

const CALLS = { name: "calls", requests: 100, windowMs: 86_400_000, metered: true, alertPercents: [80] };
const CALLS_TEXT = "calls: 100 per day (metered, alerts at 80%)";
const JOBS = [3, 9, 6];

const context = createFileContext();
let endpoint;
let browser;

const get = async (path) => (await fetch(endpoint + path)).json();
const use = async (type, identifier, cost) =>
  assert.equal((await send(endpoint, "/check", { type, identifier, cost })).status, 200);

const put = (path, body) => putPolicy(endpoint, path, body);

before(async () => {
  endpoint = (await startCluster(context, 1)).endpoint(1);
  browser = await startBrowser(context);
  await put("api", { limits: [CALLS] });
  await put("jobs", { limits: [{ name: "runs", requests: 10, windowMs: 1000, metered: true }] });
  await put("login", { limits: [{ requests: 5, windowMs: 60_000 }] });
  await put("api/plans/pro", { limits: { calls: { requests: 1000 } } });
  await changeTerms(endpoint, "api", "globex", { plan: "pro" });
  for (const [identifier, cost] of Object.entries({ acme: 100, globex: 850, hooli: 10, initech: 92 })) {
    await use("api", identifier, cost);
  }
  for (const [index, cost] of JOBS.entries()) {
    await use("jobs", "acme", cost);
    await waitFor("the period is closed", async () => (await get("/usage?status=closed")).periods.length > index);
  }
});

/** Waits until the table in `parent` matches `rows`. Ignores the first `skipped` columns and any extra columns. */
function waitForRows(parent, rows, skipped = 0) {
  return waitFor(`the rows are ${rows.join("; ")}`, async () => {
    const read = (all) => all.map((row) => [...row.cells].map((cell) => cell.textContent));
    const found = await parent.locator("tbody tr").evaluateAll(read);
    return found.map((cells) => cells.slice(skipped, skipped + rows[0].length)).join(";") === rows.join(";");
  });
}

/**
 * Waits until the admin audit log has `count` entries that contain `text`. Polling is necessary, because a node records
 * the result of an admin request only after it has sent the response.
 */
function waitForAdminEntries(text, count) {
  return waitFor("the change is recorded", async () => {
    const { body } = await send(endpoint, "/do/AUDIT_LOGGER/name/tallykeep.system/query", {});
    return body.entries.filter((entry) => JSON.stringify(entry).includes(text)).length === count;
  });
}

test("searching for a customer shows their limits, denial reason and past billing periods", async () => {
  const page = await openPage(browser, endpoint);
  await page.getByRole("searchbox").fill("acme");
  await page.keyboard.press("Enter");
  const [api, jobs] = [0, 1].map((index) => page.locator(".card").nth(index));
  assert.match(
    await api.locator(".health").textContent(),
    /^Denied. The limit “calls: 100 per day” is used up. It resets in 2/,
  );
  await waitForRows(api.getByRole("table", { name: "Limits" }), [["100 of 100 100%"]], 1);
  assert.match(await jobs.locator(".health").textContent(), /^Within all limits/);
  await jobs.getByText("18 in the last 31 days").waitFor();
  await jobs.getByText("Billing periods").click();
  const periods = JOBS.toReversed().map((total) => ["closed", "–", total, 0, total, total, 0, 0, 0, 10]);
  await waitForRows(jobs.locator("details"), periods, 2);
  await waitForRows(page.getByRole("table", { name: "without usage" }), [["login", "RATE_LIMITER", "5 per minute"]]);
  await checkLayoutsAndClose(page, "customer");
});

test("the customer search also finds rate limiters whose limit came from the request instead of a stored policy", async () => {
  const check = { identifier: "a/b", config: { requests: 1, windowMs: 3_600_000 } };
  await send(endpoint, "/check", { ...check, type: "own" });
  await send(endpoint, "/check", check);
  for (const status of [200, 429])
    assert.equal((await send(endpoint, "/do/RATE_LIMITER/name/shared/check", check)).status, status);
  const page = await openPage(browser, endpoint, "#/customer?identifier=a%2Fb");
  assert.match(await page.locator(".health").first().textContent(), /^Denied if a check specifies.*“1 per hour”/);
  assert.deepEqual(await page.locator(".card h2 bdi").allTextContents(), ["own", "shared", "a/b"]);
  await press(page.locator(".card").last(), "Reset…");
  await press(page, "Reset");
  await page.getByText("The count was reset.").waitFor();
  assert.equal((await send(endpoint, "/check", check)).status, 200);
  assert.deepEqual(page.violations, []);
  await page.context().close();
});

test("the customer search finds a customer even if there are too many limiters to search them all", async () => {
  const config = { requests: 9, windowMs: 3_600_000 };
  for (const type of ["common", "rare"]) await send(endpoint, "/check", { type, identifier: "tyrell", config });
  const page = await openPage(browser, endpoint);
  const json = { objects: [{ name: "common:other" }], cursor: "more" };
  await page.route("**/admin/objects?*", (route) => route.fulfill({ json }));
  await page.goto(`${endpoint}/ui#/customer?identifier=tyrell`);
  await page.getByRole("heading", { name: "common" }).waitFor();
  await page.getByLabel("Type").fill("rare");
  await press(page, "Look up");
  await page.getByRole("heading", { name: "rare" }).waitFor();
  assert.deepEqual(page.violations, []);
  await page.context().close();
});

test("the usage view lists customers by the percentage of their allowance used, highest first", async () => {
  const page = await openPage(browser, endpoint, "#/usage");
  const rows = [
    ["acme", "api", "calls", "100 of 100 100%"],
    ["initech", "api", "calls", "92 of 100 92%"],
    ["globex", "api", "calls", "850 of 1,000 85%"],
    ["hooli", "api", "calls", "10 of 100 10%"],
  ];
  await waitForRows(page, rows);
  const colours = await page
    .locator("meter")
    .evaluateAll((all) => all.map((bar) => getComputedStyle(bar).getPropertyValue("--fill")));
  assert.deepEqual(
    colours.map((colour) => colours.indexOf(colour)),
    [0, 1, 1, 3],
  );
  await page.getByRole("link", { name: "globex" }).click();
  await page.locator(".pill", { hasText: "pro" }).waitFor();
  await waitForRows(page.locator(".card details"), [["open", "pro", 850]], 2);
  await page.goBack();
  await page.getByLabel("Used").selectOption("90");
  await page.getByRole("button", { name: "Filter" }).click();
  await waitForRows(page, rows.slice(0, 2));
  await checkLayoutsAndClose(page, "near-quota");
});

test("editing a policy preserves the billing settings of its limits", async () => {
  const page = await openPage(browser, endpoint, "#/policies");
  const changed = `${CALLS_TEXT}seats: 5 per minute (metered)`;
  await page.locator("tr", { hasText: CALLS_TEXT }).getByRole("button", { name: "Change…" }).click();
  await press(page, "Add a limit");
  await page.getByLabel("Name").last().fill("seats");
  await page.getByLabel("Amount").last().fill("5");
  await page.getByLabel("Metered").last().check();
  await page.getByRole("button", { name: "Change", exact: true }).click();
  await waitForAdminEntries("seats", 1);
  await put("api/plans/free", { limits: { calls: { soft: true, alertPercents: [] }, seats: { requests: 0 } } });
  await put("api/plans/old", { limits: {} });
  await fetch(`${endpoint}/admin/policies/api/plans/old`, { method: "DELETE" });
  await waitForAdminEntries('"plan":"old"', 2);
  await page.getByRole("link", { name: "api" }).click();
  const free = "calls: soft, no percentage alertsseats: 0";
  const history = [
    ["127.0.0.1", "Plan old", "None"],
    ["127.0.0.1", "None", "Plan old"],
    ["127.0.0.1", "None", `Plan free${free}`],
    ["127.0.0.1", CALLS_TEXT, changed],
    ["127.0.0.1", "None", "Plan procalls: 1,000"],
    ["127.0.0.1", "None", CALLS_TEXT],
  ];
  await waitForRows(page.getByRole("table", { name: "History" }), history, 1);
  await page.getByRole("link", { name: "globex" }).click();
  await waitForRows(
    page.getByRole("table", { name: "Timeline" }),
    [
      ["api", "Alert", "“calls” reached 80% of its allowance."],
      ["api", "Terms", "Plan: pro"],
    ],
    1,
  );
  await page.goBack();
  await waitForRows(page.getByRole("table", { name: "Plans" }), [
    ["free", free, 0],
    ["pro", "calls: 1,000", 1],
  ]);
  await waitForRows(page.getByRole("table", { name: "Customers with terms" }), [["globex", "Plan: pro"]]);
  await checkLayoutsAndClose(page, "policy");
});

test("the customer view shows a warning if the customer's reservations were recently denied", async () => {
  await put("model", { limits: [{ name: "tokens", requests: 100, windowMs: 86_400_000 }] });
  const reserve = async () =>
    (await send(endpoint, "/reserve", { type: "model", identifier: "stark", cost: 60, ttlMs: 600_000 })).status;
  assert.deepEqual([await reserve(), await reserve()], [200, 429]);
  const page = await openPage(browser, endpoint, "#/customer?identifier=stark");
  assert.equal(await page.locator(".health").getAttribute("data-state"), "warn");
  assert.match(
    await page.locator(".health").textContent(),
    /^Recently denied\..*Rate limit reached for “tokens”: it cost 60, and 40 remained\./,
  );
  await page.context().close();
});

test("the customer view attributes a denial to open reservations only until the allowance is used up", async () => {
  const anchorTime = Math.floor(Date.now() / 1000 - 60) * 1000;
  await put("video", { limits: [{ name: "clips", requests: 10, period: "year", anchorTime, metered: true }] });
  const customer = { type: "video", identifier: "oscorp" };
  const { reservation } = (await send(endpoint, "/reserve", { ...customer, cost: 10, ttlMs: 600_000 })).body;
  const page = await openPage(browser, endpoint, "#/customer?identifier=oscorp");
  await page.getByText("Denied. Open reservations hold the rest of the allowance").waitFor();
  // Use up the whole allowance, so that the open reservation is no longer the reason for the denial.
  await send(endpoint, "/charge", { ...customer, cost: 10 });
  await page.reload();
  await page.getByText("is used up, and no credits remain").waitFor();
  await send(endpoint, `/reservations/${reservation}/release`, {});
  await send(endpoint, "/grants", { ...customer, limit: "clips", id: "pi_0", amount: 5 });
  await page.reload();
  await page.getByText("Within all limits.").waitFor();
  assert.equal(await page.locator(".share").getAttribute("data-state"), "warn");
  assert.equal(await page.getByRole("button", { name: "Reset…" }).count(), 0);
  await press(page, "Set a term…");
  await page.getByRole("dialog").getByLabel("Amount").fill("50");
  await press(page.getByRole("dialog"), "Set");
  await page.getByText("10 of 50").waitFor();
  assert.deepEqual(page.violations, []);
  await page.context().close();
});

test("the customer view shows the updated credit balance after a grant, a revocation and a refund", async () => {
  // Start the yearly billing period a minute ago, so that it cannot end during the test.
  const limit = { requests: 10, period: "year", anchorTime: Math.floor(Date.now() / 1000 - 60) * 1000, metered: true };
  const hourly = { name: "hourly", requests: 9, windowMs: 3_600_000 };
  await put("llm", { limits: [...["images", "tokens"].map((name) => ({ ...limit, name })), hourly] });
  const page = await openPage(browser, endpoint, "#/customer?identifier=wayne&type=llm");
  const dialog = page.getByRole("dialog");
  const table = (name) => page.getByRole("table", { name });
  async function grant(id, amount, expires = "") {
    await press(page, "Grant credits…");
    await dialog.getByLabel("Limit").selectOption("tokens");
    await dialog.getByLabel("Amount").fill(amount);
    await dialog.getByLabel("Id").fill(id);
    await dialog.getByLabel("Expires").fill(expires);
    await saveScreenshot(page, "grant");
    await press(dialog, "Grant");
  }
  await grant("pi_1", "50");
  await waitForRows(table("Credits, in"), [["pi_1", "tokens", 50, 50]]);
  await use("llm", "wayne", { images: 2, tokens: 30 });
  await grant("pi_1", "50");
  await page.getByText("This grant already exists. No credits were added.").waitFor();
  await waitForRows(
    table("Limits"),
    [
      [0, 8],
      [30, 30],
      ["–", 8],
    ],
    3,
  );
  await press(page, "Revoke…");
  await press(dialog, "Revoke");
  await page
    .getByRole("status")
    .getByText("30 credits were removed from the grant “pi_1” for “tokens”. 20 had been used.")
    .waitFor();
  await table("Credits, in").waitFor({ state: "detached" });
  await send(endpoint, "/charge", { type: "llm", identifier: "wayne", cost: { tokens: 5 } });
  await grant("pi_2", "7", "2100-01-01T00:00");
  await table("Credits, in").locator("time").waitFor();
  await press(page, "Refund…");
  await dialog.getByLabel("Limit").selectOption("tokens");
  await dialog.getByLabel("Amount").fill("8");
  await press(dialog, "Refund");
  // The refund cancels the overage of 5. The other 3 were paid by `pi_1`, which has been revoked.
  const result =
    "“tokens”: 8 refunded (5 of overage cancelled, 3 returned to credits). 3 of these credits were revoked";
  await page.getByRole("status").getByText(result).waitFor();
  await waitForRows(table("Credits, in"), [["pi_2", "tokens", 7, 7]]);

  // Mark the billing periods as `incomplete` in the response. A real node does so only after a restore from backup.
  await page.route("**/usage?*", async (route) => {
    const { periods } = await (await route.fetch()).json();
    await route.fulfill({ json: { periods: periods.map((period) => ({ ...period, incomplete: true })) } });
  });
  await press(page, "Reset…");
  assert.deepEqual(await dialog.locator("option").allTextContents(), ["all unmetered limits", "hourly"]);
  await press(dialog, "Reset");
  await waitForRows(
    table("Limits"),
    [
      [0, 8],
      [7, 7],
      ["–", 9],
    ],
    3,
  );
  await page.getByText("Billing periods for tokens (incomplete after a restore)").click();
  await waitForRows(table("Usage by period"), [["open, incomplete", "–", 35, 8, 27, 10, 17, 0, 0, 10]], 2);
  await waitForRows(table("Credits by period"), [[0, 57, 3, 20, 0, 33, 7]], 2);
  await table("Usage by period").getByText("Days in UTC").click();
  const { days } = (await get("/usage?type=llm")).periods.find(({ limit }) => limit === "tokens");
  assert.deepEqual(
    await table("Usage by period").locator("dt, dd").allTextContents(),
    Object.entries(days).flat().map(String),
  );
  await checkLayoutsAndClose(page, "credits");
});

test("each customer setting, such as a plan or an override, can be set and removed independently", async () => {
  const calls = { name: "calls", requests: 5, period: "year", metered: true, alertPercents: [80] };
  await put("shop", { limits: [calls, { requests: 9, windowMs: 60_000, algorithm: "token-bucket" }] });
  await put("shop/plans/basic", { limits: {} });
  await put("shop/plans/gold", { limits: { calls: { requests: 8 } } });
  await use("shop", "wonka", 1);
  const page = await openPage(browser, endpoint, "#/customer?identifier=wonka", { timezoneId: "Europe/Berlin" });
  const dialog = page.getByRole("dialog");
  const table = (name) => page.getByRole("table", { name, exact: true });
  const terms = [];
  async function submit(term, fields = {}) {
    await press(page, "Set a term…");
    await dialog.getByLabel("Term").selectOption({ label: term });
    for (const [label, value] of Object.entries(fields)) {
      const input = dialog.locator("fieldset").getByLabel(label);
      await (["Plan", "Next plan", "Mode"].includes(label) ? input.selectOption({ label: value }) : input.fill(value));
    }
    assert.deepEqual(await findAccessibilityIssues(page), []);
    await saveScreenshot(page, `term-${terms.length}`);
    await press(dialog, "Set");
  }
  async function expectNewTerm(...row) {
    terms.push(row);
    await waitForRows(table("Terms"), terms);
  }
  const [local, utc] = ["2100-01-01T01:00", "2100-01-01 00:00:00 UTC"];
  await submit("Plan", { Plan: "gold" });
  await expectNewTerm("Plan", "gold");
  await submit("Pending plan", { "Next plan": "basic", From: local });
  await expectNewTerm("Pending plan", `basic, from ${utc}`);
  await submit("Override of 1m", { Burst: "20", Until: local });
  await expectNewTerm("Override of 1m", `bursts of up to 20, until ${utc}`);
  await submit("Override of calls", { Mode: "Soft: can be exceeded", "(%)": "none", "(remaining)": "0, 2" });
  await expectNewTerm("Override of calls", "alerts at 0 and 2 remaining, soft, no percentage alerts, until removed");
  await submit("Block");
  await expectNewTerm("Block", "until removed");
  await page.getByText("Denied. This customer is blocked.", { exact: true }).waitFor();
  await submit("Billing period", { Start: "2027-01-15T11:30", "Time zone": "Asia/Tokyo" });
  await dialog.getByText("would end").waitFor();
  await saveScreenshot(page, "confirmation");
  await press(dialog, "Confirm");
  const period = "anchored at 2027-01-15 10:30:00 UTC, Asia/Tokyo time";
  await expectNewTerm("Billing period", period);
  await waitForRows(table("Limits"), [
    [`calls: 8 per calendar year${period}, metered, alerts at 0 and 2 remaining, soft`],
    ["9 per minutetoken bucket, bursts of up to 20"],
  ]);

  // Saving an unedited form must not change the customer's settings. For example, it must not turn the plan's limit
  // into a per-customer override.
  const stored = await get("/terms?type=shop&identifier=wonka");
  for (const [term] of terms) {
    const card = await page.locator(".card").elementHandle();
    await submit(term);
    await card.waitForElementState("hidden");
    await page.getByText("The term was saved.").waitFor();
    assert.deepEqual(await get("/terms?type=shop&identifier=wonka"), stored, term);
  }
  await submit("Pending plan", { "Next plan": "No plan", From: "" });
  await table("Terms")
    .getByText(/^none, from \d+-01-15 10:30:00 UTC$/)
    .waitFor();
  terms[1][1] = await table("Terms").getByText("none, from").textContent();
  await saveScreenshot(page, "terms");

  while (terms.length > 0) {
    await press(table("Terms").locator("tbody tr").first(), "Remove…");
    await press(dialog, "Remove");
    terms.shift();
    if (terms.length > 0) await waitForRows(table("Terms"), terms);
  }
  await table("Terms").waitFor({ state: "detached" });
  // Each row of the history shows only the customer setting that changed.
  const latest = table("Timeline").locator("tbody tr").nth(1).locator("td");
  await latest.first().waitFor();
  assert.deepEqual((await latest.allTextContents()).slice(1, 4), ["shop", "Terms", "No longer: Block: until removed"]);
  assert.deepEqual(page.violations, []);
  await page.context().close();
});

test("a customer who exceeds a soft limit is not shown as denied", async () => {
  await put("trial", { limits: [{ requests: 1, windowMs: 3_600_000, soft: true }] });
  for (let sent = 0; sent < 3; sent += 1) await use("trial", "cyberdyne", 1);
  const page = await openPage(browser, endpoint);
  const row = page.locator("tr", { hasText: "trial:cyberdyne" });
  await row.waitFor();
  assert.deepEqual((await row.locator("td").allTextContents()).slice(2), ["Allowed, but a soft limit would deny", "2"]);
  await row.getByRole("link").click();
  const banner = page.locator(".card .health[data-state=warn]");
  assert.match(await banner.textContent(), /^Allowed because a limit is soft.*“1 per hour”/);
  const reason = "Allowed, because the limit is soft. Rate limit reached: it cost 1, and 0 remained.";
  await waitForRows(page.getByRole("table", { name: "Denials" }), [[reason, 2]], 1);
  await waitForRows(page.getByRole("table", { name: "Limits" }), [["1 per hoursoft", "1 of 1 100%"]]);

  await put("payg", { limits: [{ name: "tokens", requests: 10, period: "year", metered: true, soft: true }] });
  await use("payg", "soylent", 25);
  await page.goto(`${endpoint}/ui#/customer?identifier=soylent`);
  await banner.filter({ hasText: /^Allowed because a limit is soft.*no credits remain/ }).waitFor();
  assert.equal(await page.locator(".share").getAttribute("data-state"), "warn");
  await checkLayoutsAndClose(page, "soft");
});

test("a prepaid customer sees their credits, and an unused prepaid product shows no denials", async () => {
  const limits = [{ name: "tokens", requests: 0, period: "year", metered: true }];
  for (const type of ["prepaid", "unbought"]) await put(type, { limits });
  await send(endpoint, "/grants", {
    type: "prepaid",
    identifier: "aperture",
    limit: "tokens",
    id: "pi_3",
    amount: 500,
  });
  await use("prepaid", "aperture", 3);
  const page = await openPage(browser, endpoint, "#/customer?identifier=aperture");
  await waitForRows(page.getByRole("table", { name: "Limits" }), [["3497 credits left", 0, 497, 497]], 1);
  await page.getByRole("table", { name: "without usage" }).getByText("unbought").waitFor();
  assert.deepEqual(await page.locator(".card .health strong").allTextContents(), ["Within all limits."]);

  await page.goto(`${endpoint}/ui#/usage`);
  const cells = page.locator("tbody tr").last().filter({ hasText: "aperture" }).locator("td");
  await cells.first().waitFor();
  assert.deepEqual((await cells.allTextContents()).slice(3, 5), ["3", "497"]);
  await page.goto(`${endpoint}/ui#/usage?percent=100`);
  await cells.first().waitFor({ state: "detached" });
  await page.getByRole("link", { name: "acme" }).waitFor();
  assert.equal(await page.getByText("aperture").count(), 0);
  const [file] = await Promise.all([page.waitForEvent("download"), press(page, "Download statements as CSV")]);
  const lines = (await readFile(await file.path(), "utf8")).trim().split("\n");
  assert.equal(lines.length - 1, await page.locator("tbody tr").count());
  assert.ok(await page.getByText("Download credits as CSV").isHidden());
  assert.deepEqual(page.violations, []);
  await page.context().close();
});

test("a customer can be blocked and unblocked under a type without a policy", async () => {
  const config = { requests: 9, windowMs: 3_600_000 };
  const check = async (type) => (await send(endpoint, "/check", { type, identifier: "mallory", config })).status;
  await check("search");
  const page = await openPage(browser, endpoint, "#/customer?identifier=mallory");
  const dialog = page.getByRole("dialog");
  const card = (type) => page.locator(".card", { has: page.getByRole("heading", { name: type }) });
  async function block(type) {
    await press(card(type), "Block…");
    await press(dialog, "Block");
    await card(type).getByText("Denied. This customer is blocked.").waitFor();
  }
  await block("search");
  assert.equal(await card("search").locator("[data-title=Remaining]").textContent(), "0");
  assert.equal(await check("search"), 429);
  await press(card("search"), "Unblock…");
  await press(dialog, "Unblock");
  await card("search").getByRole("table", { name: "Terms" }).waitFor({ state: "detached" });
  assert.equal(await check("search"), 200);

  // The search must find a block even if no check of its type was ever sent.
  await page.getByLabel("Type").fill("signup");
  await press(page, "Look up");
  await block("signup");
  await page.goto(`${endpoint}/ui?again#/customer?identifier=mallory`);
  await card("signup").getByText("Denied. This customer is blocked.").waitFor();
  assert.equal(await check("signup"), 429);
  await checkLayoutsAndClose(page, "blocked");
});

test("the policy table keeps a short type on one line beside long limits", async () => {
  const limit = { requests: 1_000_000, period: "month", timeZone: "America/Los_Angeles", metered: true };
  await put("models", { limits: [{ ...limit, name: "tokens".repeat(8), alertPercents: [50, 80, 90, 100] }] });
  const page = await openPage(browser, endpoint, "#/policies", { viewport: { width: 1300, height: 900 } });
  const { height } = await page.getByText("models", { exact: true }).boundingBox();
  assert.ok(height < 30, `the type is ${height} px high`);
  await page.context().close();
});

test("the change history of a policy imported from Envoy is still shown after the policy is deleted", async () => {
  const headers = { "Content-Type": "application/json" };
  const policies = [{ type: "web/remote_address", limits: [{ requests: 9, windowMs: 60_000 }] }];
  for (const dryRun of [true, false]) {
    const body = JSON.stringify({ domains: ["web"], policies, dryRun });
    assert.equal((await fetch(`${endpoint}/admin/policies`, { method: "POST", headers, body })).status, 200);
  }
  await fetch(`${endpoint}/admin/policies/web%2Fremote_address`, { method: "DELETE" });
  await waitForAdminEntries("web/remote_address", 3);
  const page = await openPage(browser, endpoint, "#/policies/RATE_LIMITER/web%2Fremote_address");
  await page.getByText("This type has no policy.").waitFor();
  await waitForRows(
    page,
    [
      ["9 per minute", "None"],
      ["None", "9 per minute"],
    ],
    2,
  );
  assert.deepEqual(page.violations, []);
  await page.context().close();
});

test("the audit histogram counts all matching entries, and applies the tenant filter", async () => {
  const entry = (_, index) => ({ type: "login", action: "ok", tenant: index % 4 ? "acme" : "globex", details: {} });
  assert.equal((await send(endpoint, "/log/batch", { entries: Array.from({ length: 80 }, entry) })).status, 200);
  const page = await openPage(browser, endpoint, "#/audit?range=all");
  await page.getByText("80 in total.").waitFor();
  await page.getByRole("button", { name: "More filters" }).click();
  await page.getByLabel("Tenant", { exact: true }).fill("globex");
  await page.getByRole("combobox", { name: "Time" }).selectOption("3600000");
  await page.getByRole("button", { name: "Search" }).click();
  await page.getByText("20 in total. Each bar is 1 min.").waitFor();
  await page.getByRole("img", { name: "Entries over time" }).waitFor();
  await waitForRows(page, Array(20).fill(["login"]), 1);
  await checkLayoutsAndClose(page, "histogram");
});
