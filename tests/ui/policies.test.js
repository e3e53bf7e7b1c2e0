/** Policies: made, changed by two people, explained for one identifier, and excepted from. */

import assert from "node:assert/strict";
import { before, test } from "node:test";

import { waitFor } from "../../clients/js/test/support/wait.js";
import { barriers, openPage, overflow, picture, startBrowser } from "./support/browser.js";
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

const check = (identifier) => send(endpoint, "/check", { identifier, type: "api" });
const dialog = (page) => page.getByRole("dialog");
const limitsIn = (place) => place.getByRole("textbox", { name: "Limits" });
const press = (place, name) => place.getByRole("button", { name, exact: true }).click();

/** Stores the policy of `api`, or what applies to `identifier` instead, as another operator would. */
async function put(body, identifier) {
  const path = identifier === undefined ? "api" : `api/identifiers/${identifier}`;
  const headers = { "Content-Type": "application/json" };
  const answer = await fetch(`${endpoint}/admin/policies/${path}`, {
    method: "PUT",
    headers,
    body: JSON.stringify(body),
  });
  assert.equal(answer.status, 200);
}

/** What the table says of the policy of `api`, without its time. */
async function shown(page, ...cells) {
  const row = page.locator("tbody tr", { hasText: "api" });
  await waitFor(`the row has ${cells}`, async () => {
    const texts = await row.locator("td").allTextContents();
    return cells.every((cell, place) => texts[place] === cell);
  });
}

test("limits are read and shown as the command line has them", async () => {
  const page = await openPage(browser, endpoint);
  const found = await page.evaluate(async () => {
    const { formatLimits, parseLimits } = await import("./ui/limits.js");
    /** As a node returns them. */
    const complete = (limit) => ({ name: null, algorithm: "fixed-window", ...JSON.parse(JSON.stringify(limit)) });
    const texts = [
      "100/60s day=1000/24h",
      "api=100/1m,token-bucket,burst=20\n5/1500ms,sliding-window",
      "10,concurrency",
      "3/month m=3/day,timezone=Asia/Tokyo",
      "1/1month13h26m24s",
      "calls=1000/month,anchor=31,metered,alert=80%,alert=100% 5/week",
      "1/year,anchor=2027-01-15T11:30:00+01:00",
    ];
    const wrong = ["", "100", "-1/60s", "=1/60s", "1/0s", "1/60", "1/60s,leaky", "1/60s,burst=x", "1/day,timezone="];
    wrong.push("1/year,anchor=2027-01-15T10:30:00", "1/year,anchor=2027-13-15T10:30:00Z");
    const isRead = (text) => {
      try {
        return parseLimits(text).length > 0;
      } catch {
        return false;
      }
    };
    return {
      parsed: parseLimits(texts[0]),
      formatted: texts.map((text) => formatLimits(parseLimits(text).map(complete))),
      wronglyRead: wrong.filter(isRead),
    };
  });
  assert.deepEqual(found, {
    parsed: [
      { name: undefined, requests: 100, windowMs: 60_000 },
      { name: "day", requests: 1000, windowMs: 86_400_000 },
    ],
    formatted: [
      "100/1m day=1000/1day",
      "api=100/1m,token-bucket,burst=20 5/1s500ms,sliding-window",
      "10,concurrency",
      "3/month m=3/day,timezone=Asia/Tokyo",
      "1/31days",
      "calls=1000/month,anchor=31,metered,alert=80%,alert=100% 5/week",
      "1/year,anchor=2027-01-15T10:30:00Z",
    ],
    wronglyRead: [],
  });
  await page.context().close();
});

test("a policy is created, changed and deleted, and nobody overwrites what they have not seen", async () => {
  const page = await openPage(browser, endpoint, "#/policies");
  const limitsText = "2/1h day=1000/day,timezone=Europe/Berlin";
  await page.getByText("No policy is stored").waitFor();
  await press(page, "New policy…");
  await dialog(page).getByLabel("Type").fill("api");
  const limits = limitsIn(dialog(page));
  await limits.fill("2");
  await press(dialog(page), "Create");
  // The browser says what is wrong with it, and nothing is sent.
  await page.locator("dialog :invalid").first().waitFor();
  await limits.fill("2/1h,burst=5");
  await press(dialog(page), "Create");
  // The node says what is wrong with it, and what was typed is still there.
  await page.getByText("only allowed with token-bucket").waitFor();
  await press(page, "Try again");
  assert.equal(await limits.inputValue(), "2/1h,burst=5");
  await limits.fill(limitsText);
  assert.deepEqual(await barriers(page), []);
  await picture(page, "policy-new");
  await press(dialog(page), "Create");
  await shown(page, "api", "RATE_LIMITER", limitsText, "no", "0", "1");
  const statuses = [];
  for (let sent = 0; sent < 3; sent += 1) statuses.push((await check("user-1")).status);
  assert.deepEqual(statuses, [200, 200, 429]);

  // Two people look at the same revision. The second one to change it is told so, and sees what the first one did.
  const other = await openPage(browser, endpoint, "#/policies");
  await shown(other, "api");
  await press(page, "Change…");
  await dialog(page).getByLabel("Shadow").selectOption("yes");
  await press(dialog(page), "Change");
  await shown(page, "api", "RATE_LIMITER", limitsText, "yes", "0", "2");
  assert.equal((await check("user-1")).body.wouldRefuse, true);
  await press(other, "Change…");
  await press(dialog(other), "Change");
  await other.getByText(/Another user has changed/).waitFor();
  await shown(other, "api", "RATE_LIMITER", limitsText, "yes", "0", "2");
  await picture(other, "policy-changed");
  await press(other, "Delete…");
  await press(dialog(other), "Delete");
  await other.getByText("No policy is stored").waitFor();
  assert.equal((await check("user-1")).body.code, "no_policy");
  assert.deepEqual([page.faults, other.faults], [[], []]);
  await page.context().close();
  await other.context().close();
});

test("what applies to an identifier is explained, and an exception from it is set and removed", async () => {
  await put({ limits: { requests: 1, windowMs: 3_600_000 } });
  const page = await openPage(browser, endpoint, "#/identifier");
  await page.getByRole("textbox", { name: "Identifier" }).fill("user/2");
  await press(page, "Search");
  await page.getByRole("link", { name: "api" }).click();
  const rule = page.locator(".card");
  await rule.filter({ hasText: /No limit is used up.*The policy of the type applies: 1\/1h/s }).waitFor();
  await waitFor("the second check is refused", async () => (await check("user/2")).status === 429);

  const except = async (kind, fill) => {
    await rule.getByRole("button", { name: /^(Set an|Change the) exception…$/ }).click();
    await dialog(page).getByLabel("Exception").selectOption(kind);
    await fill?.();
    await press(dialog(page), "Set");
    await waitFor("it is carried out", async () => (await dialog(page).count()) === 0);
  };
  await except("limits", () => limitsIn(dialog(page)).fill("5/1h"));
  await rule.filter({ hasText: /has an exception.*5\/1h/s }).waitFor();
  assert.deepEqual(
    [(await check("user/2")).status, (await check("user-3")).status, (await check("user-3")).status],
    [200, 200, 429],
  );
  await except("unlimited");
  await rule.filter({ hasText: /it has no limit/ }).waitFor();
  await except("blocked", async () => {
    await press(dialog(page), "Set");
    // A block has an end.
    await dialog(page).locator("[name=until]:invalid").waitFor();
    await dialog(page).getByLabel("Until").fill("2100-01-01T00:00");
    assert.deepEqual(await barriers(page), []);
    await picture(page, "policy-exception");
  });
  await rule.filter({ hasText: /Denied: it is blocked. The block ends in \d+ days/ }).waitFor();
  assert.equal((await check("user/2")).status, 429);
  assert.deepEqual(await barriers(page), []);
  await picture(page, "identifier-blocked");
  await page.getByRole("link", { name: "Policies" }).click();
  await shown(page, "api", "RATE_LIMITER", "1/1h", "no", "1");
  await send(endpoint, "/reserve", { identifier: "user-4", type: "api" });
  await page.getByText(/Reservations that are not settled: 1\./).waitFor();
  assert.deepEqual(await barriers(page), []);
  await picture(page, "policies");
  await page.setViewportSize({ width: 360, height: 740 });
  assert.equal(await overflow(page), 0);
  await picture(page, "policies-phone");
  await page.goBack();
  for (const beneath of [/policy of its type: it has no limit/, "The policy of the type applies"]) {
    await press(rule, "Remove the exception…");
    await press(dialog(page), "Remove");
    await rule.filter({ hasText: beneath }).waitFor();
  }
  await page.getByRole("link", { name: "Policies" }).click();
  await shown(page, "api", "RATE_LIMITER", "1/1h", "no", "0");
  assert.deepEqual(page.faults, []);
  await page.context().close();
});

test("an exception that somebody else has changed is not overwritten, and is explained anew", async () => {
  await put({ limits: { requests: 1, windowMs: 3_600_000 } });
  const page = await openPage(browser, endpoint, "#/identifier?identifier=user-5&type=api");
  const rule = page.locator(".card");
  await rule.filter({ hasText: "The policy of the type applies" }).waitFor();
  await put({ unlimited: true }, "user-5");
  await press(rule, "Set an exception…");
  await limitsIn(dialog(page)).fill("3/1h");
  await press(dialog(page), "Set");
  await page.getByText(/Another user has changed/).waitFor();
  await rule.filter({ hasText: "it has no limit" }).waitFor();

  await put({ limits: { requests: 7, windowMs: 3_600_000 } }, "user-5");
  await press(rule, "Remove the exception…");
  await press(dialog(page), "Remove");
  await rule.filter({ hasText: "7/1h" }).waitFor();
  await put({ unlimited: true }, "user-5");
  await press(page, "Search");
  await rule.filter({ hasText: "it has no limit" }).waitFor();

  // It looks the same as before, but it is another exception.
  const before = await rule.getAttribute("data-revision");
  await put({ limits: { requests: 7, windowMs: 3_600_000 } }, "user-5");
  await put({ unlimited: true }, "user-5");
  await press(page, "Search");
  await waitFor("it is explained anew", async () => (await rule.getAttribute("data-revision")) !== before);
  await press(rule, "Remove the exception…");
  await press(dialog(page), "Remove");
  await rule.filter({ hasText: "The policy of the type applies" }).waitFor();
  assert.deepEqual(page.faults, []);
  await page.context().close();
});
