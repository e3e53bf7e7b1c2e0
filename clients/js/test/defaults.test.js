/**
 * Sells with the patterns of docs/guide/{credits,subscriptions,overage,jobs}.md and default client options, while a real
 * cluster loses its leader and then all of its nodes.
 */

import assert from "node:assert/strict";
import test from "node:test";

import { Client, ReservationError } from "tallykeep-client";

import { captureErrors } from "./support/console.js";
import { installCluster } from "./support/installed.js";
import { waitFor } from "./support/wait.js";

const NODES = [1, 2, 3];
const COST = { credits: 10 };
const PREPAID = { identifier: "acme", type: "images" };
const SUBSCRIBER = { identifier: "acme", type: "studio" };
/** Has a cap under a policy without one. The application does not check this customer before the outage. */
const UNSEEN = { identifier: "globex", type: "renders" };
const QUEUED = { identifier: "acme", type: "transcripts" };
const UNCAPPED = { identifier: "acme", type: "storage" };
/** The most that each customer may spend: the allowance, the credits and the cap. */
const BUDGETS = new Map([
  [PREPAID, 300],
  [SUBSCRIBER, 100 + 200],
  [UNSEEN, 50],
  [QUEUED, 300],
]);

test("with default options, no outage exceeds a limit or a cap, and what is served is billed", async (t) => {
  captureErrors(t);
  const cluster = await installCluster(t, NODES.length);
  for (const command of [
    "policy put images credits=0/year,metered",
    "policy put studio minute=6000/1m credits=0/year,metered",
    "plans put studio pro credits=100,soft,overage=200",
    "policy put renders credits=0/year,metered,soft",
    "policy put transcripts credits=0/year,metered",
    "policy put storage credits=0/year,metered,soft",
    "policy put search minute=6000/1m",
  ]) {
    await cluster.run(...command.split(" "));
  }
  const billing = new Client({ url: await cluster.createToken(["billing"], "--connection-string"), timeoutMs: 60_000 });
  for (const customer of [PREPAID, QUEUED]) {
    await billing.grant({ ...customer, limit: "credits", id: "payment", amount: BUDGETS.get(customer) });
  }
  await billing.changeTerms({ ...SUBSCRIBER, plan: "pro", billingPeriod: { anchorTime: new Date() } });
  await billing.changeTerms({ ...UNSEEN, overrides: { credits: { overage: 50 } } });

  const client = new Client({ url: cluster.url });
  const served = new Map([...BUDGETS.keys(), UNCAPPED].map((customer) => [customer, 0]));
  const serve = (customer) => served.set(customer, served.get(customer) + COST.credits);
  const spend = async (customer) => {
    const result = await client.check({ ...customer, cost: COST });
    if (result.allowed) serve(customer);
    return result;
  };
  const queue = [];
  const createJob = async () => {
    const result = await client.reserve({ ...QUEUED, cost: COST, ttlMs: 3_600_000 });
    if (result.allowed) queue.push(result.reservation.id);
    return result;
  };
  const runJob = async (work) => {
    await client.reservation(queue[0]).run(async (reservation) => {
      await work?.();
      serve(QUEUED);
      reservation.record(COST);
    });
    queue.shift();
  };
  const search = () => client.check({ identifier: "acme", type: "search" });
  const sell = () => Promise.all([spend(PREPAID), spend(SUBSCRIBER), createJob(), spend(UNCAPPED), search()]);
  const sellInCluster = async () => {
    for (const { allowed, counted } of await sell()) assert.deepEqual([allowed, counted], [true, true]);
  };

  await client.check({ ...UNSEEN, identifier: "other", cost: 0 });
  await sellInCluster();
  const leader = await cluster.leader();
  await Promise.all([cluster.signal(leader, "SIGKILL"), sellInCluster()]);
  for (const _ of [1, 2, 3]) await sellInCluster();
  await runJob();

  // The remaining nodes die during a job, whose commit must arrive after the restart.
  await runJob(() => Promise.all(NODES.filter((id) => id !== leader).map((id) => cluster.signal(id, "SIGKILL"))));
  for (let round = 0; round < 40; round++) {
    const results = [await spend(UNSEEN), ...(await sell())];
    assert.deepEqual(
      results.map(({ reason = "served" }) => reason),
      ["outage", "outage", "outage", "outage", "served", "served"],
    );
  }
  await assert.rejects(runJob(), (error) => error instanceof ReservationError && error.result.reason === "outage");

  await cluster.start(...NODES);
  await waitFor("the cluster decides again", async () => (await search()).counted);
  for (const buy of [() => spend(PREPAID), () => spend(SUBSCRIBER), () => spend(UNSEEN), createJob]) {
    await waitFor("the budget is spent", async () => !(await buy()).allowed);
  }
  while (queue.length > 0) await runJob();
  await client.close();

  for (const [customer, credits] of served) {
    const { periods } = await billing.queryUsage(customer);
    const billed = periods.reduce((sum, { total }) => sum + total, 0);
    assert.deepEqual([credits, billed], Array(2).fill(BUDGETS.get(customer) ?? 450), customer.type);
  }
});
