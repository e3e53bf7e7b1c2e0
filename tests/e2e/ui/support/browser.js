/**
 * Opens pages in Chromium, and records their violations: console errors, exceptions, breaches of the content security
 * policy, and requests to other hosts.
 */

import assert from "node:assert/strict";
import { existsSync, mkdirSync } from "node:fs";
import { readFile } from "node:fs/promises";
import { createRequire } from "node:module";
import { extname, join } from "node:path";
import { fileURLToPath } from "node:url";

import { chromium } from "playwright-core";

import { waitFor } from "../../../../clients/js/test/support/wait.js";

const root = fileURLToPath(new URL("../../../../", import.meta.url));
const assets = join(root, "ui");
const screenshots = join(root, "target/ui");
const axe = createRequire(import.meta.url).resolve("axe-core/axe.min.js");

const TYPES = {
  ".html": "text/html",
  ".js": "text/javascript",
  ".css": "text/css",
  ".svg": "image/svg+xml",
  ".txt": "text/plain",
};

/** Matches Chromium's message for a failed request. Tests cause such failures on purpose, so they are ignored. */
const NETWORK_ERROR = /^Failed to load resource: /;

/** Starts Chromium. `options` are passed to Playwright. */
export async function startBrowser(context, options) {
  const executablePath = process.env.CHROMIUM_BIN ?? "/usr/bin/chromium";
  const browser = await chromium.launch({ executablePath, args: ["--no-sandbox", "--disable-gpu"], ...options });
  context.after(() => browser.close());
  return browser;
}

/**
 * Opens `endpoint`/ui at `hash`, with separate cookies and storage. The page's `violations` include any request outside
 * `endpoint` and `options.allowedOrigins`. The other options are passed to Playwright.
 */
export async function openPage(browser, endpoint, hash = "", options = {}) {
  const { allowedOrigins = [], ...rest } = options;
  const context = await browser.newContext({ viewport: { width: 1280, height: 900 }, ...rest });
  // The timeout must be long enough for a leader election.
  context.setDefaultTimeout(20_000);
  const violations = [];
  const page = await context.newPage();
  page.on("pageerror", (error) => violations.push(`exception: ${error.stack}`));
  page.on("console", (message) => {
    const text = message.text();
    if (["error", "warning"].includes(message.type()) && !NETWORK_ERROR.test(text)) violations.push(`console: ${text}`);
  });
  page.on("dialog", (dialog) => {
    violations.push(`unexpected dialog: ${dialog.message()}`);
    dialog.dismiss();
  });
  page.on("request", (request) => {
    const url = request.url();
    const isKnown =
      [endpoint, ...allowedOrigins].some((known) => url.startsWith(`${known}/`)) || url.startsWith("blob:");
    if (!isKnown) violations.push(`request to another host: ${url}`);
  });
  await context.exposeFunction("reportViolation", (text) => violations.push(text));
  await context.addInitScript(() => {
    document.addEventListener("securitypolicyviolation", (event) => {
      window.reportViolation(`policy: ${event.violatedDirective} ${event.blockedURI} ${event.sample}`);
    });
  });
  if (process.env.TALLYKEEP_UI_FROM_DISK) await serveFromDisk(context, endpoint);
  await page.goto(`${endpoint}/ui${hash}`);
  return Object.assign(page, { violations });
}

/** Serves the UI's files from the working tree, so that edits need no rebuild. The headers come from a real node. */
async function serveFromDisk(context, endpoint) {
  const { "content-length": _length, ...headers } = (await context.request.get(`${endpoint}/ui`)).headers();
  await context.route(/\/ui(\/|$|\?|#)/, async (route) => {
    const { pathname } = new URL(route.request().url());
    const file = join(assets, pathname.replace(/^\/ui\/?/, "") || "index.html");
    if (!existsSync(file)) return route.continue();
    const type = `${TYPES[extname(file)]}; charset=utf-8`;
    return route.fulfill({ status: 200, headers: { ...headers, "content-type": type }, body: await readFile(file) });
  });
}

export const press = (parent, name) => parent.getByRole("button", { name, exact: true }).click();

/** Holds back the next request to `url`. Returns a function that waits for it, and returns its Playwright route. */
export async function holdRequest(page, url) {
  let held;
  await page.route(url, (route) => {
    if (held) return route.fallback();
    held = route;
  });
  return () => waitFor("the request is sent", () => held);
}

/** Saves a screenshot in target/ui for manual review. */
export async function saveScreenshot(page, name) {
  mkdirSync(screenshots, { recursive: true });
  await page.screenshot({ path: join(screenshots, `${name}.png`), fullPage: true, animations: "disabled" });
}

/** Runs axe with the WCAG 2.1 A, AA and best-practice rules, and returns one line for each issue. */
export async function findAccessibilityIssues(page) {
  await page.evaluate(await readFile(axe, "utf8"));
  const results = await page.evaluate(() =>
    window.axe.run(document, { runOnly: ["wcag2a", "wcag2aa", "wcag21a", "wcag21aa", "best-practice"] }),
  );
  return results.violations.flatMap(({ id, nodes }) =>
    nodes.map(({ target, failureSummary }) => `${id}: ${target.join(" ")}: ${failureSummary}`),
  );
}

/** Returns the page's horizontal overflow in pixels. */
export function measureOverflow(page) {
  return page.evaluate(() => document.documentElement.scrollWidth - document.documentElement.clientWidth);
}

/** Checks accessibility and overflow in the light, dark and phone layouts, and then closes the page. */
export async function checkLayoutsAndClose(page, name) {
  await waitFor("the view has loaded", async () => (await page.locator(".loading").count()) === 0);
  for (const [layout, colorScheme, width] of [
    ["light", "light", 1280],
    ["dark", "dark", 1280],
    ["phone", "light", 360],
  ]) {
    await page.emulateMedia({ colorScheme, reducedMotion: "reduce" });
    await page.setViewportSize({ width, height: 800 });
    assert.deepEqual([await findAccessibilityIssues(page), await measureOverflow(page)], [[], 0], layout);
    await saveScreenshot(page, `${name}-${layout}`);
  }
  assert.deepEqual(page.violations, []);
  await page.context().close();
}
