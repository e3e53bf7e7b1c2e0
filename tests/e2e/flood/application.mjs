// Floods the JavaScript client with checks. application.py documents the input and the output.

import { once } from "node:events";
import { setTimeout as sleep } from "node:timers/promises";

import { Client } from "../../../clients/js/dist/index.js";

const config = JSON.parse(process.argv[2]);
const client = new Client({ endpoints: config.endpoints, token: config.token ?? undefined });
const limits = config.policy ? undefined : { requests: 100, windowMs: 3_600_000 };
const outcomes = { attacker: {}, user: {}, crowd: {} };
const memoryBytes = [];

async function check(role, suffix = "") {
  const outcome = await client.check({ identifier: `${config.name} ${role}${suffix}`, type: config.type, limits }).then(
    ({ allowed, counted }) => `${allowed ? "allowed" : "denied"} by the ${counted ? "cluster" : "process"}`,
    (error) => `${error.name} ${error.code ?? error.message}`,
  );
  outcomes[role][outcome] = (outcomes[role][outcome] ?? 0) + 1;
}

async function flood() {
  const calls = [check("attacker")];
  for (let tick = 0; tick < 100; tick++) {
    for (let call = 0; call < 50; call++) calls.push(check("attacker"));
    if (tick % 10 === 9) calls.push(check("user"));
    await sleep(100);
  }
  await Promise.all(calls);
}

async function crowd() {
  for (let thousand = 0; thousand < config.crowd / 1000; thousand++) {
    if (thousand === 0 || thousand === config.crowd / 2000) measureMemory();
    const calls = Array.from({ length: 1000 }, (_, number) => check("crowd", ` ${thousand} ${number}`));
    for (let call = 0; call < 5; call++) calls.push(check("attacker"));
    await Promise.all(calls);
    await sleep(0);
  }
  measureMemory();
}

function measureMemory() {
  globalThis.gc();
  const { heapUsed, external } = process.memoryUsage();
  memoryBytes.push(heapUsed + external);
}

const probe = { identifier: `${config.name} first`, type: config.type, limits };
while (!(await client.check(probe)).counted) await sleep(100);
console.log("ready");
await once(process.stdin, "data");
await (config.crowd ? crowd() : flood());
console.log(JSON.stringify({ ...outcomes, memory_bytes: memoryBytes }));
process.exit();
