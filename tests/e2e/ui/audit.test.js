/** Tests the audit log view of the web interface. */

import assert from "node:assert/strict";
import { readFile } from "node:fs/promises";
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
import { startClusterWithData, createFileContext, putPolicy, send } from "./support/nodes.js";

const context = createFileContext();
let cluster;
let endpoint;
let browser;

before(async () => {
  cluster = await startClusterWithData(context);
  endpoint = cluster.endpoint(1);
  browser = await startBrowser(context);
});

const rows = (page) => page.locator("tbody tr");

async function waitForRows(page, number) {
  await waitFor(`${number} entries are shown`, async () => (await rows(page).count()) === number);
}

/**
 * Returns the UTC date of an entry, which is also the name of the daily audit log that stores it. The date comes from
 * the timestamp in the first 48 bits of the entry's id.
 */
const dayOf = (id) => new Date(parseInt(id.replace("-", "").slice(0, 12), 16)).toISOString().slice(0, 10);

async function logMany(type, number) {
  const entries = Array.from({ length: number }, (_, index) => ({ type, action: `n${index}`, details: {} }));
  assert.equal((await send(endpoint, "/log/batch", { entries })).status, 200);
}

test("the audit view filters by type, user, IP address and time, and keeps the filters in the URL", async () => {
  const page = await openPage(browser, endpoint, "#/audit");
  await waitForRows(page, 12);
  await saveScreenshot(page, "audit");
  const field = (label) => page.getByLabel(label, { exact: true });
  const search = () => page.getByRole("button", { name: "Search" }).click();
  await field("Type").fill("payment");
  await search();
  await waitForRows(page, 4);
  assert.match(page.url(), /#\/audit\?type=payment&range=custom&from=/);
  await field("User").fill("user-0");
  await search();
  await waitForRows(page, 1);
  await page.goBack();
  await waitForRows(page, 4);
  assert.equal(await field("User").inputValue(), "");
  await field("Type").fill("");
  await page.getByRole("button", { name: "More filters" }).click();
  await field("IP address").fill("203.0.113.7");
  await search();
  await waitForRows(page, 1);
  assert.match(await rows(page).textContent(), /wix_request.*api_call.*user-3.*203\.0\.113\.7.*sent=7/s);
  await field("IP address").fill("203.0.113.99");
  await search();
  await page.locator(".empty", { hasText: "No matching entries" }).waitFor();
  await page.goto(`${endpoint}/ui#/audit?range=custom&from=2020-01-01T00:00:30&to=2020-01-02T00:00:30`);
  await waitFor(
    "the form reflects the URL",
    async () => (await field("From (UTC)").count()) === 1 && (await field("From (UTC)").inputValue()) !== "",
  );
  await page.locator(".empty").waitFor();
  assert.equal(await field("From (UTC)").inputValue(), "2020-01-01T00:00:30");
  await page.goto(`${endpoint}/ui#/audit?range=custom&from=2020-01-02T00:00:30&to=2020-01-01T00:00:30`);
  await page.locator(".problem", { hasText: "From is after To." }).waitFor();
  assert.deepEqual(page.violations, []);
  await page.context().close();
});

test("the audit view and its export apply the same filters and sort order", async () => {
  const entries = [
    { type: "order", action: "placed", userId: "Doe, Ann", details: { order: { id: 17 } } },
    { type: "order", action: "paid", userId: "bob", details: { order: { id: "17" }, note: "by card" } },
    { type: "order", action: "cancelled", userId: "eve", details: { order: { id: 18 } } },
  ];
  await send(endpoint, "/log/batch", { entries });
  const page = await openPage(browser, endpoint, "#/audit?type=order");
  await page.getByRole("button", { name: "More filters" }).click();
  await page.getByRole("combobox", { name: "Order" }).selectOption("asc");
  for (const [name, value, actions] of [
    ["Action", '"placed", "cancelled"', "placed,cancelled"],
    ["User", '"bob", "Doe, Ann"', "placed,paid"],
    ["User", "Doe, Ann", "placed"],
    ["Action begins with", "p", "placed,paid"],
    ["Except user", '"bob", "Doe, Ann"', "cancelled"],
    ["Except details", "note=by card", "placed,cancelled"],
    ["Contains text", "card", "paid"],
    ["Details", "order.id=17", "placed,paid"],
    ["Details", 'order.id="17", "18"', "placed,paid,cancelled"],
    ["Details", "order.id=17, note=by card", "paid"],
  ]) {
    const input = page.getByRole("textbox", { name, exact: true });
    await input.fill(value);
    await input.press("Enter");
    await waitFor(
      value,
      async () => (await page.locator("td[data-title=Action]").allTextContents()).join() === actions,
    );
    const [download] = await Promise.all([page.waitForEvent("download"), page.getByText("Export CSV").click()]);
    assert.equal((await readFile(await download.path(), "utf8")).match(/placed|paid|cancelled/g).join(), actions);
    await input.fill("");
  }
  assert.deepEqual(page.violations, []);
  await page.context().close();
});

test("the audit view can find and verify entries of the admin audit log and the usage log", async () => {
  await putPolicy(endpoint, "billed", {
    limits: [{ name: "calls", requests: 1, period: "year", metered: true, alertPercents: [100] }],
  });
  await send(endpoint, "/check", { type: "billed", identifier: "acme" });
  const page = await openPage(browser, endpoint, "#/audit");
  await page.getByRole("button", { name: "More filters" }).click();
  for (const [label, hasText] of [
    ["Admin audit log", "policies.put"],
    ["Usage log", "threshold"],
  ]) {
    await page.getByRole("combobox", { name: "Log" }).selectOption({ label });
    await page.getByRole("button", { name: "Search" }).click();
    await rows(page).filter({ hasText }).first().getByRole("button").click();
    await page.getByRole("button", { name: "Verify" }).click();
    await page.getByRole("heading", { name: "Verified" }).waitFor();
    await page.getByRole("button", { name: "Close" }).click();
  }
  assert.deepEqual(page.violations, []);
  await page.context().close();
});

test("the audit view fetches the next result page if a page is empty but has a cursor", async () => {
  const page = await openPage(browser, endpoint);
  // Simulate a node that reaches its scan limit on the first page without finding a match.
  const pages = {
    first: { entries: [], cursor: "second" },
    second: { entries: [{ id: "a", timestamp: Date.now(), type: "rare" }] },
  };
  await page.route("**/query", (route) =>
    route.fulfill({ json: pages[route.request().postDataJSON().cursor ?? "first"] }),
  );
  await page.getByRole("link", { name: "Audit log" }).click();
  await waitForRows(page, 1);
  assert.match(await rows(page).textContent(), /rare/);
  assert.deepEqual(page.violations, []);
  await page.context().close();
});

test("the audit entry dialog shows JSON numbers exactly as they were logged, without rounding", async () => {
  const exact = '{"type":"exact","action":"numbers","details":{"amount":10.50,"large":12345678901234567890}}';
  const numbers = /"amount": 10\.50,\s+"large": 12345678901234567890/;
  assert.equal((await fetch(`${endpoint}/log`, { method: "POST", body: exact })).status, 200);
  const page = await openPage(browser, endpoint, "#/audit?type=exact");
  await waitForRows(page, 1);
  await rows(page).getByRole("button").click();
  const dialog = page.getByRole("dialog");
  assert.match(await dialog.locator("pre").textContent(), numbers);
  assert.deepEqual(await findAccessibilityIssues(page), []);
  await saveScreenshot(page, "audit-entry");
  await dialog.getByRole("link", { name: "find all entries with this action" }).click();
  await waitFor("the URL contains the new search", async () =>
    page.url().endsWith("#/audit?action=%22numbers%22&range=all"),
  );
  await waitForRows(page, 1);
  assert.equal(await page.getByRole("dialog").count(), 0);
  assert.deepEqual(page.violations, []);
  await page.context().close();
});

test("the browser verifies an entry's proof, and rejects an altered entry", async () => {
  await send(endpoint, "/log", { type: "proven", action: "paid", details: { amount: 100 } });
  const page = await openPage(browser, endpoint, "#/audit?type=proven");
  await waitForRows(page, 1);
  const verify = async () => {
    await rows(page).getByRole("button").click();
    await page.getByRole("button", { name: "Verify" }).click();
    return page.getByRole("dialog");
  };
  const dialog = await verify();
  await dialog.getByRole("heading", { name: "Verified" }).waitFor();
  assert.match(await dialog.textContent(), /Signed by.*\/node\d, .*\/node\d, /);
  await saveScreenshot(page, "audit-proof");
  await dialog.getByRole("button", { name: "Close" }).click();

  // Simulate a node that returns an altered entry.
  await page.route("**/query", async (route) => {
    const response = await route.fetch();
    await route.fulfill({ response, body: (await response.text()).replace('"amount":100', '"amount":900') });
  });
  await page.getByRole("button", { name: "Search" }).click();
  await page.getByText("amount=900").waitFor();
  await (await verify()).getByText("a different text").waitFor();
  await page.context().close();
});

test("the browser verifies a redacted entry, and rejects a forged one", async () => {
  const { id } = (await send(endpoint, "/log", { type: "secret", action: "told", details: {} })).body;
  const response = await fetch(`${endpoint}/admin/redactions/AUDIT_LOGGER/name/${dayOf(id)}`, {
    method: "POST",
    headers: { "Content-Type": "application/json" },
    body: JSON.stringify({ id, reason: "a request" }),
  });
  assert.equal(response.status, 200);
  const page = await openPage(browser, endpoint, "#/audit?type=redacted");
  await waitForRows(page, 1);
  const dialog = page.getByRole("dialog");
  const verify = async () => {
    await rows(page).getByRole("button").click();
    await page.getByRole("button", { name: "Verify" }).click();
  };
  await verify();
  await dialog.getByRole("heading", { name: "Verified" }).waitFor();
  await dialog.getByRole("button", { name: "Close" }).click();

  // Simulate a malicious node that adds a forged field to the redacted entry, in both the query response and the proof.
  // The Merkle tree does not protect the content of a redacted entry.
  const forged = (text) => text.replace('"details":{', '"details":{"amount":900,');
  const decoded = (text) => Buffer.from(text, "base64").toString("latin1");
  const forgedProof = (text) =>
    text.replace(
      /^extra (.*)$/m,
      (_, extra) => `extra ${Buffer.from(forged(decoded(extra)), "latin1").toString("base64")}`,
    );
  for (const [address, change] of [
    ["**/query", forged],
    ["**/proof?*", forgedProof],
  ]) {
    await page.route(address, async (route) => {
      const response = await route.fetch();
      await route.fulfill({ response, body: change(await response.text()) });
    });
  }
  await page.getByRole("button", { name: "Search" }).click();
  await page.getByText("amount=900").waitFor();
  await verify();
  await dialog.getByText("a different text").waitFor();
  await page.context().close();
});

test("follow mode shows each new audit entry exactly once", async () => {
  const page = await openPage(browser, endpoint, "#/audit?type=followed");
  await page.locator(".empty").waitFor();
  await page.getByRole("button", { name: "Follow" }).click();
  for (const index of [1, 2, 3]) {
    await send(cluster.endpoint(index), "/log", { type: "followed", action: `step-${index}`, details: {} });
    await waitForRows(page, index);
    assert.match(await rows(page).first().textContent(), new RegExp(`step-${index}`));
  }
  await send(endpoint, "/log", { type: "other", action: "unseen", details: {} });
  assert.match(await page.locator("#live").textContent(), /1 new entry/);
  await page.getByRole("button", { name: "Following" }).click();
  await waitForRows(page, 3);
  assert.deepEqual(page.violations, []);
  await page.context().close();
});

test("rows that were imported late are counted, and make no older entry look new", async () => {
  const importRows = (...times) => {
    const entries = times.map((timestamp) => ({ id: "row", timestamp, type: "imported", action: `at-${timestamp}` }));
    const headers = { "Content-Type": "application/json" };
    return fetch(`${endpoint}/admin/import`, { method: "POST", headers, body: JSON.stringify({ entries }) });
  };
  const dayMs = 86_400_000;
  const startTime = (Math.floor(Date.now() / dayMs) - 1) * dayMs;
  await importRows(...Array.from({ length: 60 }, (_, index) => startTime + dayMs / 2 + index));
  await importRows(startTime);
  const page = await openPage(browser, endpoint, "#/audit?type=imported&range=all");
  await page.getByText("61 in total.").waitFor();
  await press(page, "Follow");
  await send(endpoint, "/log", { type: "imported", action: "live" });
  await waitForRows(page, 51);
  assert.deepEqual(page.violations, []);
  await page.context().close();
});

test("following a past range adds no later entries, and its empty export saves no file", async () => {
  const page = await openPage(browser, endpoint, "#/audit?from=2020-01-01&to=2020-01-01");
  page.on("download", () => page.violations.push("a file was saved"));
  await press(page, "Follow");
  await page.getByText("This range has ended.").waitFor();
  assert.equal(await rows(page).count(), 0);
  await press(page, "Export CSV");
  await page.getByText("Nothing matches, so no file was saved.").waitFor();
  assert.deepEqual(page.violations, []);
  await page.context().close();
});

test("a shared link to the last 24 hours keeps its entries, whereas a reload shows new ones", async () => {
  await logMany("shared", 1);
  const page = await openPage(browser, endpoint, "#/audit?type=shared");
  await waitForRows(page, 1);
  const { hash } = new URL(page.url());
  await logMany("shared", 2);
  const colleague = await openPage(browser, endpoint, hash);
  await colleague.getByText("Showing 1 entry").waitFor();
  await page.reload();
  await waitForRows(page, 3);
  for (const one of [page, colleague]) await one.context().close();
});

test("the Load more button appends older audit entries one page at a time", async () => {
  await logMany("many", 120);
  const page = await openPage(browser, endpoint, "#/audit?type=many");
  await waitForRows(page, 50);
  await page.route("**/query", (route) => route.fulfill({ status: 400, json: {} }), { times: 1 });
  await press(page, "Load more");
  await page.locator(".problem").waitFor();
  assert.equal(await rows(page).count(), 50);
  for (const [label, number] of Object.entries({ "Try again": 100, "Load more": 120 })) {
    await press(page, label);
    await waitForRows(page, number);
  }
  await waitFor(
    "the Load more button is hidden",
    async () => !(await page.getByRole("button", { name: "Load more" }).isVisible()),
  );
  assert.deepEqual(page.violations, []);
  await page.context().close();
});

test("older audit entries load without a gap after live updates exceed the page's row limit", async () => {
  await logMany("flood", 60);
  const page = await openPage(browser, endpoint, "#/audit?type=flood");
  await waitForRows(page, 50);
  await page.getByRole("button", { name: "Follow" }).click();
  // Log more than the 500 entries that the page keeps, so that it must discard the oldest rows.
  await logMany("flood", 600);
  await waitForRows(page, 500);
  await page.getByRole("button", { name: "Following" }).click();
  await waitForRows(page, 50);
  await page.getByRole("button", { name: "Load more" }).click();
  await waitForRows(page, 100);
  assert.match(await rows(page).last().textContent(), /n500/);
  assert.deepEqual(page.violations, []);
  await page.context().close();
});

test("the downloaded CSV equals the node's export for the current search", async () => {
  const page = await openPage(browser, endpoint, "#/audit?type=payment&range=all");
  await waitForRows(page, 4);
  const [download] = await Promise.all([
    page.waitForEvent("download"),
    page.getByRole("button", { name: "Export CSV" }).dblclick(),
  ]);
  assert.match(download.suggestedFilename(), /^audit-.*\.csv$/);
  const saved = await readFile(await download.path(), "utf8");
  assert.equal(saved, `\ufeff${await (await fetch(`${endpoint}/export?format=csv&type=payment`)).text()}`);
  assert.equal(saved.trim().split("\n").length, 5);
  await page.getByText(/^Exported /).waitFor();
  assert.deepEqual(page.violations, []);
  await page.context().close();
});

test("exports, links and buttons use the filters in the form, even before a search", async () => {
  const entries = ["acme", "globex"].map((tenant) => ({ type: "unsent", action: "saved", tenant, details: {} }));
  await send(endpoint, "/log/batch", { entries });
  const page = await openPage(browser, endpoint);
  async function typeTenant() {
    await page.goto(`${endpoint}/ui#/audit?type=unsent&columns=note`);
    await waitForRows(page, 2);
    const tenant = page.getByLabel("Tenant", { exact: true });
    if (!(await tenant.isVisible())) await page.getByRole("button", { name: "More filters" }).click();
    await tenant.fill("acme");
  }
  await typeTenant();
  const [download] = await Promise.all([page.waitForEvent("download"), page.getByText("Export CSV").click()]);
  assert.deepEqual((await readFile(await download.path(), "utf8")).match(/acme|globex/g), ["acme"]);
  await page.getByText("Press Search to apply the changed filters to the list.").waitFor();
  for (const control of [
    page.getByRole("link", { name: "saved" }).first(),
    page.getByRole("link", { name: "Remove the column note" }),
    page.getByRole("button", { name: "Follow" }),
  ]) {
    await typeTenant();
    await control.click();
    await waitForRows(page, 1);
    assert.match(page.url(), /tenant=acme/);
  }
  await page.getByRole("button", { name: "Following" }).waitFor();
  assert.deepEqual(page.violations, []);
  await page.context().close();
});

test("From and To stand beside Time, take a date with or without a time, and reject an impossible date", async () => {
  const { id } = (await send(endpoint, "/log", { type: "dated", action: "saved", details: {} })).body;
  const page = await openPage(browser, endpoint, "#/audit?type=dated&to=2020-01-01");
  const [from, to] = ["From (UTC)", "To (UTC)"].map((label) => page.getByLabel(label));
  await page.getByText("No matching entries.").waitFor();
  const [timeBox, fromBox] = [
    await page.getByRole("combobox", { name: "Time" }).boundingBox(),
    await from.boundingBox(),
  ];
  assert.deepEqual([await to.inputValue(), fromBox.y], ["2020-01-01", timeBox.y]);
  await from.fill("2020-02-30");
  await from.press("Enter");
  await page.locator(".problem", { hasText: "“2020-02-30” is not a date" }).waitFor();
  await from.fill(`${dayOf(id)} 00:00`);
  await to.fill(dayOf(id));
  await to.press("Enter");
  await waitForRows(page, 1);
  assert.deepEqual(page.violations, []);
  await page.context().close();
});

test("audit entries that contain markup or scripts are rendered as plain text", async () => {
  const hostile = [
    "<img src=x onerror=alert(1)>",
    "<script>alert(2)</script>",
    '"><svg onload=alert(3)>',
    "javascript:alert(4)",
    "{{constructor.constructor('alert(5)')()}}",
    "\u202egnp.txe\u202c\u2066",
    "__proto__",
    "مرحبا بالعالم שלום",
    "Z͑ͫ̓ͪ̂ͫ̽͏̴̙̤̞͉͚̯̞̠͍A̴̵̜̰͔ͫ͗͢L̠ͨͧͩ͘G̴̻͈͍͔̹̑͗̎̅͛́Ǫ̵̹̻̝̳",
    "a".repeat(512),
  ];
  for (const text of hostile) {
    const details = { [text]: text, nested: [{ "</pre><img src=x onerror=alert(6)>": text }] };
    const logged = await send(endpoint, "/log", { type: "hostile", action: text, userId: text, ip: text, details });
    assert.equal(logged.status, 200, JSON.stringify(logged.body));
  }
  const big = { type: "hostile", action: "big", details: { text: "<b>&\u202e".repeat(35_000) } };
  assert.equal((await send(endpoint, "/log", big)).status, 200);

  const page = await openPage(browser, endpoint, "#/audit?type=hostile");
  await waitForRows(page, hostile.length + 1);
  assert.ok((await measureOverflow(page)) <= 0);
  await saveScreenshot(page, "audit-hostile");
  for (let index = 0; index <= hostile.length; index += 1) {
    await rows(page).nth(index).getByRole("button").click();
    const dialog = page.getByRole("dialog");
    await dialog.locator("pre").waitFor();
    assert.equal(await dialog.locator("img, script, svg, b").count(), 0);
    const links = await dialog.locator("a").evaluateAll((all) => all.map((one) => one.getAttribute("href")));
    assert.ok(
      links.every((href) => href.startsWith("#/audit?")),
      String(links),
    );
    if (index === 0) {
      // The newest entry is the large one. It is shown in full, with bidirectional control characters escaped.
      const text = await dialog.locator("pre").textContent();
      assert.equal(text.split("<b>&\\u202e").length, 35_001);
    }
    await dialog.getByRole("button", { name: "Close" }).click();
  }
  const shown = await page.locator("tbody").textContent();
  assert.ok(shown.includes("<img src=x onerror=alert(1)>"));
  assert.ok(shown.includes("\\u202egnp.txe") && !shown.includes("\u202e"));
  assert.equal(await page.locator("tbody :is(img, script, svg)").count(), 0);
  // Markup in the URL is not executed either.
  await page.goto(`${endpoint}/ui#/audit?type=${encodeURIComponent("<img src=x onerror=alert(7)>")}`);
  await page.locator(".empty").waitFor();
  await page.goto(`${endpoint}/ui#/policies/%E0%A4%A/${encodeURIComponent("<script>alert(8)</script>")}`);
  await page.locator(".view :is(.problem, .empty)").first().waitFor();
  assert.deepEqual(page.violations, []);
  await page.context().close();
});

test("entries with huge names, deep nesting, thousands of fields or odd types do not stall the page", async () => {
  const many = (count) => Object.fromEntries(Array.from({ length: count }, (_, index) => [`f${index}`, index]));
  const details = [
    ...Array(10).fill(JSON.stringify({ ["n".repeat(17_000)]: many(2_000) })),
    `${'{"a":'.repeat(60)}[${Array(100_000).fill(0)}]${"}".repeat(60)}`,
    JSON.stringify(many(15_000)),
    JSON.stringify({ marks: `a${"\u0301\u0316".repeat(50_000)}` }),
    JSON.stringify({ directions: "aא".repeat(70_000) }),
    '{"__proto__":{"toString":1},"constructor":null,"toJSON":[],"rawJSON":{},"":1e999}',
    '"text"',
    "[1.0,[null]]",
  ];
  for (const text of details) {
    const body = `{"type":"odd","action":"sent","userId":{"toString":1},"details":${text}}`;
    const response = await fetch(`${endpoint}/log`, { method: "POST", body });
    assert.equal(response.status, 200, await response.text());
  }
  const page = await openPage(browser, endpoint, "#/audit?type=odd&columns=f1,__proto__.toString");
  await waitForRows(page, details.length);
  assert.equal(await measureOverflow(page), 0);
  for (let index = 0; index < new Set(details).size; index += 1) {
    await rows(page).nth(index).getByRole("button").click();
    await page.getByRole("button", { name: "Close" }).click();
  }
  assert.deepEqual(page.violations, []);
  await page.context().close();
});

test("the preview shows a value that equals the user, shows empty values, and counts the rest", async () => {
  const details = { target: "eve", reason: "", approver: null, before: [], role: "admin", a: 1, b: 2, c: 3 };
  await send(endpoint, "/log", { type: "preview", action: "granted", userId: "eve", details });
  const page = await openPage(browser, endpoint, "#/audit?type=preview");
  await waitForRows(page, 1);
  const shown = await page.locator(".preview li").allTextContents();
  assert.equal(shown.join(" "), 'target=eve reason="" approver=null before=[] role=admin a=1 +2 more');
  await page.context().close();
});
