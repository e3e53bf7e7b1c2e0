/** Tests how the page shows and changes a cap on overage. */

import assert from "node:assert/strict";
import { before, test } from "node:test";

import { startCluster } from "../../../clients/js/test/support/cluster.js";
import { checkLayoutsAndClose, openPage, press, startBrowser } from "./support/browser.js";
import { createFileContext, putPolicy, send } from "./support/nodes.js";

const TOKENS = { name: "tokens", requests: 1000, period: "year", metered: true, soft: true };

const context = createFileContext();
let endpoint;
let browser;

before(async () => {
  endpoint = (await startCluster(context, 1)).endpoint(1);
  browser = await startBrowser(context);
});

test("the policy editor sets a cap, keeps it during another edit, and removes it", async () => {
  await putPolicy(endpoint, "model", { limits: [TOKENS] });
  // Removing the cap requires a confirmation only if the policy is in use.
  await send(endpoint, "/check", { type: "model", identifier: "globex" });
  const page = await openPage(browser, endpoint, "#/policies");
  const dialog = page.getByRole("dialog");
  for (const [label, value, expected] of [
    ["Overage cap", "0", "tokens: 1,000 per calendar year (metered, soft, overage capped at 0)"],
    ["Amount", "2000", "tokens: 2,000 per calendar year (metered, soft, overage capped at 0)"],
    ["Overage cap", "", "tokens: 2,000 per calendar year (metered, soft)"],
  ]) {
    await press(page, "Change…");
    await dialog.getByLabel(label).fill(value);
    await press(dialog, "Change");
    if (value === "") await press(dialog, "Confirm");
    await page.getByText(expected).waitFor();
  }
  assert.deepEqual(page.violations, []);
  await page.context().close();
});

test("a customer's page explains a denial by a cap, and changes or removes the customer's own cap", async () => {
  await putPolicy(endpoint, "model?confirm=true", { limits: [{ ...TOKENS, overage: 500 }] });
  const use = async (path, cost) => (await send(endpoint, path, { type: "model", identifier: "acme", cost })).status;
  assert.deepEqual([await use("/check", 1200), await use("/reserve", 300), await use("/check", 301)], [200, 200, 429]);
  const page = await openPage(browser, endpoint, "#/customer?identifier=acme");
  const dialog = page.getByRole("dialog");
  const table = (name) => page.getByRole("table", { name, exact: true });
  await page.getByText(/Denied\. Open reservations hold the rest .* up to its overage cap of 500\./).waitFor();
  // The allowance and the cap, less the 1,200 that were used and the 300 that are held, leave nothing.
  const figures = (await table("Limits").locator("td").allTextContents()).slice(1, 6);
  assert.deepEqual(figures, ["1,200 of 1,000 120%", "200 of 500 40%", "300", "0", "0"]);
  await table("Limits").getByText("metered, soft, overage capped at 500").waitFor();
  await table("Denials").getByText("Insufficient allowance, credits and capped overage").waitFor();

  async function setTerm(title, label, value, expected) {
    await press(page, "Set a term…");
    await dialog.getByLabel("Term").selectOption({ label: title });
    await dialog.getByLabel(label).fill(value);
    await press(dialog, "Set");
    await table("Terms").getByText(`${expected}, until removed`, { exact: true }).waitFor();
    // The usage log does not say whether the limit was soft.
    const logged = expected.replace(/capped at \d+/, "$& if soft");
    await table("Timeline").getByText(`${title}: ${logged}, until removed`, { exact: true }).waitFor();
  }
  await setTerm("Cap of tokens", "Overage cap", "unlimited", "no overage cap");
  assert.equal(await table("Timeline").getByText("Override of tokens").count(), 0);
  assert.equal(await page.getByText("Denied.", { exact: true }).count(), 0);
  await setTerm("Override of tokens", "Amount", "900", "900");
  await setTerm("Cap of tokens", "Overage cap", "200", "overage capped at 200");
  await setTerm("Override of tokens", "Amount", "1000", "1,000");
  await page.getByText(/Denied\. The limit .* has reached its overage cap of 200\./).waitFor();
  await table("Terms").getByRole("row", { name: "Cap of tokens" }).getByRole("button").click();
  await dialog.getByText("becomes unlimited").waitFor();
  await press(dialog, "Remove");
  await table("Limits").getByText("tokens: 1,000 per calendar year").waitFor();
  await table("Limits").getByText("metered, soft, overage capped at 500").waitFor();
  await checkLayoutsAndClose(page, "cap");
});

test("a cap on a hard limit is shown as having no effect", async () => {
  await putPolicy(endpoint, "strict", { limits: [{ ...TOKENS, soft: false }] });
  const page = await openPage(browser, endpoint, "#/customer?identifier=initech&type=strict");
  await press(page, "Set a term…");
  await page.getByRole("dialog").getByLabel("Term").selectOption({ label: "Cap of tokens" });
  await page.getByLabel("Overage cap").fill("50");
  await press(page, "Set");
  await page.getByRole("table", { name: "Terms" }).getByText("a cap of 50 that has no effect").waitFor();
  assert.doesNotMatch(await page.locator(".card").textContent(), /capped at/);
  assert.deepEqual(page.violations, []);
  await page.context().close();
});
