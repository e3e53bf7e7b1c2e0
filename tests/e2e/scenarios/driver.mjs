// Makes the calls of a scenario through the JavaScript client. drivers.py documents the input and the output.

import { createInterface } from "node:readline";

import { Client, ReservationError } from "../../../clients/js/dist/index.js";

// The client writes what it gives up to `console.log`.
console.log = console.error;

let client = new Client({ timeoutMs: 60_000 });
const reservations = new Map();
/** The open scopes, each as a function that ends it. */
const scopes = new Map();

async function perform({ call, args, on, as }) {
  if (on !== undefined) return useReservation(reservations.get(on), { call, args, on, as });
  if (call === "reopen") {
    await client.close();
    client = new Client(args);
    return;
  }
  if (call === "logInBackground") return void client.logInBackground(args);
  if (call === "log") {
    const { idempotencyKey, ...entry } = args;
    return client.log(entry, idempotencyKey && { idempotencyKey });
  }
  const result = await client[call](args);
  if (result.reservation) reservations.set(as, result.reservation);
  return result;
}

function useReservation(reservation, { call, args, on, as }) {
  if (call === "handOver") return void reservations.set(as, client.reservation(reservation.id));
  if (call === "enter") return enter(reservation, on);
  if (call === "leave") return scopes.get(on)(args.hasFailed);
  return call === "release" ? reservation.release() : reservation[call](args.cost);
}

async function enter(reservation, name) {
  const [entered, work] = [Promise.withResolvers(), Promise.withResolvers()];
  const run = reservation.run(() => {
    entered.resolve();
    return work.promise;
  });
  scopes.set(name, async (hasFailed) => {
    const failure = new Error("the work failed");
    if (hasFailed) work.reject(failure);
    else work.resolve();
    const thrown = await run.catch((error) => error);
    if (thrown !== (hasFailed ? failure : undefined)) throw new Error(`the scope ended with ${thrown}`);
  });
  try {
    await Promise.race([entered.promise, run]);
  } catch (error) {
    if (!(error instanceof ReservationError)) throw error;
    return { reason: error.reason, result: error.result };
  }
}

function describeError(error) {
  if (error instanceof TypeError) return "argument";
  return error.code ?? (error.retryable ? "outage" : String(error));
}

for await (const line of createInterface({ input: process.stdin })) {
  const request = JSON.parse(line);
  perform(request)
    .then(
      (result) => ({ result }),
      (error) => ({ error: describeError(error) }),
    )
    .then((reply) => process.stdout.write(`${JSON.stringify({ id: request.id, ...reply })}\n`));
}
