/** The cluster view, while nodes die and come back. */

import assert from "node:assert/strict";
import { before, test } from "node:test";

import { waitFor } from "../../clients/js/test/support/wait.js";
import { openPage, picture, startBrowser } from "./support/browser.js";
import { clusterWithData, ending } from "./support/nodes.js";

const context = ending();
let cluster;
let browser;

before(async () => {
  cluster = await clusterWithData(context);
  browser = await startBrowser(context);
});

test("the page shows what the node tells of its cluster", async () => {
  const page = await openPage(browser, cluster.endpoint(2), "#/cluster");
  await page.locator(".health[data-state=ok]", { hasText: "Node 2 reports no problems" }).waitFor();
  assert.equal(await page.title(), "Cluster · tallykeep");
  const leader = await cluster.leader();
  const report = await (await fetch(`${cluster.endpoint(2)}/admin/cluster`)).json();
  const shown = page.locator(`.node[data-node="${leader}"]`);
  await page.locator(".tile", { hasText: `LeaderNode ${leader}` }).waitFor();
  assert.equal(await page.locator(".node[data-role=leader]").count(), 1);
  assert.match(await shown.textContent(), /leader.*ready.*Lagnone.*(enough space|filling up)/s);
  assert.match(await page.locator(".tiles").textContent(), new RegExp(`Term ${report.term}`));
  assert.match(await page.locator('.node[data-node="2"]').textContent(), /serves this page/);
  await page.getByText("does not use TLS").waitFor();
  await page.locator(".tile", { hasText: /Free disk space.*iB/ }).waitFor();
  await page.locator(".tile", { hasText: /Alarm executions\d/ }).waitFor();
  assert.equal(await page.locator("tr:has-text('RATE_LIMITER') [data-title=Objects]").textContent(), "13");
  // The other nodes' pages are links away, and keep the view.
  const link = page.locator('.node[data-node="3"] a');
  assert.equal(await link.getAttribute("href"), `${cluster.endpoint(3)}/ui#/cluster`);
  await picture(page, "cluster");
  assert.deepEqual(page.faults, []);
  await page.context().close();
});

test("a leader is killed, and the page tells who leads now, and when it is back", async () => {
  const killed = await cluster.leader();
  const seenFrom = killed === 1 ? 2 : 1;
  const page = await openPage(browser, cluster.endpoint(seenFrom), "#/cluster");
  await page.locator(`.node[data-node="${killed}"][data-role=leader]`).waitFor();
  await page.locator(".health[data-state=ok]").waitFor();

  await cluster.signal(killed, "SIGKILL");
  await page.locator(`.node[data-node="${killed}"][data-role=unreachable]`).waitFor();
  await page.locator(`.node[data-role=leader]:not([data-node="${killed}"])`).waitFor();
  await page.locator("tbody", { hasText: new RegExp(`Node ${killed} is unreachable`) }).waitFor();
  const told = page.locator("td", { hasText: /became the leader in term \d+/ });
  await told.waitFor();
  const leader = await cluster.leader();
  assert.match(await told.first().textContent(), new RegExp(`Node ${leader} became the leader`));
  await page.locator(".health[data-state=bad]", { hasText: `cannot reach node ${killed}` }).waitFor();
  await waitFor("the others are ready", async () => (await page.locator(".node[data-state=ok]").count()) === 2);
  await picture(page, "cluster-leader-killed");

  cluster.start(killed);
  await cluster.waitReady(killed);
  await page.locator(".health[data-state=ok]").waitFor();
  await page.locator("tbody", { hasText: `Node ${killed} is reachable again` }).waitFor();
  assert.deepEqual(page.faults, []);
  await page.context().close();
});

test("changes are said to those who do not see the page", async () => {
  const page = await openPage(browser, cluster.endpoint(1));
  await page.locator(".health[data-state=ok]").waitFor();
  const other = (await cluster.leader()) === 3 ? 2 : 3;
  await cluster.signal(other, "SIGKILL");
  await waitFor("it is said", async () =>
    (await page.locator("#live").textContent()).includes(`Node ${other} is unreachable`),
  );
  cluster.start(other);
  await cluster.waitReady(other);
  await waitFor("that too", async () => (await page.locator("#live").textContent()).includes(`Node ${other}`));
  await page.context().close();
});

test("a majority is gone: the overview says that requests fail", async () => {
  const page = await openPage(browser, cluster.endpoint(1));
  await page.locator(".health[data-state=ok]").waitFor();
  await cluster.signal(2, "SIGKILL");
  await cluster.signal(3, "SIGKILL");
  await page.locator(".health[data-state=bad]", { hasText: "reaches no leader" }).waitFor();
  await picture(page, "cluster-no-quorum");
  cluster.start(2);
  cluster.start(3);
  await cluster.waitReady(2);
  await cluster.waitReady(3);
  await page.locator(".health[data-state=ok]").waitFor();
  assert.deepEqual(page.faults, []);
  await page.context().close();
});

test("the node that serves the page dies: what was known stays, and the way to the others is shown", async () => {
  const page = await openPage(browser, cluster.endpoint(3), "#/cluster");
  await page.locator(".health[data-state=ok]").waitFor();
  await cluster.signal(3, "SIGKILL");
  await page.locator("#trouble", { hasText: "could not be reached" }).waitFor();
  assert.equal(await page.locator("#trouble a").first().getAttribute("href"), `${cluster.endpoint(1)}/ui#/cluster`);
  assert.equal(await page.locator(".node").count(), 3);
  await picture(page, "cluster-own-node-dead");
  cluster.start(3);
  await cluster.waitReady(3);
  await page.locator(".health[data-state=ok]").waitFor();
  assert.equal(await page.locator("#trouble").textContent(), "");
  assert.deepEqual(page.faults, []);
  await page.context().close();
});
