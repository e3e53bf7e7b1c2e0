/** Tests the overview page, including refunds and counter resets for the customers that it lists. */

import assert from "node:assert/strict";
import { before, test } from "node:test";

import { waitFor } from "../../../clients/js/test/support/wait.js";
import { openPage, saveScreenshot, startBrowser } from "./support/browser.js";
import { startClusterWithData, createFileContext, send } from "./support/nodes.js";

const context = createFileContext();
let cluster;
let endpoint;
let browser;

before(async () => {
  cluster = await startClusterWithData(context);
  endpoint = cluster.endpoint(1);
  browser = await startBrowser(context);
});

/** Sends batches of an allowed and a denied check to `target` continuously. Returns a function that stops them. */
function startLoad(target) {
  let shouldStop = false;
  const check = (identifier, requests) => ({ identifier, type: "wix", config: { requests, windowMs: 3_600_000 } });
  const ended = (async () => {
    while (!shouldStop) await send(target, "/check/batch", { checks: [check("busy", 0), check("calm", 1e9)] });
  })();
  return () => {
    shouldStop = true;
    return ended;
  };
}

const findFigure = (page, name) =>
  page.locator(".tile", { has: page.getByText(name, { exact: true }) }).locator(".figure");
const readFigure = async (page, name) =>
  Number.parseFloat((await findFigure(page, name).textContent()).replaceAll(",", ""));

test("the overview shows the checks and denials of the whole cluster, and the requests of its own node", async () => {
  const stop = startLoad(endpoint);
  const pages = await Promise.all([1, 2].map((id) => openPage(browser, cluster.endpoint(id), "#/overview")));
  const [page, other] = pages;
  try {
    for (const one of pages) {
      for (const name of ["Allowed", "Denied"]) await waitFor(name, async () => (await readFigure(one, name)) > 1);
      await one.locator("tr", { hasText: "wix:busy" }).waitFor();
    }
    await waitFor("requests are drawn", async () => (await readFigure(page, "Requests")) > 1);
    assert.match(await findFigure(page, "Median latency").textContent(), /^[\d.]+ (µs|ms|s)$/);
    await waitFor("the page's own requests are not counted", async () => (await readFigure(other, "Requests")) === 0);
    await other.getByText(/Only the requests to node 2 are shown here.*Switch to node 1 or node 3\./).waitFor();
    assert.equal(await page.locator(".chart canvas").count(), 3);
    await saveScreenshot(other, "overview");
  } finally {
    await stop();
  }
  await send(endpoint, "/reserve", { identifier: "held", config: { requests: 1, windowMs: 60_000 } });
  await waitFor("the reservation is shown", async () => (await readFigure(other, "Open reservations")) === 1);
  for (const one of pages) {
    assert.deepEqual(one.violations, []);
    await one.context().close();
  }
});

test("the overview says when nodes are missing, and its rates ignore a node's restart or return", async () => {
  const page = await openPage(browser, endpoint);
  await page.goto("about:blank");
  // Each node denies ten checks a second. Node 2 is missing at first, and later restarts.
  const counts = (node, startTime, seconds) => ({
    node,
    startTime,
    elapsedMs: 1000 * seconds,
    allowed: 0,
    denied: 10 * seconds,
  });
  const polls = [[], [], [counts(2, 1, 9000)], [counts(2, 1, 9001)], [counts(2, 2, 1)], [counts(2, 2, 2)], []];
  let served = 0;
  await page.route("**/admin/activity?*", (route) => {
    const second = polls[served] ?? [];
    served += 1;
    const nodes = [counts(1, 1, served), ...second];
    const missingNodes = second.length > 0 ? [] : [2];
    return route.fulfill({ json: { nodes, missingNodes, sinceTime: 0, limiters: [] } });
  });
  await page.goto(`${endpoint}/ui#/overview`);
  const rates = await waitFor("all polls are recorded", () =>
    page.evaluate(async (count) => {
      // This event makes the page poll at once.
      document.dispatchEvent(new Event("visibilitychange"));
      const { points } = (await import("./ui/recorder.js")).activity;
      return points.length >= count && points.slice(0, count).map(({ denied }) => denied ?? "unknown");
    }, polls.length - 1),
  );
  assert.deepEqual(rates, [10, "unknown", 20, "unknown", 20, 10]);
  await page.getByText("Incomplete. The checks and denials of node 2, which did not respond, are missing.").waitFor();
  await page.getByText("Only the requests to node 1").waitFor();
  assert.equal(await page.getByText("no problems").count(), 0);
  assert.deepEqual(page.violations, []);
  await page.context().close();
});

test("the page does not report that there are no problems above a warning", async () => {
  const page = await openPage(browser, endpoint, "#/cluster");
  await page.getByText("Node 1 reports no problems").waitFor();
  await page.route("**/admin/cluster", async (route) => {
    const findings = [{ severity: "warning", node: 1, message: "the disk is filling up", advice: "free space" }];
    await route.fulfill({ json: { ...(await (await route.fetch()).json()), findings } });
  });
  await page.getByText("Node 1: The disk is filling up.").waitFor();
  assert.equal(await page.getByText("no problems").count(), 0);
  await page.unrouteAll({ behavior: "ignoreErrors" });
  await page.context().close();
});

test("the metrics parser computes per-second rates and interpolated quantiles from two metric snapshots", async () => {
  const page = await openPage(browser, endpoint);
  const found = await page.evaluate(async () => {
    const { Snapshot } = await import("./ui/metrics.js");
    const text = (scale, restarted = 0) =>
      [
        "# TYPE h histogram",
        `h_bucket{a="x",le="0.1"} ${10 * scale}`,
        `h_bucket{a="x",le="1"} ${20 * scale}`,
        `h_bucket{a="x",le="+Inf"} ${20 * scale}`,
        `c_total{a="quo\\"te,le=\\"1\\"",b=""} ${restarted || 100 * scale}`,
        "gauge 1.5e3",
        "not a sample",
      ].join("\n");
    const [before, now] = [new Snapshot(text(1), 1_000), new Snapshot(text(2), 3_000)];
    const afterRestart = new Snapshot(text(1, 7), 5_000);
    return {
      rate: now.rate(before, "c_total"),
      afterRestart: afterRestart.increase(now, "c_total"),
      labels: now.findSamples("c_total")[0].labels,
      gauge: now.sum("gauge"),
      none: now.sum("nothing") ?? "none",
      median: now.quantile(before, "h", 0.5),
      p75: now.quantile(before, "h", 0.75),
      silent: now.quantile(now, "h", 0.5) ?? "none",
    };
  });
  const labels = { a: 'quo"te,le="1"', b: "" };
  assert.deepEqual(found, {
    rate: 50,
    afterRestart: 7,
    labels,
    gauge: 1500,
    none: "none",
    median: 0.1,
    p75: 0.55,
    silent: "none",
  });
  await page.context().close();
});

test("an operator can open a denied customer from the overview, and refund or reset their usage", async () => {
  const page = await openPage(browser, endpoint);
  await page.locator("tr", { hasText: "wix:user-7" }).getByRole("link").click();
  const card = page.locator(".card", { hasText: "wix" });
  await card.getByText("5 of 5").waitFor();
  await card.getByRole("button", { name: "Refund…" }).click();
  await page.getByLabel("Amount").fill("0");
  await page.locator("dialog").getByRole("button", { name: "Refund" }).click();
  // The browser's form validation rejects the input, so no request is sent.
  await page.locator("dialog :invalid").first().waitFor();
  await page.getByLabel("Amount").fill("2");
  await saveScreenshot(page, "refund");
  await page.locator("dialog").getByRole("button", { name: "Refund" }).click();
  await page.getByText("2 refunded.").waitFor();
  await card.getByText("3 of 5").waitFor();
  await card.getByRole("button", { name: "Reset…" }).click();
  await page.locator("dialog").getByRole("button", { name: "Reset" }).click();
  await page.getByText("The count was reset.").waitFor();
  const again = await send(endpoint, "/check", {
    identifier: "user-7",
    type: "wix",
    config: { requests: 5, windowMs: 3_600_000 },
  });
  assert.equal(again.body.remaining, 4);
  assert.deepEqual(page.violations, []);
  await page.context().close();
});

test("a refund that is repeated because its response was lost is applied once", async () => {
  const check = () =>
    send(endpoint, "/check", { identifier: "lost", type: "gamma", config: { requests: 50, windowMs: 3_600_000 } });
  for (let sent = 0; sent < 5; sent += 1) await check();
  const page = await openPage(browser, endpoint, "#/customer?identifier=lost");
  const dropResponse = async (route) => {
    await route.fetch();
    await route.abort();
  };
  await page.route("**/refund", dropResponse, { times: 1 });
  await page.getByRole("button", { name: "Refund…" }).click();
  await page.getByLabel("Amount").fill("2");
  const refundButton = page.locator("dialog").getByRole("button", { name: "Refund" });
  await refundButton.click();
  await page.locator("dialog .problem", { hasText: "may have been applied" }).waitFor();
  await refundButton.click();
  await page.getByText("2 refunded.").waitFor();
  assert.equal((await check()).body.remaining, 50 - 4);
  assert.deepEqual(page.violations, []);
  await page.context().close();
});
