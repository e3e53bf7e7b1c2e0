/** Tests the cluster view while nodes are killed and restarted. */

import assert from "node:assert/strict";
import { before, test } from "node:test";

import { startCluster } from "../../../clients/js/test/support/cluster.js";
import { waitFor } from "../../../clients/js/test/support/wait.js";
import { openPage, press, saveScreenshot, startBrowser } from "./support/browser.js";
import { startClusterWithData, createFileContext, send } from "./support/nodes.js";

const context = createFileContext();
let cluster;
let browser;

before(async () => {
  cluster = await startClusterWithData(context);
  browser = await startBrowser(context);
});

test("the cluster view shows the leader, the Raft term and the health of the nodes", async () => {
  const page = await openPage(browser, cluster.endpoint(2), "#/cluster", { allowedOrigins: [cluster.endpoint(3)] });
  await page.locator(".health[data-state=ok]", { hasText: "Node 2 reports no problems" }).waitFor();
  assert.equal(await page.title(), "Cluster · tallykeep");
  const leader = await cluster.leader();
  const report = await (await fetch(`${cluster.endpoint(2)}/admin/cluster`)).json();
  const leaderCard = page.locator(`.node[data-node="${leader}"]`);
  await page.locator(".tile", { hasText: `LeaderNode ${leader}` }).waitFor();
  assert.equal(await page.locator(".node[data-role=leader]").count(), 1);
  assert.match(await leaderCard.textContent(), /leader.*ready.*Lagnone.*(enough space|filling up)/s);
  assert.match(await page.locator(".tiles").textContent(), new RegExp(`Term ${report.term}`));
  assert.match(await page.locator('.node[data-node="2"]').textContent(), /serves this page/);
  await page.getByText("does not use TLS").waitFor();
  await page.locator(".tile", { hasText: /Free disk space.*iB/ }).waitFor();
  await page.locator(".tile", { hasText: /Alarm executions\d/ }).waitFor();
  assert.equal(await page.locator("tr:has-text('RATE_LIMITER') [data-title=Objects]").textContent(), "13");
  await saveScreenshot(page, "cluster");
  await press(page.locator('.node[data-node="3"]'), new URL(cluster.endpoint(3)).host);
  await page.waitForURL(`${cluster.endpoint(3)}/ui#/cluster`);
  assert.deepEqual(page.violations, []);
  await page.context().close();
});

test("the cluster view shows the new leader after a failover, and the old leader's return", async () => {
  const killed = await cluster.leader();
  const observer = killed === 1 ? 2 : 1;
  const page = await openPage(browser, cluster.endpoint(observer), "#/cluster");
  await page.locator(`.node[data-node="${killed}"][data-role=leader]`).waitFor();
  await page.locator(".health[data-state=ok]").waitFor();

  await cluster.signal(killed, "SIGKILL");
  await page.locator(`.node[data-node="${killed}"][data-role=unreachable]`).waitFor();
  await page.locator(`.node[data-role=leader]:not([data-node="${killed}"])`).waitFor();
  await page.locator("tbody", { hasText: new RegExp(`Node ${killed} is unreachable`) }).waitFor();
  const electionEvent = page.locator("td", { hasText: /became the leader in term \d+/ });
  await electionEvent.waitFor();
  const leader = await cluster.leader();
  assert.match(await electionEvent.first().textContent(), new RegExp(`Node ${leader} became the leader`));
  await page.locator(".health[data-state=bad]", { hasText: `cannot reach node ${killed}` }).waitFor();
  await waitFor("the others are ready", async () => (await page.locator(".node[data-state=ok]").count()) === 2);
  await saveScreenshot(page, "cluster-leader-killed");

  cluster.start(killed);
  await cluster.waitReady(killed);
  await page.locator(".health[data-state=ok]").waitFor();
  await page.locator("tbody", { hasText: `Node ${killed} is reachable again` }).waitFor();
  assert.deepEqual(page.violations, []);
  await page.context().close();
});

test("changes in node status are announced to screen readers", async () => {
  const page = await openPage(browser, cluster.endpoint(1));
  await page.locator(".health[data-state=ok]").waitFor();
  const other = (await cluster.leader()) === 3 ? 2 : 3;
  await cluster.signal(other, "SIGKILL");
  await waitFor("the failure is announced", async () =>
    (await page.locator("#live").textContent()).includes(`Node ${other} is unreachable`),
  );
  cluster.start(other);
  await cluster.waitReady(other);
  await waitFor("the announcement names the restarted node", async () =>
    (await page.locator("#live").textContent()).includes(`Node ${other}`),
  );
  await page.context().close();
});

test("the overview reports a missing leader while the quorum is lost", async () => {
  const page = await openPage(browser, cluster.endpoint(1));
  await page.locator(".health[data-state=ok]").waitFor();
  await cluster.signal(2, "SIGKILL");
  await cluster.signal(3, "SIGKILL");
  await page.locator(".health[data-state=bad]", { hasText: "reaches no leader" }).waitFor();
  await saveScreenshot(page, "cluster-no-quorum");
  cluster.start(2);
  cluster.start(3);
  await cluster.waitReady(2);
  await cluster.waitReady(3);
  await page.locator(".health[data-state=ok]").waitFor();
  assert.deepEqual(page.violations, []);
  await page.context().close();
});

test("the cluster view names no dead leader, and its error clears when the outage ends", async () => {
  const stopped = await cluster.leader();
  await cluster.signal(stopped, "SIGTERM");
  const killed = await waitFor("another node leads", async () => {
    const leader = await cluster.leader();
    return leader !== stopped && leader;
  });
  await cluster.signal(killed, "SIGKILL");
  const page = await openPage(browser, cluster.endpoint(6 - stopped - killed), "#/cluster");
  await page.locator(".tile", { hasText: "LeaderNone" }).waitFor();
  await page.locator(".view .problem").waitFor();
  for (const id of [stopped, killed]) cluster.start(id);
  await page.getByRole("table", { name: "Storage by binding" }).waitFor();
  await page.locator(".health[data-state=ok]").waitFor();
  for (const id of [stopped, killed]) await cluster.waitReady(id);
  assert.deepEqual(page.violations, []);
  await page.context().close();
});

test("a leader that has lost its majority loses its badge", async () => {
  const leader = await cluster.leader();
  const page = await openPage(browser, cluster.endpoint(leader), "#/cluster");
  await page.locator(`.node[data-node="${leader}"][data-role=leader]`).waitFor();
  const others = [1, 2, 3].filter((id) => id !== leader);
  for (const id of others) await cluster.signal(id, "SIGKILL");
  await page.locator(".tile", { hasText: "LeaderNone" }).waitFor();
  const badges = await page.locator(".pill[data-role=leader]").count();
  for (const id of others) cluster.start(id);
  for (const id of [1, 2, 3]) await cluster.waitReady(id);
  assert.equal(badges, 0);
  assert.deepEqual(page.violations, []);
  await page.context().close();
});

test("the cluster view claims no role or health, but offers the other nodes, if the node that serves the page fails", async () => {
  const page = await openPage(browser, cluster.endpoint(3), "#/cluster");
  await page.locator(".health[data-state=ok]").waitFor();
  await cluster.signal(3, "SIGKILL");
  await page.locator("#trouble", { hasText: "could not be reached" }).waitFor();
  assert.doesNotMatch(await page.locator(".tiles").textContent(), /3 of 3/);
  assert.equal(await page.locator(".node[data-role=unknown]:not([data-state])").count(), 3);
  await page.locator("#trouble").getByRole("button", { name: "node 1" }).waitFor();
  await saveScreenshot(page, "cluster-own-node-dead");
  cluster.start(3);
  await cluster.waitReady(3);
  await page.locator(".health[data-state=ok]").waitFor();
  assert.equal(await page.locator("#trouble").textContent(), "");
  assert.deepEqual(page.violations, []);
  await page.context().close();
});

test("the cluster view shows a standby's lag, and only warns while the standby is absent", async (t) => {
  const own = await startCluster(t, 3);
  const standby = await own.addStandby();
  const page = await openPage(browser, own.endpoint(1), "#/cluster");
  const card = page.locator(`.node[data-node="${standby}"]`);
  await card.filter({ hasText: /standby.*Healthready.*Lagnone.*never \(standby\)/s }).waitFor();

  await own.signal(standby, "SIGTERM");
  assert.equal((await send(own.endpoint(1), "/log", { type: "payment", action: "captured" })).status, 200);
  await card.filter({ hasText: /unreachable.*Lag\d+\.\d s/s }).waitFor();
  await page.locator(".health[data-state=warn]", { hasText: `standby, node ${standby}, does not respond` }).waitFor();
  await page.locator(".tile", { hasText: "Reachable nodes3 of 3Standbys: 0 of 1" }).waitFor();
  await page.locator(".state[data-state=warn]", { hasText: `Node ${standby} is unreachable` }).waitFor();
  // Ignore the list of past changes, which may contain an election on a busy machine.
  await page.locator(":is(.health, .tile, .node)[data-state=bad]").first().waitFor({ state: "detached" });
  await saveScreenshot(page, "cluster-standby-stopped");
  assert.deepEqual(page.violations, []);
  await page.context().close();
});
