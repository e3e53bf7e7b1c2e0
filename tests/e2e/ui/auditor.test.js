/** Tests the audit view on an installed cluster with an archive: for operators, for tenants and behind a proxy. */

import assert from "node:assert/strict";
import { once } from "node:events";
import { mkdir, mkdtemp, readdir, readFile, rm, writeFile } from "node:fs/promises";
import { createServer } from "node:http";
import { request } from "node:https";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { before, test } from "node:test";

import { installCluster } from "../../../clients/js/test/support/installed.js";
import { waitFor } from "../../../clients/js/test/support/wait.js";
import { checkLayoutsAndClose, openPage, startBrowser } from "./support/browser.js";
import { createFileContext } from "./support/nodes.js";

const DAY_MS = 86_400_000;
const NOW_MS = Date.now();
/** The ages of the imported entries. The retention is 10 days. */
const AGES_DAYS = [22, 20, 6, 2];
const LAPTOP = { width: 1366, height: 768 };

const dayOf = (ageDays) => new Date(NOW_MS - ageDays * DAY_MS).toISOString().slice(0, 10);
const MONTH_VIEW = `#/audit?range=custom&from=${dayOf(29)}T00:00&to=${dayOf(0)}T23:59:59`;

const context = createFileContext();
let cluster;
let browser;
let directory;
let archive;
let reader;

async function post(path, body) {
  return (await cluster.fetch(path, { method: "POST", body: JSON.stringify(body) })).json();
}

before(async () => {
  directory = await mkdtemp(join(tmpdir(), "tallykeep-ui-"));
  context.after(() => rm(directory, { recursive: true }));
  archive = join(directory, "archive");
  await mkdir(archive);
  cluster = await installCluster(context);
  browser = await startBrowser(context);
  reader = await cluster.createToken(["read"]);

  const events = [
    { action: "role.granted", userId: "ann", tenant: "acme" },
    { action: "role.revoked", userId: "robot", tenant: "globex" },
    { action: "login", userId: "bob", tenant: "globex" },
  ];
  const entries = AGES_DAYS.flatMap((age) =>
    events.map((event) => ({ id: `${event.userId}-${age}`, timestamp: NOW_MS - age * DAY_MS, type: "iam", ...event })),
  );
  const file = join(directory, "entries.ndjson");
  await writeFile(file, entries.map((entry) => `${JSON.stringify(entry)}\n`).join(""));
  await cluster.run("settings", "set", "--archive", `file://${archive}`, "--yes");
  await cluster.run("import", file);
  await cluster.run("settings", "set", "--retention", "10d", "--yes");
  await waitFor("the old entries are only in the archive", async () => (await post("/count", {})).total === 6);
});

async function openWithToken(token, hash) {
  const page = await openPage(browser, cluster.endpoint(1), hash, { ignoreHTTPSErrors: true, viewport: LAPTOP });
  await page.getByLabel("API token").fill(token);
  await page.keyboard.press("Enter");
  return page;
}

const click = (page, name) => page.getByRole("button", { name, exact: true }).click();

/** Clicks a button, and returns the file that it saves. */
async function save(page, button) {
  const [download] = await Promise.all([page.waitForEvent("download"), click(page, button)]);
  const path = await download.path();
  return { name: download.suggestedFilename(), path, text: await readFile(path, "utf8") };
}

/** Starts an HTTP server on a free port, and returns the port. */
async function listen(handle) {
  const server = createServer(handle).listen(0, "127.0.0.1");
  context.after(() => server.close().closeAllConnections());
  await once(server, "listening");
  return server.address().port;
}

test("a restricted token sees only its log, uses links and receipts, and is never recorded as refused", async () => {
  const policy = join(directory, "policy");
  await writeFile(policy, await (await cluster.fetch("/ledger/tlog/policy", {})).text());
  const tenant = await cluster.createToken(["read"], "--tenant=acme");
  const page = await openWithToken(tenant, "#/cluster?range=all&tenant=globex&binding=tallykeep.system");
  await page.getByText("Showing 2 entries").waitFor();
  assert.match(await page.locator(".notice").textContent(), /only in the archive\. Ask your provider/);
  assert.equal(await page.locator("nav a, #search:visible, .notice button, .problem").count(), 0);
  await page.locator("tbody button").first().click();
  await click(page, "Verify");
  await page.getByRole("heading", { name: "Verified" }).waitFor();
  const receipt = await save(page, "Download receipt");
  assert.match(await cluster.run("verify", "--trust-policy", policy, receipt.path), /ann-2/);
  const link = await page.getByRole("link", { name: "ann-2" }).getAttribute("href");
  await click(page, "Close");
  await checkLayoutsAndClose(page, "audit-tenant");

  const auditor = await openWithToken(await cluster.createToken(["read"], "--binding=AUDIT_LOGGER"), link);
  await auditor.getByRole("dialog").getByText("ann-2").waitFor();
  await save(auditor, "Download receipt");
  assert.equal(await auditor.locator("nav a, .problem, button:text('Verify')").count(), 0);
  await auditor.context().close();

  // The polling of the previous token's views must not continue with the tenant's.
  const shared = await openWithToken(reader, "#/overview?range=all");
  await shared.locator(".chart canvas").first().waitFor();
  await click(shared, "Token");
  await shared.getByLabel("API token").fill(tenant);
  await shared.keyboard.press("Enter");
  await shared.getByText("Showing 2 entries").waitFor();
  await shared.context().close();

  // A guessed token is recorded. It must be the first refusal.
  assert.equal((await cluster.fetch("/ui/access", {}, { token: "guessed" })).status, 401);
  const refusals = await waitFor("the refusal is recorded", async () => {
    const { entries } = await post("/do/AUDIT_LOGGER/name/tallykeep.system/query", { action: "refused" });
    return entries.length > 0 && entries.map(({ details }) => [details.count, details.invalid]);
  });
  assert.deepEqual(refusals, [[1, 1]]);
});

test("the first entry is in the upper half of a laptop's screen, and dragging over the chart selects a time", async () => {
  const page = await openWithToken(reader, MONTH_VIEW);
  await page.locator(".shade", { hasText: "Archived" }).waitFor();
  const { y: top } = await page.locator("tbody tr").first().boundingBox();
  assert.ok(top < LAPTOP.height / 2, `the first entry is at ${top} px`);

  const { x, y, width } = await page.locator(".u-over").boundingBox();
  const moveTo = (ageDays) => page.mouse.move(x + (width * (29.5 - ageDays)) / 30, y + 10, { steps: 3 });
  await moveTo(22);
  await page.locator(".legend .figure", { hasText: "–" }).waitFor();
  await moveTo(7);
  await page.mouse.down();
  await moveTo(5);
  await page.mouse.up();
  await page.getByText("3 in total.").waitFor();
  assert.ok(decodeURIComponent(page.url()).endsWith(`from=${dayOf(7)}T00:00:00&to=${dayOf(5)}T23:59:59`), page.url());
  assert.equal(await page.locator(".notice").textContent(), "");
  assert.deepEqual(page.violations, []);
  await page.context().close();
});

test("the audit view and a customer's timeline report expired entries, and offer no export of them", async () => {
  const page = await openWithToken(reader, "");
  const json = { entries: [], expiredUntil: DAY_MS };
  await page.route(/\/query/, (route) => route.fulfill({ json }));
  await post("/check", { type: "api", identifier: "acme", config: { requests: 5, windowMs: DAY_MS } });
  for (const [view, query] of Object.entries({ audit: "range=all", customer: "identifier=acme" })) {
    await page.goto(`${cluster.endpoint(1)}/ui#/${view}?${query}`);
    const notice = await page.locator(`.view-${view} .health`, { hasText: "Incomplete" }).textContent();
    assert.equal(notice.trim(), "Incomplete. Entries up to 1970-01-02 00:00:00 UTC have expired.");
  }
  await page.context().close();
});

test("the page works behind a sign-on proxy that adds the token, and other sites cannot use its session", async () => {
  const token = await cluster.createToken(["read", "log"]);
  const ca = await readFile(cluster.ca);
  const writes = [];
  let signedOutStatus;
  const followed = [];
  const signOnPort = await listen(({ url }, outgoing) => {
    followed.push(url);
    outgoing.end();
  });
  const location = `http://127.0.0.1:${signOnPort}/`;
  const port = await listen((incoming, outgoing) => {
    const { method, url } = incoming;
    // Preflights have no cookie. They are forwarded, so that the node's response is tested.
    if (signedOutStatus || (incoming.headers.cookie !== "session=ann" && method !== "OPTIONS")) {
      return outgoing.writeHead(signedOutStatus ?? 401, { location }).end();
    }
    const headers = { ...incoming.headers, host: new URL(cluster.endpoint(1)).host, authorization: `Bearer ${token}` };
    const forwarded = request(cluster.endpoint(1) + url, { method, headers, ca }, (response) => {
      if (url === "/log" && method === "POST") writes.push(response.statusCode);
      response.pipe(outgoing.writeHead(response.statusCode, response.headers));
    });
    incoming.pipe(forwarded.on("error", () => outgoing.destroy()));
  });
  const proxy = `http://127.0.0.1:${port}`;
  const cookies = [{ name: "session", value: "ann", domain: "127.0.0.1", path: "/", httpOnly: true }];
  const page = await openPage(browser, proxy, MONTH_VIEW, { storageState: { cookies } });
  await page.getByText("Showing 6 entries").waitFor();

  // The browser sends the cookie for a page on another port, as it would for a sibling domain. This page has its own
  // context, because Playwright approves all preflights in one that intercepts requests.
  const other = await browser.newPage({ storageState: { cookies } });
  await other.goto(`http://127.0.0.1:${await listen((_, outgoing) => outgoing.end("Another site"))}`);
  const outcomes = await other.evaluate(async (proxy) => {
    const write = { credentials: "include", method: "POST", body: '{"type":"forged","action":"sent"}' };
    const results = await Promise.allSettled([
      fetch(`${proxy}/export`, { credentials: "include" }),
      fetch(`${proxy}/ui/access`, { credentials: "include" }),
      fetch(`${proxy}/log`, write),
      fetch(`${proxy}/log`, { ...write, headers: { "Content-Type": "application/json" } }),
    ]);
    return results.map(({ status }) => status);
  }, proxy);
  assert.deepEqual([outcomes, writes], [Array(4).fill("rejected"), [403]]);
  await other.close();

  for (const status of [302, 401]) {
    signedOutStatus = status;
    await page.locator("#trouble", { hasText: "Reload the page to sign in again." }).waitFor();
    assert.equal(await page.getByRole("dialog").count(), 0);
    signedOutStatus = undefined;
    await page.locator("#trouble .problem").waitFor({ state: "detached" });
  }
  // Chromium may report the target of a redirect that it does not follow, so the target itself records its requests.
  const violations = page.violations.filter((text) => text !== `request to another host: ${location}`);
  assert.deepEqual([violations, followed], [[], []]);
  await page.context().close();
});

test("the notice exports the archive with the view's filters, and a failed export names its day", async () => {
  const page = await openWithToken(reader, "#/audit?range=all&actionPrefix=role.&exclude.userId=robot");
  await page.getByText("2 still in the cluster.").waitFor();
  assert.ok(await page.getByLabel("Except user").isVisible());
  const listIds = ({ text }) => text.match(/(ann|bob|robot)-\d+/g);
  const live = await save(page, "Export CSV");
  assert.deepEqual([listIds(live), live.name.includes("incomplete")], [["ann-2", "ann-6"], true]);
  const whole = await save(page, "Export with the archive");
  assert.deepEqual([listIds(whole), whole.name.includes("incomplete")], [AGES_DAYS.map((age) => `ann-${age}`), false]);

  await page.getByLabel("Except user").fill("ann");
  const edited = await save(page, "Export with the archive");
  assert.deepEqual(
    listIds(edited),
    AGES_DAYS.map((age) => `robot-${age}`),
  );

  page.on("download", () => page.violations.push("a failed export saved a file"));
  const files = await readdir(archive, { recursive: true });
  // The node finds a corrupt file only after the response has begun.
  for (const [day, damage] of [
    [dayOf(20), async (path) => writeFile(path, (await readFile(path)).reverse())],
    [dayOf(22), rm],
  ]) {
    const ofDay = files.filter((name) => name.includes(day) && name.includes(".ndjson"));
    assert.notDeepEqual(ofDay, [], String(files));
    for (const name of ofDay) await damage(join(archive, name));
    await click(page, "Export with the archive");
    await page.locator(".problem", { hasText: day }).getByText("Nothing was saved.").waitFor();
  }
  await checkLayoutsAndClose(page, "audit-archive");
});
