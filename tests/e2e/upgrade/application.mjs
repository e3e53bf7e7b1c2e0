// Sells calls through the JavaScript client whose path is the argument. application.py documents the input and the output.

import { createInterface } from "node:readline";

const { Client } = await import(process.argv[2]);
const client = new Client();
const type = "models";

const functions = {
  async check(identifier, tokens) {
    const result = await client.check({ identifier, type, cost: { tokens } });
    return result.counted ? (result.reason ?? "allowed") : "fallback";
  },
  async reserve(identifier, tokens) {
    const result = await client.reserve({ identifier, type, cost: { tokens }, ttlMs: 3_600_000 });
    return result.counted ? (result.reason ?? result.reservation.id) : "fallback";
  },
  async commit(job, tokens) {
    await client.reservation(job).commit({ tokens });
    return null;
  },
  async inspect(identifier) {
    const terms = await client.getTerms({ identifier, type });
    const { grants } = await client.listGrants({ identifier, type });
    const { periods } = await client.queryUsage({ identifier, type });
    return { terms, grants, periods };
  },
};

for await (const line of createInterface({ input: process.stdin })) {
  const [name, ...parameters] = JSON.parse(line);
  console.log(JSON.stringify(await functions[name](...parameters)));
}
