/** What a support engineer asks: why a customer is refused, what it has used, and who has changed its plan. */

import assert from "node:assert/strict";
import { before, test } from "node:test";

import { startCluster } from "../../clients/js/test/support/cluster.js";
import { waitFor } from "../../clients/js/test/support/wait.js";
import { barriers, openPage, overflow, picture, startBrowser } from "./support/browser.js";
import { ending, send } from "./support/nodes.js";

const PLAN = { name: "calls", requests: 100, windowMs: 86_400_000, metered: true, alertPercents: [80] };
const PLAN_TEXT = "calls=100/1day,metered,alert=80%";
const JOBS = [3, 9, 6];

const context = ending();
let endpoint;
let browser;

const get = async (path) => (await fetch(endpoint + path)).json();
const use = async (type, identifier, cost) =>
  assert.equal((await send(endpoint, "/check", { type, identifier, cost })).status, 200);

const press = (place, name) => place.getByRole("button", { name, exact: true }).click();

async function put(path, body) {
  const headers = { "Content-Type": "application/json" };
  const answer = await fetch(`${endpoint}/admin/policies/${path}`, {
    method: "PUT",
    headers,
    body: JSON.stringify(body),
  });
  assert.equal(answer.status, 200, await answer.text());
}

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

test("one search shows an identifier's limits, why it is refused, and its past periods", async () => {
  const page = await openPage(browser, endpoint, "#/identifier");
  await page.getByRole("textbox", { name: "Identifier" }).fill("acme");
  await page.keyboard.press("Enter");
  const [api, jobs] = [0, 1].map((place) => page.locator(".card").nth(place));
  assert.equal(await api.locator(".health").textContent(), `Denied: nothing is left of ${PLAN_TEXT}.`);
  await hasRows(api.getByRole("table", { name: "Used now" }), [[PLAN_TEXT, "100 of 100", "100%"]]);
  assert.match(await jobs.locator(".health").textContent(), /^No limit is used up/);
  await jobs.getByRole("img", { name: "runs, by period" }).waitFor();
  await jobs.getByText("as a table").click();
  const periods = JOBS.toReversed().map((total) => ["closed", total, 0, total, 0, 0, 10]);
  await hasRows(jobs.locator("details"), periods, 2);
  await hasRows(page.getByRole("table", { name: "nothing is counted" }), [["login", "RATE_LIMITER", "5/1m"]]);
  await inspect(page, "customer");
});

test("a count under a check's own limit is found by its type", async () => {
  await send(endpoint, "/check", { type: "own", identifier: "a/b", config: { requests: 1, windowMs: 3_600_000 } });
  const page = await openPage(browser, endpoint, "#/identifier?identifier=a%2Fb&type=own");
  assert.equal(await page.locator(".health").textContent(), "Denied if a check sends the limit 1/1h.");
  assert.deepEqual(page.faults, []);
  await page.context().close();
});

test("one list shows who is near a quota, the fullest first", async () => {
  const page = await openPage(browser, endpoint, "#/quotas");
  const rows = [
    ["acme", "api", "calls", "100 of 100", "100%"],
    ["initech", "api", "calls", "92 of 100", "92%"],
    ["globex", "api", "calls", "850 of 1,000", "85%"],
  ];
  await hasRows(page, rows);
  await page.getByRole("link", { name: "globex" }).click();
  await page.locator(".card", { hasText: "has an exception" }).waitFor();
  await page.goBack();
  await page.getByLabel("Used").selectOption("90");
  await page.getByRole("button", { name: "Show" }).click();
  await hasRows(page, rows.slice(0, 2));
  await inspect(page, "near-quota");
});

test("the editor keeps what a limit is billed by, and a policy shows its history and its exceptions", async () => {
  const page = await openPage(browser, endpoint, "#/policies");
  const changed = `${PLAN_TEXT} seats=5/month,anchor=31,metered 70/week`;
  await page.locator("tr", { hasText: PLAN_TEXT }).getByRole("button", { name: "Change…" }).click();
  const limits = page.getByRole("textbox", { name: "Limits" });
  assert.equal(await limits.inputValue(), PLAN_TEXT);
  await limits.fill(changed);
  await page.getByRole("button", { name: "Change", exact: true }).click();
  await recorded("seats", 1);
  await page.getByRole("link", { name: "api" }).click();
  const history = [
    ["127.0.0.1", PLAN_TEXT, changed],
    ["127.0.0.1", "none", PLAN_TEXT],
  ];
  await hasRows(page.getByRole("table", { name: "History" }), history, 1);
  const excepted = PLAN_TEXT.replace("100", "1000");
  await page.getByRole("link", { name: "globex" }).click();
  await hasRows(page.getByRole("table", { name: "History of" }), [["api", "none", excepted]], 2);
  await page.goBack();
  await hasRows(page.getByRole("table", { name: "Exceptions" }), [["globex", excepted]]);
  await inspect(page, "policy");
});

test("a customer whose reservations are denied is not shown in green", async () => {
  await put("model", { limits: [{ name: "tokens", requests: 100, windowMs: 86_400_000 }] });
  const reserve = async () =>
    (await send(endpoint, "/reserve", { type: "model", identifier: "stark", cost: 60, ttlMs: 600_000 })).status;
  assert.deepEqual([await reserve(), await reserve()], [200, 429]);
  const page = await openPage(browser, endpoint, "#/identifier?identifier=stark");
  assert.equal(await page.locator(".health").getAttribute("data-state"), "warn");
  assert.match(await page.locator(".health").textContent(), /^Denied if .* on this node: 1\.$/);
  await page.context().close();
});

test("credits are granted, revoked and reconciled, and only a refund lowers the bill", async () => {
  // The period starts now, so that it cannot end during the test.
  const limit = { requests: 10, period: "year", anchorTime: Math.floor(Date.now() / 1000 - 60) * 1000, metered: true };
  await put("llm", { limits: ["images", "tokens"].map((name) => ({ ...limit, name })) });
  const page = await openPage(browser, endpoint, "#/identifier?identifier=wayne&type=llm");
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
  await hasRows(table("Grants"), [["pi_1", "tokens", 50, 50]]);
  await use("llm", "wayne", { images: 2, tokens: 30 });
  await grant("pi_1", "50");
  await page.getByText("This grant exists already.").waitFor();
  await hasRows(
    table("Used now"),
    [
      [0, 8],
      [30, 30],
    ],
    3,
  );
  await press(page, "Revoke…");
  await press(dialog, "Revoke");
  await table("Grants").waitFor({ state: "detached" });
  await send(endpoint, "/charge", { type: "llm", identifier: "wayne", cost: { tokens: 5 } });
  await grant("pi_2", "7", "2100-01-01T00:00");
  await table("Grants").locator("time").waitFor();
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
    table("Used now"),
    [
      [0, 8],
      [7, 17],
    ],
    3,
  );
  await page.getByText("tokens as a table (incomplete after a restore)").click();
  await hasRows(table("Total ="), [["open, incomplete", 35, 1, 34, 4, 0, 10]], 2);
  await hasRows(table("Credits:"), [[0, 57, 20, 0, 30, 7]], 2);
  await table("Total =").getByText("Days in UTC").click();
  const { days } = (await get("/usage?type=llm")).periods.find(({ limit }) => limit === "tokens");
  assert.deepEqual(await table("Total =").locator("dt, dd").allTextContents(), Object.entries(days).flat().map(String));
  await inspect(page, "credits");
});

test("an exception stores only its changes, and the loss of a count needs a confirmation", async () => {
  const calls = { name: "calls", requests: 5, period: "month" };
  await put("plan", { limits: [calls, { requests: 9, windowMs: 60_000 }] });
  await put("plan/identifiers/aaa", { unlimited: true });
  await put("plan/identifiers/wonka", { limits: [{ ...calls, requests: 8 }] });
  const page = await openPage(browser, endpoint, "#/identifier?identifier=wonka", { timezoneId: "Europe/Berlin" });
  const dialog = page.getByRole("dialog");
  await press(page, "Change the exception…");
  assert.equal(await dialog.getByRole("textbox", { name: "Limits" }).inputValue(), "calls=8/month");
  await dialog.getByLabel("Exception").selectOption("billingPeriod");
  await dialog.getByLabel("Start").fill("2027-01-15T11:30");
  await dialog.getByLabel("Time zone").fill("Asia/Tokyo");
  await picture(page, "billing-period");
  await press(dialog, "Set");
  await dialog.getByText("would end").waitFor();
  await picture(page, "confirmation");
  await press(dialog, "Confirm");
  const period = "timezone=Asia/Tokyo,anchor=2027-01-15T10:30:00Z";
  await hasRows(page.getByRole("table", { name: "Used now" }), [[`calls=8/month,${period}`], ["9/1m"]]);
  await put("plan/identifiers/wonka", { blocked: true, until: Date.now() + 3_600_000 });
  await page.getByRole("link", { name: "plan" }).click();
  const changes = [["unlimited"], ["blocked"], [`calls=8/month (billing period: ${period})`]];
  await hasRows(page.getByRole("table", { name: "Exceptions that" }), changes, 1);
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
  await page.getByText("This type has no policy now.").waitFor();
  await hasRows(
    page,
    [
      ["9/1m", "none"],
      ["none", "9/1m"],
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
