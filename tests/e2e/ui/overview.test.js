/** The overview, and the refunds and resets to which it leads. */

import assert from "node:assert/strict";
import { before, test } from "node:test";

import { waitFor } from "../../clients/js/test/support/wait.js";
import { openPage, picture, startBrowser } from "./support/browser.js";
import { clusterWithData, ending, send } from "./support/nodes.js";

const context = ending();
let cluster;
let endpoint;
let browser;

before(async () => {
  cluster = await clusterWithData(context);
  endpoint = cluster.endpoint(1);
  browser = await startBrowser(context);
});

/** Sends checks of which most are refused, until it is told to stop. */
function load() {
  let isOver = false;
  const body = { identifier: "busy", type: "wix", config: { requests: 3, windowMs: 3_600_000 } };
  const ended = (async () => {
    while (!isOver) await send(endpoint, "/check", body);
  })();
  return () => {
    isOver = true;
    return ended;
  };
}

test("traffic: requests, denials and latencies come from the node's metrics", async () => {
  const stop = load();
  const page = await openPage(browser, endpoint, "#/overview");
  const tile = (name) => page.locator(".tile", { hasText: name }).locator(".figure");
  const number = async (name) => Number.parseFloat((await tile(name).first().textContent()).replaceAll(",", ""));
  await waitFor("requests are drawn", async () => (await number("Requests")) > 1);
  await waitFor("refusals are too", async () => (await number("Denied")) > 1);
  await waitFor("a median is known", async () => /^[\d.]+ (µs|ms|s)$/.test(await tile("Median").textContent()));
  assert.equal(await page.locator(".chart canvas").count(), 2);
  await page.getByText("Switch to node 2 or node 3.").waitFor();
  await picture(page, "overview");
  await stop();
  await send(endpoint, "/reserve", { identifier: "held", config: { requests: 1, windowMs: 60_000 } });
  await waitFor("the reservation is shown", async () => (await number("Open reservations")) === 1);
  await waitFor("the page's own requests are not counted", async () => (await number("Requests")) === 0);
  assert.deepEqual(page.faults, []);
  await page.context().close();
});

test("metrics are read as Prometheus reads them", async () => {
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
    const anew = new Snapshot(text(1, 7), 5_000);
    return {
      rate: now.rate(before, "c_total"),
      anew: anew.increase(now, "c_total"),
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
    anew: 7,
    labels,
    gauge: 1500,
    none: "none",
    median: 0.1,
    p75: 0.55,
    silent: "none",
  });
  await page.context().close();
});

test("a denied customer is listed, and its count is refunded and reset", async () => {
  const page = await openPage(browser, endpoint);
  await page.locator("tr", { hasText: "wix:user-7" }).getByRole("link").click();
  const card = page.locator(".card", { hasText: "wix" });
  await card.getByText("5 of 5").waitFor();
  await card.getByRole("button", { name: "Refund…" }).click();
  await page.getByLabel("Amount").fill("0");
  await page.locator("dialog").getByRole("button", { name: "Refund" }).click();
  // The browser says what is wrong with it, and nothing is sent.
  await page.locator("dialog :invalid").first().waitFor();
  await page.getByLabel("Amount").fill("2");
  await picture(page, "refund");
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
  assert.deepEqual(page.faults, []);
  await page.context().close();
});

test("a refund that is repeated because its response was lost is applied once", async () => {
  const check = () =>
    send(endpoint, "/check", { identifier: "lost", type: "gamma", config: { requests: 50, windowMs: 3_600_000 } });
  for (let sent = 0; sent < 5; sent += 1) await check();
  const page = await openPage(browser, endpoint, "#/customer?identifier=lost");
  const lose = async (route) => {
    await route.fetch();
    await route.abort();
  };
  await page.route("**/refund", lose, { times: 1 });
  await page.getByRole("button", { name: "Refund…" }).click();
  await page.getByLabel("Amount").fill("2");
  const give = page.locator("dialog").getByRole("button", { name: "Refund" });
  await give.click();
  await page
    .locator(".problem", { hasText: "may have been applied" })
    .getByRole("button", { name: "Try again" })
    .click();
  await give.click();
  await page.getByText("2 refunded.").waitFor();
  assert.equal((await check()).body.remaining, 50 - 4);
  assert.deepEqual(page.faults, []);
  await page.context().close();
});
