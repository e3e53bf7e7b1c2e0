// Serves visitors and a paying customer during a flood of logins. shop.py documents the input and the output.

import { setTimeout as sleep } from "node:timers/promises";

import { Client } from "../../../clients/js/dist/index.js";

const name = process.argv[2];
const client = new Client();
const customer = { identifier: name, type: "api" };
const logIn = (who) => client.checkAll({ checks: [{ identifier: `${name} ${who}`, type: "login" }] });

async function serve(round) {
  const visit = await logIn(`visitor ${round}`);
  await client.grant({ ...customer, limit: "calls", id: `${round}`, amount: 10 });
  const paid = await client.check(customer);
  const reserved = await client.reserve({ ...customer, cost: 5 });
  await reserved.reservation.commit(3);
  return [visit, paid, reserved].every(({ allowed, counted }) => allowed && counted);
}

// The shop has found the leader before the attack begins.
for (let node = 0; node < 3; node++) await logIn("early visitor");
const attacks = [];
const rounds = [];
for (let round = 0; round < 60; round++) {
  for (let call = 0; call < 150; call++) attacks.push(logIn("attacker"));
  rounds.push(serve(round));
  await sleep(100);
}
const decisions = await Promise.all(attacks);
const report = {
  passed: decisions.filter(({ allowed }) => allowed).length,
  served: (await Promise.all(rounds)).filter(Boolean).length,
};
await client.close();
console.log(JSON.stringify(report));
