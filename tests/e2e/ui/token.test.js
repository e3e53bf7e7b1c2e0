/** Tests the page against nodes that require API tokens. */

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { appendFile, readFile } from "node:fs/promises";
import { before, test } from "node:test";
import { promisify } from "node:util";

import { binary } from "../../../clients/js/test/support/cluster.js";
import { waitFor } from "../../../clients/js/test/support/wait.js";
import { findAccessibilityIssues, openPage, press, saveScreenshot, startBrowser } from "./support/browser.js";
import { startClusterWithData, createFileContext } from "./support/nodes.js";

const context = createFileContext();
let cluster;
let endpoint;
let operator;
let browser;

before(async () => {
  cluster = await startClusterWithData(context);
  endpoint = cluster.endpoint(1);
  operator = await enableAuthentication();
  browser = await startBrowser(context);
});

/** Enables authentication with a rolling restart, and returns the operator's token. */
async function enableAuthentication() {
  const file = cluster.file(0, "token");
  const { stdout } = await promisify(execFile)(binary, ["tokens", "operator", file]);
  const [hash] = /\b[0-9a-f]{64}\b/.exec(stdout);
  for (const id of [1, 2, 3]) {
    await appendFile(cluster.file(id, "toml"), `[auth]\noperator_sha256 = ["${hash}"]\n`);
    await cluster.signal(id, "SIGTERM");
    cluster.start(id);
    await cluster.waitReady(id);
  }
  return (await readFile(file, "utf8")).trim();
}

/** Creates a token with these scopes, and waits until the node at `endpoint` accepts it. */
async function createToken(name, scopes) {
  const headers = { Authorization: `Bearer ${operator}`, "Content-Type": "application/json" };
  const body = JSON.stringify({ name, scopes });
  const created = await waitFor(`the token ${name} is made`, async () => {
    const response = await fetch(`${endpoint}/admin/tokens`, { method: "POST", headers, body });
    const text = await response.text();
    if (response.status !== 200) throw new Error(text);
    return JSON.parse(text);
  });
  const bearer = { Authorization: `Bearer ${created.token}` };
  await waitFor(
    "the node accepts the token",
    async () => (await fetch(`${endpoint}/openapi.json`, { headers: bearer })).status === 200,
  );
  return created.token;
}

/** Records the URL and credentials of every request that the page sends. */
function recordRequests(page) {
  const requests = [];
  page.on("request", async (request) => {
    // This fails if the test has finished, and has closed the page.
    const headers = await request.allHeaders().catch(() => undefined);
    if (headers) requests.push({ url: request.url(), authorization: headers.authorization, cookie: headers.cookie });
  });
  return requests;
}

async function enterToken(page, token) {
  const dialog = page.getByRole("dialog", { name: "Token" });
  await dialog.getByLabel("API token").fill(token);
  await dialog.getByRole("button", { name: "Use this token" }).click();
}

test("the page prompts for a token, rejects an invalid one, and stops prompting after Cancel", async () => {
  const page = await openPage(browser, endpoint);
  const dialog = page.getByRole("dialog", { name: "Token" });
  await dialog.filter({ hasText: "This node requires an API token" }).waitFor();
  assert.deepEqual(await findAccessibilityIssues(page), []);
  await saveScreenshot(page, "token");
  await enterToken(page, `${operator.slice(0, -1)}${operator.endsWith("0") ? "1" : "0"}`);
  await dialog.filter({ hasText: "mistyped, revoked or expired" }).waitFor();
  // After the user cancels, the dialog does not reopen.
  await dialog.getByRole("button", { name: "Cancel" }).click();
  await page.locator("#trouble", { hasText: "A valid token is needed" }).waitFor();
  assert.equal(await dialog.count(), 0);
  await page.locator("#trouble").getByRole("button", { name: "Enter a token" }).first().click();
  await enterToken(page, operator);
  await page.locator(".health[data-state=ok]").waitFor();
  await waitFor("the error banner is cleared", async () => (await page.locator("#trouble").textContent()) === "");
  assert.deepEqual(page.violations, []);
  await page.context().close();
});

test("the token is sent in a header, and never appears in a URL, cookie or local storage", async () => {
  const token = await createToken("looks on", ["read"]);
  const page = await openPage(browser, endpoint);
  const requests = recordRequests(page);
  await page.getByRole("dialog", { name: "Token" }).waitFor();
  await enterToken(page, token);
  await page.locator(".health[data-state=ok]").waitFor();
  // Every view loads with only the `read` scope.
  for (const [view, selector] of [
    ["overview", ".chart canvas"],
    ["tail", ".toolbar:has-text('Live')"],
    ["cluster", "tbody tr:has-text('RATE_LIMITER')"],
    ["customer?identifier=user-3", ".card"],
    ["usage", ".view-usage .empty"],
    ["audit", "tbody tr"],
    ["policies", ".view .empty"],
  ]) {
    await page.goto(`${endpoint}/ui#/${view}`);
    await page.locator(selector).first().waitFor();
    assert.equal(await page.locator(".problem").count(), 0, view);
    assert.ok(!page.url().includes(token));
  }
  const toNode = requests.filter(({ url }) => !url.startsWith("blob:") && !new URL(url).pathname.startsWith("/ui"));
  assert.ok(toNode.some(({ authorization }) => authorization === `Bearer ${token}`));
  assert.ok(requests.every(({ url, cookie }) => !url.includes(token) && cookie === undefined));
  const stored = await page.evaluate(() => ({
    session: { ...sessionStorage },
    local: { ...localStorage },
    cookie: document.cookie,
  }));
  assert.deepEqual(stored, { session: { "tallykeep-token": token }, local: {}, cookie: "" });
  assert.deepEqual(await page.context().cookies(), []);
  // After the token is removed, the page prompts for one again.
  await page.getByRole("button", { name: "Sign out" }).click();
  await page.getByRole("dialog", { name: "Token" }).filter({ hasText: "requires an API token" }).waitFor();
  assert.equal(await page.evaluate(() => sessionStorage.getItem("tallykeep-token")), null);
  assert.deepEqual(page.violations, []);
  await page.context().close();
});

test("the page shows which scope a token lacks, and lets the user enter another token", async () => {
  const [logs, reads] = [await createToken("logs alone", ["log"]), await createToken("reads alone", ["read"])];
  const page = await openPage(browser, endpoint);
  await page.getByRole("dialog", { name: "Token" }).waitFor();
  await enterToken(page, logs);
  const errorBanner = page.locator("#trouble");
  await errorBanner.filter({ hasText: /token "logs alone" does not have the scope read or admin/ }).waitFor();
  // No dialog opens, because the token is valid and only lacks a scope.
  assert.equal(await page.getByRole("dialog").count(), 0);
  assert.deepEqual(await findAccessibilityIssues(page), []);
  await saveScreenshot(page, "token-of-too-few-scopes");
  await errorBanner.getByRole("button", { name: "Enter another token" }).click();
  await enterToken(page, reads);
  await waitFor("the error banner is cleared", async () => (await errorBanner.textContent()) === "");
  await page.locator(".health[data-state=ok]").waitFor();
  // The `read` scope does not permit a reset.
  await page.goto(`${endpoint}/ui#/customer?identifier=user-3`);
  await page.getByRole("button", { name: "Reset…" }).click();
  await page.getByRole("dialog").getByRole("button", { name: "Reset" }).click();
  await page.locator("dialog .problem", { hasText: /token "reads alone" does not have the scope check/ }).waitFor();
  await saveScreenshot(page, "token-refused-reset");
  assert.deepEqual(page.violations, []);
  await page.context().close();
});

test("audit entries can be filtered by the API token that wrote them", async () => {
  const token = await createToken("writer", ["log", "read"]);
  const body = JSON.stringify({ type: "signed", action: "sent" });
  await fetch(`${endpoint}/log`, { method: "POST", headers: { Authorization: `Bearer ${token}` }, body });
  const page = await openPage(browser, endpoint, "#/audit");
  await enterToken(page, token);
  await page.getByText("Showing 13 entries").waitFor();
  await page.getByRole("button", { name: "More filters" }).click();
  await page.getByLabel("Written by token").fill(token.split("_")[1]);
  await page.keyboard.press("Enter");
  await page.getByText("Showing 1 entry").waitFor();
  assert.match(await page.locator("tbody").textContent(), /signed/);
  assert.deepEqual(page.violations, []);
  await page.context().close();
});

for (const isCached of [false, true]) {
  test(`no node stays signed in behind Back or Forward, ${isCached ? "with" : "without"} the browser's page cache`, async (t) => {
    const own = await startBrowser(t, { ignoreDefaultArgs: isCached ? ["--disable-back-forward-cache"] : [] });
    const page = await openPage(own, endpoint, "#/cluster", { allowedOrigins: [cluster.endpoint(2)] });
    // Playwright's locators do not work in a page that was restored from the cache.
    const session = await page.context().newCDPSession(page);
    const run = async (expression) => (await session.send("Runtime.evaluate", { expression })).result.value;
    const waitUntil = (id, condition) =>
      waitFor(`node ${id}: ${condition}`, () => run(`origin === "${cluster.endpoint(id)}" && Boolean(${condition})`));
    const waitForPrompt = (id) =>
      waitUntil(id, `document.querySelector("dialog") && !sessionStorage["tallykeep-token"]`);
    // A script that navigates can fail, because its page may be gone before it returns.
    async function go(offset) {
      const { currentIndex, entries } = await session.send("Page.getNavigationHistory");
      await session.send("Page.navigateToHistoryEntry", { entryId: entries[currentIndex + offset].id });
    }
    async function signIn(id) {
      await waitForPrompt(id);
      await run(`document.querySelector("[name=token]").value = "${operator}"`);
      await run(`document.querySelector("dialog form").requestSubmit()`);
      await waitUntil(id, `document.querySelector(".node")`);
    }
    await signIn(1);
    await page.reload();
    await run("window.isOriginal = true");
    await page.getByText(new URL(cluster.endpoint(2)).host).click();
    await signIn(2);
    await go(-1);
    await signIn(1);
    assert.equal(await run("window.isOriginal === true"), isCached);
    await run(`document.getElementById("sign-out").click()`);
    await go(1);
    await waitForPrompt(2);
    assert.deepEqual(page.violations, []);
  });
}

test("signing out reaches the node's other tabs, and no search remains, even behind Back", async () => {
  const page = await openPage(browser, endpoint, "#/audit?userId=user-1");
  await enterToken(page, operator);
  await page.getByText("Showing 3 entries").waitFor();
  await page.getByLabel("User", { exact: true }).fill("user-2");
  await press(page, "Search");
  await page.getByRole("link", { name: "user-2" }).first().waitFor();
  const other = await page.context().newPage();
  await other.goto(`${endpoint}/ui#/customer?identifier=user-3`);
  await enterToken(other, `tallykeep://${operator}@127.0.0.1:7001`);
  await other.locator(".card").first().waitFor();

  const readTraces = (tab) =>
    tab.evaluate(() => [location.href, history.state, [...document.querySelectorAll("input")].map((one) => one.value)]);
  await press(page, "Sign out");
  for (const tab of [page, other]) {
    await tab.getByRole("dialog", { name: "Token" }).waitFor();
    assert.doesNotMatch(JSON.stringify(await readTraces(tab)), /user-/);
  }
  await enterToken(page, operator);
  await page.getByText("Showing 13 entries").waitFor();
  await Promise.all([page.waitForResponse("**/query"), page.goBack()]);
  assert.doesNotMatch(JSON.stringify(await readTraces(page)), /user-/);
  assert.deepEqual(page.violations, []);
  await page.context().close();
});
