// Sells calls through the JavaScript client with default options. seller.py documents the input and the output.

import { createInterface } from "node:readline";

import { Client } from "../../../clients/js/dist/index.js";

const client = new Client();
// The client writes unbilled usage to `console.log`.
console.log = console.error;

async function sell([identifier, types, key]) {
  const checks = types.map((type) => ({ identifier, type, cost: { calls: 1 } }));
  const idempotencyKey = key ?? undefined;
  const { allowed, counted } = await (checks.length === 1
    ? client.check({ ...checks[0], idempotencyKey })
    : client.checkAll({ checks, idempotencyKey }));
  return [allowed, counted];
}

for await (const line of createInterface({ input: process.stdin })) {
  process.stdout.write(`${JSON.stringify(await Promise.all(JSON.parse(line).map(sell)))}\n`);
}
await client.close();
