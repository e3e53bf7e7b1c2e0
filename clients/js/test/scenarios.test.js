/** What all clients must do alike: tests/scenarios.json of the repository, on an installed cluster. */

import { readFile } from "node:fs/promises";
import test from "node:test";

import { Client } from "tallykeep-client";

import { installCluster } from "./support/installed.js";
import { runScenario } from "./support/scenarios.js";

const file = new URL("../../../tests/scenarios.json", import.meta.url);
const { setup, scenarios } = JSON.parse(await readFile(file, "utf8"));

const cluster = await installCluster(test, 3);
for (const command of setup) await cluster.run(...command);
const url = await cluster.createToken(["check", "log", "read", "billing"], "--connection-string");
const client = new Client({ url, timeoutMs: 60_000 });

for (const [name, steps] of Object.entries(scenarios)) {
  test(name, async () => {
    // The leader is looked up beforehand, so that it dies while calls are in flight.
    const leader = steps.some(({ call }) => call === "loseLeader") ? await cluster.leader() : undefined;
    await runScenario(client, steps, { killLeader: () => cluster.signal(leader, "SIGKILL") });
  });
}
