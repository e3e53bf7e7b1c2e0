/**
 * Takes README's screenshot from a real cluster, and saves a picture of every view in target/ui for review:
 * scripts/suite.sh ui tests/e2e/ui/screenshots.js
 */

import assert from "node:assert/strict";
import { test } from "node:test";
import { fileURLToPath } from "node:url";

import { startCluster } from "../../../clients/js/test/support/cluster.js";
import { waitFor } from "../../../clients/js/test/support/wait.js";
import { openPage, saveScreenshot, startBrowser } from "./support/browser.js";
import { createFileContext, putPolicy, send } from "./support/nodes.js";

const DAY_MS = 86_400_000;
/** The tokens that each customer uses on a typical working day. */
const CUSTOMERS = { acme: 205_000, globex: 290_000, initech: 140_000, hooli: 60_000, umbrella: 25_000 };
const CUSTOMER_VIEW = "customer?identifier=acme";
const POLICY_VIEW = "policies/RATE_LIMITER/chat-api";

const context = createFileContext();

async function addCustomers(endpoint) {
  const post = async (path, body) => assert.equal((await send(endpoint, path, body)).status, 200, path);
  // Start the billing period 24 days ago, so that the screenshot looks similar whenever it is taken.
  const anchorDay = new Date(Date.now() - 24 * DAY_MS).getUTCDate();
  const limits = [
    { name: "tokens", requests: 100_000, period: "month", anchorDay, metered: true, alertPercents: [80] },
    { name: "requests", requests: 1_000, windowMs: 3_600_000 },
  ];
  await putPolicy(endpoint, "chat-api", { limits });
  await putPolicy(endpoint, "chat-api/plans/pro", { limits: { tokens: { requests: 5_000_000 } } });
  await putPolicy(endpoint, "chat-api/plans/pay-as-you-go", { limits: { tokens: { requests: 0, soft: true } } });
  await putPolicy(endpoint, "login", { limits: [{ requests: 5, windowMs: 900_000, algorithm: "sliding-window" }] });
  for (const [identifier, daily] of Object.entries(CUSTOMERS)) {
    const customer = { type: "chat-api", identifier };
    await post("/terms", { ...customer, plan: identifier === "umbrella" ? "pay-as-you-go" : "pro" });
    for (let age = 30; age >= 0; age -= 1) {
      const time = Date.now() - age * DAY_MS - 1_000;
      const weight = (new Date(time).getUTCDay() % 6 ? 1 : 0.4) * (1.25 - age / 60 + Math.sin(age * 2) / 8);
      await post("/charge", { ...customer, time, cost: { tokens: Math.round(daily * weight) } });
    }
    await post("/charge", { ...customer, cost: { requests: identifier === "acme" ? 1_000 : 120 } });
    const entry = { type: "invoice", action: "paid", userId: "ann", ip: "203.0.113.7", tenant: identifier };
    await post("/log", { ...entry, details: { amount: daily / 500, currency: "EUR" } });
  }
  const grant = { id: "invoice-1042", limit: "tokens", amount: 2_000_000, expiresTime: Date.now() + 90 * DAY_MS };
  await post("/grants", { type: "chat-api", identifier: "acme", ...grant });
}

test("screenshots of every view are saved for the README and for manual review", async () => {
  const endpoint = (await startCluster(context, 3)).endpoint(1);
  await addCustomers(endpoint);
  const browser = await startBrowser(context);
  const options = { viewport: { width: 1200, height: 1000 }, deviceScaleFactor: 2, reducedMotion: "reduce" };
  const page = await openPage(browser, endpoint, `#/${CUSTOMER_VIEW}`, options);
  await page.getByRole("img", { name: "Usage by day" }).waitFor();
  const card = await page.locator(".card").boundingBox();
  const clip = { x: 0, y: 0, width: 1200, height: card.y + card.height + 16 };
  await page.screenshot({ clip, path: fileURLToPath(new URL("../../../docs/images/ui.png", import.meta.url)) });

  for (const view of [CUSTOMER_VIEW, "usage", "policies", POLICY_VIEW, "audit", "cluster", "tail", "overview"]) {
    await page.goto(`${endpoint}/ui#/${view}`);
    await waitFor("the view is loaded", async () => (await page.locator(".loading").count()) === 0);
    for (const [layout, colorScheme, width] of [
      ["phone", "light", 360],
      ["dark", "dark", 1200],
      ["light", "light", 1200],
    ]) {
      for (const identifier of Object.keys(CUSTOMERS)) await send(endpoint, "/check", { type: "chat-api", identifier });
      await page.emulateMedia({ colorScheme });
      await page.setViewportSize({ width, height: 800 });
      await saveScreenshot(page, `example-${view.split("?")[0].replaceAll("/", "-")}-${layout}`);
    }
  }
  assert.deepEqual(page.violations, []);
});
