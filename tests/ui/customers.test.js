/** What a support engineer asks: why a customer is refused, what it has used, and who has changed its plan. */

import assert from "node:assert/strict";
import { before, test } from "node:test";

import { startCluster } from "../../clients/js/test/support/cluster.js";
import { waitFor } from "../../clients/js/test/support/wait.js";
import { barriers, openPage, overflow, picture, startBrowser } from "./support/browser.js";
import { ending, putPolicy, send } from "./support/nodes.js";

const PLAN = { name: "calls", requests: 100, windowMs: 86_400_000, metered: true, alertPercents: [80] };
const PLAN_TEXT = "calls: 100 per day (metered, alerts at 80%)";
const JOBS = [3, 9, 6];

const context = ending();
let endpoint;
let browser;

const get = async (path) => (await fetch(endpoint + path)).json();
const use = async (type, identifier, cost) =>
  assert.equal((await send(endpoint, "/check", { type, identifier, cost })).status, 200);

const press = (place, name) => place.getByRole("button", { name, exact: true }).click();

const put = (path, body) => putPolicy(endpoint, path, body);

before(async () => {
  endpoint = (await startCluster(context, 1)).endpoint(1);
  browser = await startBrowser(context);
  await put("api", { limits: [PLAN] });
  await put("jobs", { limits: [{ name: "runs", requests: 10, windowMs: 1000, metered: true }] });
  await put("login", { limits: [{ requests: 5, windowMs: 60_000 }] });
  await put("api/identifiers/globex", { limits: [{ ...PLAN, requests: 1000 }] });
  for (const [identifier, cost] of Object.entries({ acme: 100, globex: 850, hooli: 10, initech: 92 })) {
    await use("api", identifier, cost);
  }
  for (const [place, cost] of JOBS.entries()) {
    await use("jobs", "acme", cost);
    await waitFor("the period is closed", async () => (await get("/usage?status=closed")).periods.length > place);
  }
});

/** Waits until the rows in `place` begin with these cells, not counting the first `skipped`. */
function hasRows(place, rows, skipped = 0) {
  return waitFor(`the rows are ${rows.join("; ")}`, async () => {
    const read = (all) => all.map((row) => [...row.cells].map((cell) => cell.textContent));
    const found = await place.locator("tbody tr").evaluateAll(read);
    return found.map((cells) => cells.slice(skipped, skipped + rows[0].length)).join(";") === rows.join(";");
  });
}

/** Waits until the admin audit log has `count` entries with this text. A node records a result after its answer. */
function recorded(text, count) {
  return waitFor("the change is recorded", async () => {
    const { body } = await send(endpoint, "/do/AUDIT_LOGGER/name/tallykeep.system/query", {});
    return body.entries.filter((entry) => JSON.stringify(entry).includes(text)).length === count;
  });
}

/** Looks at the page light, dark and on a phone, and closes it. */
async function inspect(page, name) {
  await waitFor("all has come", async () => (await page.locator(".loading").count()) === 0);
  for (const [look, colorScheme, width] of [
    ["light", "light", 1280],
    ["dark", "dark", 1280],
    ["phone", "light", 360],
  ]) {
    await page.emulateMedia({ colorScheme, reducedMotion: "reduce" });
    await page.setViewportSize({ width, height: 800 });
    assert.deepEqual([await barriers(page), await overflow(page)], [[], 0], look);
    await picture(page, `${name}-${look}`);
  }
  assert.deepEqual(page.faults, []);
  await page.context().close();
}

test("one search shows an identifier's limits, why it is denied, and its past periods", async () => {
  const page = await openPage(browser, endpoint);
  await page.getByRole("searchbox").fill("acme");
  await page.keyboard.press("Enter");
  const [api, jobs] = [0, 1].map((place) => page.locator(".card").nth(place));
  assert.match(
    await api.locator(".health").textContent(),
    /^Denied. The limit “calls: 100 per day” is used up. It resets in 2/,
  );
  await hasRows(api.getByRole("table", { name: "Limits" }), [["100 of 100 100%"]], 1);
  assert.match(await jobs.locator(".health").textContent(), /^Within all limits/);
  await jobs.getByText("18 in the last 31 days").waitFor();
  await jobs.getByText("Billing periods").click();
  const periods = JOBS.toReversed().map((total) => ["closed", total, 0, total, 0, 0, 10]);
  await hasRows(jobs.locator("details"), periods, 2);
  await hasRows(page.getByRole("table", { name: "without usage" }), [["login", "RATE_LIMITER", "5 per minute"]]);
  await inspect(page, "customer");
});

test("one search finds counts without a policy, without a type, and in a limiter with any name", async () => {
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
  assert.deepEqual(page.faults, []);
  await page.context().close();
});

test("a customer outside the sample of limiters is found by a common type, or by entering the type", async () => {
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
  assert.deepEqual(page.faults, []);
  await page.context().close();
});

test("usage is listed with the highest share first, and bars change colour near the allowance", async () => {
  const page = await openPage(browser, endpoint, "#/usage");
  const rows = [
    ["acme", "api", "calls", "100 of 100 100%"],
    ["initech", "api", "calls", "92 of 100 92%"],
    ["globex", "api", "calls", "850 of 1,000 85%"],
    ["hooli", "api", "calls", "10 of 100 10%"],
  ];
  await hasRows(page, rows);
  const colours = await page
    .locator("meter")
    .evaluateAll((all) => all.map((bar) => getComputedStyle(bar).getPropertyValue("--fill")));
  assert.deepEqual(
    colours.map((colour) => colours.indexOf(colour)),
    [0, 1, 1, 3],
  );
  await page.getByRole("link", { name: "globex" }).click();
  await page.locator(".pill", { hasText: "Exception" }).waitFor();
  await page.goBack();
  await page.getByLabel("Used").selectOption("90");
  await page.getByRole("button", { name: "Filter" }).click();
  await hasRows(page, rows.slice(0, 2));
  await inspect(page, "near-quota");
});

test("the editor keeps what a limit is billed by, and a policy shows its history and its exceptions", async () => {
  const page = await openPage(browser, endpoint, "#/policies");
  const changed = `${PLAN_TEXT}seats: 5 per minute (metered)`;
  await page.locator("tr", { hasText: PLAN_TEXT }).getByRole("button", { name: "Change…" }).click();
  await press(page, "Add a limit");
  await page.getByLabel("Name").last().fill("seats");
  await page.getByLabel("Amount").last().fill("5");
  await page.getByLabel("Metered").last().check();
  await page.getByRole("button", { name: "Change", exact: true }).click();
  await recorded("seats", 1);
  await page.getByRole("link", { name: "api" }).click();
  const history = [
    ["127.0.0.1", PLAN_TEXT, changed],
    ["127.0.0.1", "None", PLAN_TEXT],
  ];
  await hasRows(page.getByRole("table", { name: "History" }), history, 1);
  const excepted = PLAN_TEXT.replace("100", "1,000");
  await page.getByRole("link", { name: "globex" }).click();
  await hasRows(page.getByRole("table", { name: "History of" }), [["api", "None", excepted]], 2);
  await page.goBack();
  await hasRows(page.getByRole("table", { name: "Exceptions" }), [["globex", excepted]]);
  await inspect(page, "policy");
});

test("a customer whose reservations are denied is not shown in green", async () => {
  await put("model", { limits: [{ name: "tokens", requests: 100, windowMs: 86_400_000 }] });
  const reserve = async () =>
    (await send(endpoint, "/reserve", { type: "model", identifier: "stark", cost: 60, ttlMs: 600_000 })).status;
  assert.deepEqual([await reserve(), await reserve()], [200, 429]);
  const page = await openPage(browser, endpoint, "#/customer?identifier=stark");
  assert.equal(await page.locator(".health").getAttribute("data-state"), "warn");
  assert.match(
    await page.locator(".health").textContent(),
    /^Recent denials on this node: 1\..*40 of “tokens: 100 per day”/,
  );
  await page.context().close();
});

test("a denial is attributed to open reservations, or to a used allowance without credits", async () => {
  const anchorTime = Math.floor(Date.now() / 1000 - 60) * 1000;
  await put("video", { limits: [{ name: "clips", requests: 10, period: "year", anchorTime, metered: true }] });
  const customer = { type: "video", identifier: "oscorp" };
  const { reservation } = (await send(endpoint, "/reserve", { ...customer, cost: 10, ttlMs: 600_000 })).body;
  const page = await openPage(browser, endpoint, "#/customer?identifier=oscorp");
  await page.getByText("Denied. Open reservations hold the rest of the allowance").waitFor();
  // Releasing the reservation would now free nothing.
  await send(endpoint, "/charge", { ...customer, cost: 10 });
  await page.reload();
  await page.getByText("is used up, and no credits remain").waitFor();
  await send(endpoint, `/reservations/${reservation}/release`, {});
  await send(endpoint, "/grants", { ...customer, limit: "clips", id: "pi_0", amount: 5 });
  await page.reload();
  await page.getByText("Within all limits.").waitFor();
  assert.equal(await page.locator(".share").getAttribute("data-state"), "warn");
  // Entering only an amount raises the allowance, instead of adding a second limit.
  await press(page, "Set an exception…");
  await page.getByRole("dialog").getByLabel("Amount").fill("50");
  await press(page.getByRole("dialog"), "Set");
  await page.getByText("10 of 50").waitFor();
  assert.deepEqual(page.faults, []);
  await page.context().close();
});

test("credits are granted, revoked and reconciled, and only a refund lowers the bill", async () => {
  // The period starts now, so that it cannot end during the test.
  const limit = { requests: 10, period: "year", anchorTime: Math.floor(Date.now() / 1000 - 60) * 1000, metered: true };
  await put("llm", { limits: ["images", "tokens"].map((name) => ({ ...limit, name })) });
  const page = await openPage(browser, endpoint, "#/customer?identifier=wayne&type=llm");
  const dialog = page.getByRole("dialog");
  const table = (name) => page.getByRole("table", { name });
  async function grant(id, amount, expires = "") {
    await press(page, "Grant credits…");
    await dialog.getByLabel("Limit").selectOption("tokens");
    await dialog.getByLabel("Amount").fill(amount);
    await dialog.getByLabel("Id").fill(id);
    await dialog.getByLabel("Expires").fill(expires);
    await picture(page, "grant");
    await press(dialog, "Grant");
  }
  await grant("pi_1", "50");
  await hasRows(table("Credits, in"), [["pi_1", "tokens", 50, 50]]);
  await use("llm", "wayne", { images: 2, tokens: 30 });
  await grant("pi_1", "50");
  await page.getByText("This grant already exists.").waitFor();
  await hasRows(
    table("Limits"),
    [
      [0, 8],
      [30, 30],
    ],
    2,
  );
  await press(page, "Revoke…");
  await press(dialog, "Revoke");
  await table("Credits, in").waitFor({ state: "detached" });
  await send(endpoint, "/charge", { type: "llm", identifier: "wayne", cost: { tokens: 5 } });
  await grant("pi_2", "7", "2100-01-01T00:00");
  await table("Credits, in").locator("time").waitFor();
  await press(page, "Refund…");
  await dialog.getByLabel("Limit").selectOption("tokens");
  await press(dialog, "Refund");
  await page.getByText("1 refunded.").waitFor();

  // Only a restore sets this flag, which the server's tests cover.
  await page.route("**/usage?*", async (route) => {
    const { periods } = await (await route.fetch()).json();
    await route.fulfill({ json: { periods: periods.map((period) => ({ ...period, incomplete: true })) } });
  });
  await press(page, "Reset…");
  await dialog.getByLabel("Limit").selectOption("tokens");
  await press(dialog, "Reset");
  await hasRows(
    table("Limits"),
    [
      [0, 8],
      [7, 17],
    ],
    2,
  );
  await page.getByText("Billing periods for tokens (incomplete after a restore)").click();
  await hasRows(table("Usage by period"), [["open, incomplete", 35, 1, 34, 4, 0, 10]], 2);
  await hasRows(table("Credits by period"), [[0, 57, 20, 0, 30, 7]], 2);
  await table("Usage by period").getByText("Days in UTC").click();
  const { days } = (await get("/usage?type=llm")).periods.find(({ limit }) => limit === "tokens");
  assert.deepEqual(
    await table("Usage by period").locator("dt, dd").allTextContents(),
    Object.entries(days).flat().map(String),
  );
  await inspect(page, "credits");
});

test("an exception stores only its changes, and the loss of a count needs a confirmation", async () => {
  const calls = { name: "calls", requests: 5, period: "month" };
  await put("plan", { limits: [calls, { requests: 9, windowMs: 60_000 }] });
  await put("plan/identifiers/aaa", { unlimited: true });
  await put("plan/identifiers/wonka", { limits: [{ ...calls, requests: 8 }] });
  const page = await openPage(browser, endpoint, "#/customer?identifier=wonka", { timezoneId: "Europe/Berlin" });
  const dialog = page.getByRole("dialog");
  await press(page, "Change the exception…");
  assert.equal(await dialog.getByLabel("Amount").inputValue(), "8");
  await dialog.getByLabel("Exception").selectOption("billingPeriod");
  await dialog.getByLabel("Start").fill("2027-01-15T11:30");
  await dialog.getByLabel("Time zone, such").fill("Asia/Tokyo");
  await picture(page, "billing-period");
  await press(dialog, "Set");
  await dialog.getByText("would end").waitFor();
  await picture(page, "confirmation");
  await press(dialog, "Confirm");
  const period = "anchored at 2027-01-15 10:30:00 UTC, Asia/Tokyo time";
  await hasRows(page.getByRole("table", { name: "Limits" }), [
    [`calls: 8 per calendar month${period}`],
    ["9 per minute"],
  ]);
  await put("plan/identifiers/wonka", { blocked: true, until: Date.now() + 3_600_000 });
  await page.getByRole("link", { name: "plan" }).click();
  const changes = [["Unlimited"], ["Blocked"], [`calls: 8 per calendar monthBilling period: ${period}`]];
  await hasRows(page.getByRole("table", { name: "Exceptions", exact: true }), changes, 1);
  assert.deepEqual(page.faults, []);
  await page.context().close();
});

test("a policy's history has imports of Envoy's domains, and outlasts the policy", async () => {
  const headers = { "Content-Type": "application/json" };
  const policies = [{ type: "web/remote_address", limits: [{ requests: 9, windowMs: 60_000 }] }];
  for (const dryRun of [true, false]) {
    const body = JSON.stringify({ domains: ["web"], policies, dryRun });
    assert.equal((await fetch(`${endpoint}/admin/policies`, { method: "POST", headers, body })).status, 200);
  }
  await fetch(`${endpoint}/admin/policies/web%2Fremote_address`, { method: "DELETE" });
  await recorded("web/remote_address", 3);
  const page = await openPage(browser, endpoint, "#/policies/RATE_LIMITER/web%2Fremote_address");
  await page.getByText("This type has no policy.").waitFor();
  await hasRows(
    page,
    [
      ["9 per minute", "None"],
      ["None", "9 per minute"],
    ],
    2,
  );
  assert.deepEqual(page.faults, []);
  await page.context().close();
});

test("the histogram counts all entries that match, also of one tenant", async () => {
  const entry = (_, place) => ({ type: "login", action: "ok", tenant: place % 4 ? "acme" : "globex", details: {} });
  assert.equal((await send(endpoint, "/log/batch", { entries: Array.from({ length: 80 }, entry) })).status, 200);
  const page = await openPage(browser, endpoint, "#/audit?range=all");
  await page.getByText("80 in total.").waitFor();
  await page.getByLabel("Tenant").fill("globex");
  await page.getByRole("combobox", { name: "Time" }).selectOption("3600000");
  await page.getByRole("button", { name: "Search" }).click();
  await page.getByText("20 in total. Each bar is 1 min.").waitFor();
  await page.getByRole("img", { name: "Entries over time" }).waitFor();
  await hasRows(page, Array(20).fill(["login"]), 1);
  await inspect(page, "histogram");
});
