/** Tests properties of all views: HTTP headers, keyboard navigation, narrow screens and accessibility. */

import assert from "node:assert/strict";
import { before, test } from "node:test";

import { waitFor } from "../../../clients/js/test/support/wait.js";
import { findAccessibilityIssues, openPage, measureOverflow, startBrowser } from "./support/browser.js";
import { startClusterWithData, createFileContext } from "./support/nodes.js";

const VIEWS = {
  overview: "Overview",
  usage: "Limits and usage",
  "customer?identifier=user-7": "user-7",
  policies: "Limits and usage",
  blocks: "Limits and usage",
  cluster: "Cluster",
  audit: "Audit log",
  tail: "Cluster",
};

const context = createFileContext();
let cluster;
let endpoint;
let browser;

before(async () => {
  cluster = await startClusterWithData(context);
  endpoint = cluster.endpoint(1);
  browser = await startBrowser(context);
});

/** Waits until the view is rendered and its data has loaded. */
async function waitUntilLoaded(page) {
  await waitFor(
    "the view has loaded",
    async () => (await page.locator("h1").count()) === 1 && (await page.locator(".loading").count()) === 0,
  );
}

test("the page and its assets have strict security headers, and support ETag revalidation", async () => {
  const page = await fetch(`${endpoint}/ui`);
  const text = await page.text();
  const links = [...text.matchAll(/(?:href|src)="(ui\/[^"]+)"/g)].map(([, path]) => `/${path}`);
  assert.ok(links.length >= 5);
  for (const path of ["/ui", ...links]) {
    const response = await fetch(endpoint + path);
    await response.arrayBuffer();
    assert.equal(response.status, 200, path);
    const policy = response.headers.get("content-security-policy");
    assert.match(policy, /^default-src 'none'; script-src 'self'; style-src 'self';/);
    assert.match(policy, /frame-ancestors 'none'/);
    assert.doesNotMatch(policy, /unsafe/);
    assert.equal(response.headers.get("x-content-type-options"), "nosniff");
    assert.equal(response.headers.get("referrer-policy"), "no-referrer");
    assert.equal(response.headers.get("cache-control"), "no-cache");
    const again = await fetch(endpoint + path, { headers: { "If-None-Match": response.headers.get("etag") } });
    assert.deepEqual([again.status, await again.text()], [304, ""], path);
  }
  for (const id of [2, 3]) assert.equal(await (await fetch(`${cluster.endpoint(id)}/ui`)).text(), text);
  const slash = await fetch(`${endpoint}/ui/`, { redirect: "manual" });
  assert.deepEqual([slash.status, slash.headers.get("location")], [308, "../ui"]);
  for (const path of ["/ui/nothing.js", "/ui/page/index.html", "/ui/..%2fmod.rs"]) {
    const response = await fetch(endpoint + path);
    assert.deepEqual([response.status, (await response.json()).code], [404, "not_found"], path);
  }
  const posted = await fetch(`${endpoint}/ui`, { method: "POST" });
  assert.deepEqual([posted.status, (await posted.json()).code], [405, "method_not_allowed"]);
});

test("every view passes the accessibility checks in light and dark mode", async () => {
  for (const colorScheme of ["light", "dark"]) {
    const page = await openPage(browser, endpoint, "", { colorScheme, reducedMotion: "reduce" });
    for (const [view, name] of Object.entries(VIEWS)) {
      await page.goto(`${endpoint}/ui#/${view}`);
      await page.getByRole("heading", { level: 1, name }).waitFor();
      await waitUntilLoaded(page);
      assert.deepEqual(await findAccessibilityIssues(page), [], `${view}, ${colorScheme}`);
    }
    assert.deepEqual(page.violations, []);
    await page.context().close();
  }
});

test("no view overflows horizontally on a phone", async () => {
  const page = await openPage(browser, endpoint, "", {
    viewport: { width: 360, height: 740 },
    deviceScaleFactor: 2,
    hasTouch: true,
    isMobile: true,
  });
  for (const view of Object.keys(VIEWS)) {
    await page.goto(`${endpoint}/ui#/${view}`);
    await waitUntilLoaded(page);
    assert.equal(await measureOverflow(page), 0, view);
  }
  assert.deepEqual(await findAccessibilityIssues(page), []);
  assert.deepEqual(page.violations, []);
  await page.context().close();
});

test("the page can be navigated by keyboard, with a visible focus outline", async () => {
  const page = await openPage(browser, endpoint);
  await waitUntilLoaded(page);
  const focused = () =>
    page.evaluate(() => document.activeElement.ariaLabel ?? document.activeElement.textContent.trim());
  await page.keyboard.press("Tab");
  assert.equal(await focused(), "Skip to content");
  assert.ok(await page.locator(".skip").evaluate((link) => link.getBoundingClientRect().top >= 0));
  await page.keyboard.press("Enter");
  assert.equal(await page.evaluate(() => document.activeElement.id), "main");

  await page.getByRole("link", { name: "tallykeep" }).focus();
  const focusOrder = [];
  for (let step = 0; step < 6; step += 1) {
    await page.keyboard.press("Tab");
    focusOrder.push(await focused());
    const outline = await page.evaluate(() => getComputedStyle(document.activeElement).outlineStyle);
    assert.equal(outline, "solid", focusOrder.at(-1));
  }
  assert.deepEqual(focusOrder, ["Overview", "Limits and usage", "Audit log", "Cluster", "Find a customer", "Token"]);
  await page.getByRole("link", { name: "Audit log" }).focus();
  await page.keyboard.press("Enter");
  await page.getByRole("heading", { level: 1, name: "Audit log" }).waitFor();
  // Following the link moves the focus to the heading, so that the next Tab enters the view.
  assert.equal(await focused(), "Audit log");
  assert.equal(await page.locator("nav [aria-current=page]").textContent(), "Audit log");
  await page.locator("tbody tr").first().waitFor();
  await page.keyboard.press("Tab");
  await page.keyboard.type("payment");
  await page.keyboard.press("Enter");
  await waitFor("only payments are shown", async () => (await page.locator("tbody tr").count()) === 4);
  assert.equal(await page.evaluate(() => document.activeElement.name), "type");
  await page.locator("tbody button").first().focus();
  await page.keyboard.press("Enter");
  await page.getByRole("dialog").waitFor();
  await page.keyboard.press("Escape");
  await waitFor("the dialog is closed", async () => (await page.getByRole("dialog").count()) === 0);
  assert.ok(
    await page
      .locator("tbody button")
      .first()
      .evaluate((button) => button === document.activeElement),
  );
  assert.deepEqual(page.violations, []);
  await page.context().close();
});

test("the focused element keeps its focus when the data refreshes", async () => {
  const page = await openPage(browser, endpoint, "#/cluster");
  const link = page.locator('.node[data-node="2"] button');
  await link.waitFor();
  await link.focus();
  const firstRefresh = page.waitForResponse(/\/admin\/cluster/);
  await firstRefresh;
  await page.waitForResponse(/\/admin\/cluster/);
  assert.ok(await link.evaluate((one) => one === document.activeElement));
  await page.context().close();
});
