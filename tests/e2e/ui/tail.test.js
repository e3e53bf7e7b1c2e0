/** Tests the tail view, which shows requests live: filtering, pausing, reconnecting, and its row limit. */

import assert from "node:assert/strict";
import { before, test } from "node:test";

import { waitFor } from "../../../clients/js/test/support/wait.js";
import { findAccessibilityIssues, openPage, measureOverflow, saveScreenshot, startBrowser } from "./support/browser.js";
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

const check = (type, identifier, requests = 1_000) =>
  send(endpoint, "/check", { identifier, type, config: { requests, windowMs: 3_600_000 } });

/** Opens the tail view at `hash`, and waits until its stream is connected. */
async function openTail(hash, options) {
  const page = await openPage(browser, endpoint, hash, options);
  await waitUntilLive(page);
  return page;
}

async function waitUntilLive(page) {
  await page.locator(".toolbar", { hasText: "Live" }).waitFor();
}

async function waitForRows(page, number) {
  await waitFor(`${number} requests are shown`, async () => (await rows(page).count()) === number);
}

test("the live tail view shows requests as they are served, with links to their customers", async () => {
  const page = await openTail("#/tail");
  assert.match(await page.locator(".empty").textContent(), /Requests appear here/);
  await check("wix", "user-7", 5);
  await check("gamma", "visitor");
  await send(endpoint, "/log", { type: "tailed", action: "seen", details: {} });
  // Expect only the three requests above. By default the view shows only requests to rate limiters and audit logs, so
  // the page's own polling adds no rows.
  await waitForRows(page, 3);
  const text = async (index) => (await rows(page).nth(index).textContent()).replace(/\s+/g, " ");
  assert.match(await text(0), /200.*POST \/log.*AUDIT_LOGGER/);
  assert.match(await text(1), /^\d\d:\d\d:\d\d\.\d{3}.*200.*(µs|ms|s)POST \/checkRATE_LIMITERgamma:visitorvisitor$/);
  assert.match(await text(2), /429.*wix:user-7user-7/);
  assert.equal(await rows(page).nth(2).locator(".state").getAttribute("data-state"), "warn");
  assert.deepEqual(await findAccessibilityIssues(page), []);
  await saveScreenshot(page, "tail");
  await rows(page).nth(2).getByRole("link", { name: "user-7" }).click();
  await page.getByText("“5 per hour” is used up").waitFor();
  assert.deepEqual(page.violations, []);
  await page.context().close();
});

test("the live tail view can filter for requests that a soft limit would have denied", async () => {
  await putPolicy(endpoint, "trial", { limits: [{ requests: 1, windowMs: 3_600_000, soft: true }] });
  const page = await openTail("#/tail?outcome=wouldDeny");
  assert.equal(await page.getByLabel("Outcome").inputValue(), "wouldDeny");
  for (const identifier of ["bob", "ann", "ann"]) await send(endpoint, "/check", { type: "trial", identifier });
  await rows(page)
    .filter({ hasText: /200 would deny.*trial:ann/ })
    .waitFor();
  assert.equal(await rows(page).count(), 1);
  await saveScreenshot(page, "tail-would-deny");
  assert.deepEqual(page.violations, []);
  await page.context().close();
});

test("the live tail view can filter for denied requests, and gives their reasons", async () => {
  await send(endpoint, "/terms", { type: "wix", identifier: "mallory", block: {} });
  const page = await openTail("#/tail?outcome=denied");
  await check("wix", "calm");
  await check("wix", "user-7", 5);
  const blocked = { type: "wix", identifier: "mallory", config: { requests: 5, windowMs: 3_600_000 } };
  await send(endpoint, "/check/batch", { checks: [blocked] });
  await waitForRows(page, 2);
  assert.deepEqual(await page.locator("[data-title=Status]").allTextContents(), ["429 blocked", "429 rate limited"]);
  await page.context().close();
});

test("the live tail view filters by binding, name and status, and keeps the filters in the URL", async () => {
  const page = await openTail("#/tail");
  const filter = async (values) => {
    for (const [label, value] of Object.entries(values)) await page.getByRole("textbox", { name: label }).fill(value);
    // The previous view is still live for a moment after the click.
    const previous = await page.locator(".toolbar", { hasText: "Live" }).elementHandle();
    await page.getByRole("button", { name: "Filter" }).click();
    await previous.waitForElementState("hidden");
    await waitUntilLive(page);
  };
  const sendRequests = async () => {
    await check("wix", "user-7", 5);
    await check("wix", "another");
    await check("gamma", "user-7");
    await send(endpoint, "/log", { type: "tailed", action: "filtered", details: {} });
  };
  const bindingSelect = page.getByRole("combobox", { name: "Binding" });
  await waitFor("the bindings are known", async () => (await bindingSelect.locator("option").count()) === 4);
  assert.equal(await bindingSelect.inputValue(), "");
  await bindingSelect.selectOption("RATE_LIMITER");
  await filter({});
  assert.match(page.url(), /#\/tail\?binding=RATE_LIMITER$/);
  await sendRequests();
  await waitForRows(page, 3);
  await filter({ "Object name": "wix:*" });
  await waitForRows(page, 0);
  await sendRequests();
  await waitForRows(page, 2);
  await filter({ Status: "429, 5xx" });
  await waitForRows(page, 0);
  await sendRequests();
  await waitForRows(page, 1);
  assert.match(await rows(page).textContent(), /429.*wix:user-7/);
  assert.deepEqual(Object.fromEntries(new URLSearchParams(page.url().split("?")[1])), {
    binding: "RATE_LIMITER",
    name: "wix:*",
    status: "429, 5xx",
  });
  await page.goBack();
  await waitFor(
    "the previous filter is restored",
    async () => (await page.getByRole("textbox", { name: "Status" }).inputValue()) === "",
  );
  assert.equal(await bindingSelect.inputValue(), "RATE_LIMITER");
  // The page shows the node's error for an invalid filter.
  await page.getByRole("textbox", { name: "Status" }).fill("many");
  await page.getByRole("button", { name: "Filter" }).click();
  const hasText = "Status must be a list of codes or classes, such as 429 or 4xx";
  await page.locator(".problem", { hasText }).waitFor();
  assert.deepEqual(await findAccessibilityIssues(page), []);
  // With `binding=*`, the tail includes the page's own requests.
  await page.goto(`${endpoint}/ui#/tail?binding=*`);
  await rows(page).filter({ hasText: "GET /metrics" }).first().waitFor();
  assert.deepEqual(page.violations, []);
  await page.context().close();
});

test("the live tail view freezes its rows while paused, and keeps at most 200 rows", async () => {
  const page = await openTail("#/tail?binding=RATE_LIMITER&name=gamma:bound-*", { colorScheme: "dark" });
  await check("gamma", "bound-first");
  await waitForRows(page, 1);
  await page.getByRole("button", { name: "Pause" }).click();
  await check("gamma", "bound-second");
  await check("gamma", "bound-third");
  await page.locator(".toolbar", { hasText: "Paused · 3 requests · 2 arrived meanwhile" }).waitFor();
  assert.equal(await rows(page).count(), 1);
  await saveScreenshot(page, "tail-paused-dark");
  await page.getByRole("button", { name: "Paused" }).click();
  await waitForRows(page, 3);
  assert.match(await rows(page).first().textContent(), /bound-third/);
  for (let sent = 0; sent < 230; sent += 1) await check("gamma", `bound-${sent}`);
  await page.locator(".toolbar", { hasText: "233 requests · the newest 200 are shown" }).waitFor();
  assert.equal(await rows(page).count(), 200);
  assert.match(await rows(page).first().textContent(), /bound-229/);
  await page.getByRole("button", { name: "Clear" }).click();
  await waitForRows(page, 0);
  assert.deepEqual(page.violations, []);
  await page.context().close();
});

test("the live tail view warns about dropped events, and reconnects when its stream ends", async () => {
  // The stream is faked, because a real node drops events only after the browser has stopped reading for minutes.
  const event = {
    time: Date.now(),
    node: 1,
    method: "POST",
    endpoint: "/check",
    binding: "RATE_LIMITER",
    class: "RateLimiter",
    name: "wix:é",
    id: null,
    identifier: "é",
    status: 200,
    durationMs: 0.9,
  };
  const body = `:\n\nevent: request\ndata: ${JSON.stringify(event)}\n\nevent: dropped\ndata: {"count":1234}\n\nevent: dropped\ndata: {"cou`;
  const page = await openPage(browser, endpoint);
  // If the hash changes while the page starts, the view is mounted twice, and only the first would get the fake stream.
  await page.getByRole("heading", { name: "Overview", level: 1 }).waitFor();
  await page.route(/\/admin\/tail/, (route) => route.fulfill({ status: 200, contentType: "text/event-stream", body }), {
    times: 1,
  });
  // The page is also live while it reads the fake stream, which lacks this header.
  const realStream = page.waitForResponse((response) => "x-accel-buffering" in response.headers());
  await page.goto(`${endpoint}/ui#/tail`);
  await waitForRows(page, 1);
  assert.match(await rows(page).textContent(), /900 µs.*wix:é/);
  // The fake stream has ended, so the page reconnects to the real node.
  await realStream;
  await waitUntilLive(page);
  await page.locator(".health", { hasText: "1,234 requests are not shown" }).waitFor();
  await saveScreenshot(page, "tail-dropped");
  await check("gamma", "after-all");
  await waitForRows(page, 2);
  assert.deepEqual(page.violations, []);
  await page.context().close();
});

test("the live tail view reconnects after a 503 response", async () => {
  const page = await openPage(browser, endpoint);
  // Simulate a node that has just started, and cannot validate tokens yet.
  const unavailable = { status: 503, json: { title: "Service Unavailable", detail: "just started" } };
  await page.route(/\/admin\/tail/, (route) => route.fulfill(unavailable), { times: 2 });
  await page.goto(`${endpoint}/ui#/tail`);
  await page.locator(".problem", { hasText: "Just started" }).waitFor();
  await waitUntilLive(page);
  assert.equal(await page.locator(".problem").count(), 0);
  assert.deepEqual(page.violations, []);
  await page.context().close();
});

test("the event stream parser returns the same events however the stream is split into chunks", async () => {
  const page = await openPage(browser, endpoint);
  const found = await page.evaluate(async () => {
    const { readEvents } = await import("./ui/events.js");
    const text =
      ':\n\nevent: request\ndata: {"name":"é日"}\n\ndata:a\ndata: b\n\n:\n\nevent: none\n\nevent: dropped\ndata: cut';
    const bytes = new TextEncoder().encode(text);
    const seen = [];
    for (const size of [1, 2, 7, bytes.length]) {
      const pieces = Array.from({ length: Math.ceil(bytes.length / size) }, (_, index) =>
        bytes.slice(index * size, (index + 1) * size),
      );
      const body = new ReadableStream({
        pull: (controller) => (pieces.length ? controller.enqueue(pieces.shift()) : controller.close()),
      });
      const events = [];
      for await (const event of readEvents(body)) events.push(event);
      seen.push(events);
    }
    return seen;
  });
  const expected = [
    { type: "request", data: '{"name":"é日"}' },
    { type: "message", data: "a\nb" },
  ];
  assert.deepEqual(found, [expected, expected, expected, expected]);
  await page.context().close();
});

test("the live tail view reconnects after the node restarts", async () => {
  const from = cluster.endpoint(3);
  const page = await openPage(browser, from, "#/tail", {
    viewport: { width: 360, height: 740 },
    deviceScaleFactor: 2,
    hasTouch: true,
    isMobile: true,
  });
  await waitUntilLive(page);
  await cluster.signal(3, "SIGTERM");
  await page.locator(".toolbar", { hasText: "trying again" }).waitFor();
  cluster.start(3);
  await cluster.waitReady(3);
  await waitUntilLive(page);
  for (const identifier of ["back", "a-rather-long-identifier-of-somebody-who-checks"]) {
    await send(from, "/check", { identifier, type: "gamma", config: { requests: 9, windowMs: 3_600_000 } });
  }
  await waitForRows(page, 2);
  assert.ok((await measureOverflow(page)) <= 0);
  await saveScreenshot(page, "tail-phone");
  assert.deepEqual(page.violations, []);
  await page.context().close();
});
