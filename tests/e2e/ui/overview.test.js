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

/** Sends checks continuously, most of which are denied. Returns a function that stops them. */
function startLoad() {
  let shouldStop = false;
  const body = { identifier: "busy", type: "wix", config: { requests: 3, windowMs: 3_600_000 } };
  const ended = (async () => {
    while (!shouldStop) await send(endpoint, "/check", body);
  })();
  return () => {
    shouldStop = true;
    return ended;
  };
}

test("the overview shows requests, denials and latencies from the node's metrics", async () => {
  const stop = startLoad();
  const page = await openPage(browser, endpoint, "#/overview");
  const tile = (name) => page.locator(".tile", { hasText: name }).locator(".figure");
  const number = async (name) => Number.parseFloat((await tile(name).first().textContent()).replaceAll(",", ""));
  await waitFor("requests are drawn", async () => (await number("Requests")) > 1);
  await waitFor("denials are shown", async () => (await number("Denied")) > 1);
  await waitFor("a median is known", async () => /^[\d.]+ (µs|ms|s)$/.test(await tile("Median").textContent()));
  assert.equal(await page.locator(".chart canvas").count(), 2);
  await page.getByText("Switch to node 2 or node 3.").waitFor();
  await saveScreenshot(page, "overview");
  await stop();
  await send(endpoint, "/reserve", { identifier: "held", config: { requests: 1, windowMs: 60_000 } });
  await waitFor("the reservation is shown", async () => (await number("Open reservations")) === 1);
  await waitFor("the page's own requests are not counted", async () => (await number("Requests")) === 0);
  assert.deepEqual(page.violations, []);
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
  await page
    .locator(".problem", { hasText: "may have been applied" })
    .getByRole("button", { name: "Try again" })
    .click();
  await refundButton.click();
  await page.getByText("2 refunded.").waitFor();
  assert.equal((await check()).body.remaining, 50 - 4);
  assert.deepEqual(page.violations, []);
  await page.context().close();
});
