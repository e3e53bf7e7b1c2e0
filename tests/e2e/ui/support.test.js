/** Tests the questions that a support agent answers, with a token without `admin`, on a follower of an installed cluster. */

import assert from "node:assert/strict";
import { before, test } from "node:test";

import { installCluster } from "../../../clients/js/test/support/installed.js";
import { waitFor } from "../../../clients/js/test/support/wait.js";
import {
  checkLayoutsAndClose,
  findAccessibilityIssues,
  openPage,
  saveScreenshot,
  startBrowser,
} from "./support/browser.js";
import { createFileContext } from "./support/nodes.js";

const CLOUDTRAIL =
  "/log/batch?entries=/Records&type=cloudtrail&action=/eventName&userId=/userIdentity/arn&ip=/sourceIPAddress";
const ROLE = "arn:aws:sts::123456789012:assumed-role/AWSReservedSSO_AdministratorAccess_7d1c9e4b2a6f8053";

const context = createFileContext();
const tokens = {};
let cluster;
let browser;
let leader;
let followers;

/** Sends a request to the leader, as the clients do, and checks its status. */
async function post(token, path, body, status = 200) {
  const init = { method: "POST", body: JSON.stringify(body) };
  const response = await cluster.fetch(path, init, { node: leader, token: tokens[token] });
  const text = await response.text();
  assert.equal(response.status, status, `${path}: ${text}`);
  return JSON.parse(text);
}

function cloudTrailEvent([eventName, user, bucketName], index) {
  return {
    eventVersion: "1.09",
    userIdentity: {
      type: "AssumedRole",
      principalId: `AROA4EXAMPLE7Q2WZK5NB:${user}`,
      arn: `${ROLE}/${user}`,
      accountId: "123456789012",
      sessionContext: { attributes: { creationDate: "2026-12-30T08:00:00Z", mfaAuthenticated: "false" } },
    },
    eventTime: `2026-12-30T09:1${index}:00Z`,
    eventSource: "s3.amazonaws.com",
    eventName,
    awsRegion: "eu-central-1",
    sourceIPAddress: `203.0.113.${index + 10}`,
    userAgent: "[aws-cli/2.15.30 Python/3.11.8 Linux/6.5.0 exe/x86_64.ubuntu.22 command/s3.rb]",
    requestParameters: { bucketName, Host: `${bucketName}.s3.eu-central-1.amazonaws.com` },
    responseElements: null,
    requestID: `7Q2WZK5NB8XH3F1${index}`,
    eventID: `5b0c9a5d-1d6b-4f3f-8a1e-2c3d4b5a697${index}`,
    readOnly: eventName.startsWith("Get"),
    resources: [{ accountId: "123456789012", type: "AWS::S3::Bucket", ARN: `arn:aws:s3:::${bucketName}` }],
    eventType: "AwsApiCall",
  };
}

before(async () => {
  cluster = await installCluster(context, 3);
  browser = await startBrowser(context);
  leader = await cluster.leader();
  followers = [1, 2, 3].filter((id) => id !== leader);
  for (const [name, ...scopes] of [
    ["app", "check", "log"],
    ["payments", "billing"],
    ["sam", "read", "billing"],
  ]) {
    tokens[name] = await cluster.run("tokens", "create", name, ...scopes.map((scope) => `--scope=${scope}`));
  }
  // The billing period began a minute ago, so that it cannot end during the tests.
  const period = `year,metered,anchor=${new Date(Date.now() - 60_000).toISOString().slice(0, 19)}Z`;
  await cluster.run("policy", "put", "api", `tokens=1000/${period}`, `images=300/${period}`, "minute=600/minute");
  await cluster.run("plans", "put", "api", "pro", "tokens=2000");
  await cluster.run("policy", "put", "builds", "minutes=50/1s,metered");

  const acme = { type: "api", identifier: "acme" };
  await post("payments", "/terms", { ...acme, plan: "pro" });
  await post("payments", "/grants", { ...acme, limit: "tokens", id: "pi_spent", amount: 5000 });
  await post("app", "/check", { ...acme, cost: { tokens: 7000, images: 200 } });
  const expiresTime = Date.now() + 3000;
  await post("payments", "/grants", { ...acme, limit: "tokens", id: "trial", amount: 250, expiresTime });
  await post("app", "/check", { type: "builds", identifier: "acme", cost: 12 });
  await waitFor("the trial has expired, and the statement is written", async () => {
    const { count } = await post("sam", "/query?binding=tallykeep.usage", { action: ["expiry", "statement"] });
    return count === 2;
  });
  await post("payments", "/grants", { ...acme, limit: "tokens", id: "pi_latest", amount: 400 });
  await post("app", "/reserve", { ...acme, cost: { tokens: 300 }, ttlMs: 3_600_000 });
  for (let sent = 0; sent < 3; sent += 1) await post("app", "/check", { ...acme, cost: { tokens: 800 } }, 429);

  const events = [
    ["CreateBucket", "ann@example.com", "invoices-2026"],
    ["GetBucketPolicy", "bob@example.com", "invoices-2026"],
    ["DeleteBucket", "ann@example.com", "scratch"],
    ["DeleteBucket", "eve@example.com", "invoices-2026"],
    ["CreateBucket", "bob@example.com", "build-cache"],
  ];
  await post("app", CLOUDTRAIL, { Records: events.map(cloudTrailEvent) });
});

async function openAsSupport(hash, node = followers[0]) {
  const page = await openPage(browser, cluster.endpoint(node), hash, { ignoreHTTPSErrors: true });
  await page.getByLabel("API token").fill(tokens.sam);
  await page.keyboard.press("Enter");
  return page;
}

/** Returns the text of each cell, row by row, once the table has rows. */
async function readTable(page, name) {
  const rows = page.getByRole("table", { name, exact: true }).locator("tbody tr");
  await rows.first().waitFor();
  return rows.evaluateAll((all) => all.map((row) => [...row.cells].map((cell) => cell.textContent)));
}

test("why was this customer denied: every node gives the same reason, and shows what is held", async () => {
  const reason = "Insufficient allowance and credits for “tokens”: it cost 800, and 100 remained.";
  for (const node of [...followers, leader]) {
    const page = await openAsSupport("", node);
    await page.getByRole("searchbox").fill("acme");
    await page.keyboard.press("Enter");
    const card = page.locator(".card", { has: page.getByRole("link", { name: "api", exact: true }) });
    assert.ok((await card.locator(".health").textContent()).endsWith(reason));
    assert.deepEqual((await readTable(card, "Denials"))[0].slice(1, 3), [reason, "3"]);
    assert.deepEqual((await readTable(card, "Limits"))[0].slice(2, 5), ["300", "100", "100"]);
    if (node === followers[0]) await checkLayoutsAndClose(page, "support-customer");
    else await page.context().close();
  }
});

test("did the payment arrive: the timeline lists a grant that is spent, with its token", async () => {
  const page = await openAsSupport("#/customer?identifier=acme");
  const rows = await readTable(page, "Timeline");
  const [time, ...cells] = rows.find((row) => row[3].includes("pi_spent"));
  assert.match(time, /^\d{4}-\d\d-\d\d \d\d:\d\d:\d\d\.\d{3}$/);
  const details = "5,000 credits were granted for “tokens” as “pi_spent”. They never expire.";
  assert.deepEqual(cells, ["api", "Grant", details, "payments"]);
  assert.deepEqual(rows.map((row) => row[2]).sort(), ["Expiry", "Grant", "Grant", "Grant", "Statement", "Terms"]);
  await page.context().close();
});

test("where did the credits go: the page accounts for them, before and after a refund of one limit", async () => {
  const page = await openAsSupport("#/customer?identifier=acme");
  await page.getByText("5,650 granted, 5,000 used, 250 expired. 400 are left.").waitFor();
  await page.getByText("250 credits of the grant “trial” for “tokens” expired.").waitFor();

  const dialog = page.getByRole("dialog");
  await page.getByRole("button", { name: "Refund…" }).first().click();
  await dialog.getByLabel("Amount").fill("800");
  // No limit is preselected, so Enter alone cannot refund the wrong one.
  await page.keyboard.press("Enter");
  assert.equal(await dialog.locator("select:invalid").count(), 1);
  await dialog.getByLabel("Limit").selectOption("tokens");
  await dialog.getByRole("button", { name: "Refund", exact: true }).click();
  const result = "“tokens”: 800 refunded (800 returned to credits).";
  await page.locator(".result:focus", { hasText: result }).waitFor();
  await page.getByText("5,650 granted, 800 returned, 5,000 used, 250 expired. 1,200 are left.").waitFor();
  assert.deepEqual((await readTable(page, "Timeline"))[0].slice(2), ["Refund", result, "sam"]);
  await page.getByText("200 of 300").waitFor();
  await checkLayoutsAndClose(page, "support-refund");
});

test("a refund can name an earlier period, and says how much of it was not billed there", async () => {
  const page = await openAsSupport("#/customer?identifier=acme");
  const dialog = page.getByRole("dialog");
  await page.getByRole("button", { name: "Refund…" }).first().click();
  await dialog.getByLabel("Limit").selectOption("images");
  await dialog.getByLabel("Amount").fill("30");
  await dialog.getByLabel("Billed at").fill(new Date(Date.now() - 3 * 86_400_000).toISOString().slice(0, 16));
  await dialog.getByRole("button", { name: "Refund", exact: true }).click();
  await page.locator(".result:focus", { hasText: /nothing was refunded/i }).waitFor();
  await page.getByText("200 of 300").waitFor();

  await page.getByRole("button", { name: "Refund…" }).first().click();
  await dialog.getByLabel("Limit").selectOption("images");
  await dialog.getByLabel("Amount").fill("230");
  await dialog.getByRole("button", { name: "Refund", exact: true }).click();
  await page.locator(".result:focus", { hasText: "The other 30 were not billed in that period." }).waitFor();
  await page.context().close();
});

test("who deleted this bucket: clicks on values narrow the list, and the URL keeps the view", async () => {
  const page = await openAsSupport("#/audit");
  const waitForCount = (count) => page.getByText(`Showing ${count} entr`).waitFor();
  await waitForCount(5);
  await saveScreenshot(page, "support-audit-all");
  await page.getByRole("link", { name: "invoices-2026", exact: true }).first().click();
  await waitForCount(3);
  await page.getByRole("link", { name: "DeleteBucket" }).first().click();
  await waitForCount(1);
  const user = page.getByRole("link", { name: `${ROLE}/eve@example.com` });
  assert.ok(await user.evaluate((link) => link.parentElement.scrollWidth <= link.parentElement.clientWidth));

  await page.locator("tbody").getByRole("button").click();
  assert.deepEqual(await findAccessibilityIssues(page), []);
  await saveScreenshot(page, "support-audit-entry");
  await page.getByRole("link", { name: "add column: resources.ARN" }).click();
  await page.getByRole("columnheader", { name: "resources.ARN" }).waitFor();
  const colleague = await openAsSupport(new URL(page.url()).hash, followers[1]);
  const [row, ...others] = await readTable(colleague, "Entries");
  const expected = [
    "cloudtrail",
    "DeleteBucket",
    `${ROLE}/eve@example.com`,
    "203.0.113.13",
    "arn:aws:s3:::invoices-2026",
  ];
  assert.deepEqual([row.slice(1, 6), others], [expected, []]);
  await checkLayoutsAndClose(colleague, "support-audit");

  await page.getByRole("link", { name: "Remove the column resources.ARN" }).click();
  await page.getByRole("columnheader", { name: "resources.ARN" }).waitFor({ state: "detached" });
  await page.goto(`${cluster.endpoint(followers[0])}/ui#/audit?text=EVE%40EXAMPLE&case=ignore`);
  await waitForCount(1);
  await page.getByRole("button", { name: "More filters" }).click();
  await page.getByLabel("IP address").fill("203.0.113.0/24");
  await page.keyboard.press("Enter");
  await page.locator(".problem", { hasText: "not a network" }).waitFor();
  assert.deepEqual(page.violations, []);
  await page.context().close();
});

test("results do not stay on the screen after the token is replaced", async () => {
  const page = await openAsSupport("#/audit");
  await page.getByText("Showing 5 entries").waitFor();
  await page.getByRole("button", { name: "Token", exact: true }).click();
  await page.getByLabel("API token").fill(tokens.app);
  await page.keyboard.press("Enter");
  await page.locator("tbody").waitFor({ state: "detached" });
  await page.context().close();
});

test("what is held: support sees an open reservation, is warned, and releases it", async () => {
  const job = { type: "api", identifier: "initech", cost: { tokens: 800 }, ttlMs: 3_600_000 };
  const { reservation } = await post("app", "/reserve", job);
  const page = await openAsSupport("#/customer?identifier=initech");
  const held = "1 of “minute”, 800 of “tokens”";
  assert.deepEqual((await readTable(page, "Open reservations"))[0].slice(0, 3), [reservation, "api", held]);

  await page.getByRole("button", { name: "Release…" }).click();
  const dialog = page.getByRole("dialog");
  await dialog.getByText("If its job is still running, that job will be free.").waitFor();
  await dialog.getByRole("button", { name: "Release", exact: true }).click();
  assert.deepEqual((await readTable(page, "Timeline"))[0].slice(2), ["Release", `${reservation} held ${held}.`, "sam"]);
  await post("app", "/reserve", job);
  await page.context().close();
});
