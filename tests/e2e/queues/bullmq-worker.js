// A BullMQ worker that runs every attempt of a job in a scope from the reservation's id. celery_worker.py documents the jobs.

import { setTimeout as sleep } from "node:timers/promises";

import { Worker } from "bullmq";
import { Redis } from "ioredis";

import { Client, ReservationError } from "../../../clients/js/dist/index.js";

const valkey = new Redis(process.env.VALKEY_URL, { maxRetriesPerRequest: null });
const client = new Client({ timeoutMs: 30_000 });

async function runJob({ data: job, attemptsMade, opts }) {
  const id = job.reservation;
  const stored = await valkey.hget("results", id);
  if (stored !== null) {
    await client.reservation(id).commit({ tokens: Number(stored) });
    await report(id, "recovered");
    return;
  }
  try {
    await client.reservation(id).run((reservation) => work(job, reservation));
    await report(id, "succeeded");
  } catch (error) {
    const isRejected = error instanceof ReservationError;
    if (!isRejected && attemptsMade + 1 < opts.attempts) throw error;
    await client.reservation(id).release();
    await report(id, isRejected ? error.reason : "failed");
  }
}

async function work(job, reservation) {
  const id = job.reservation;
  const attempt = await valkey.hincrby("attempts", id, 1);
  const fault = job.faults[attempt - 1];
  // An attempt that is interrupted must not bill this partial cost.
  reservation.record({ tokens: 1 });
  await report(id, "working", fault);
  if (fault === "error") {
    await report(id, "error");
    throw new Error("the model is down");
  }
  reservation.record({ tokens: job.tokens });
  await valkey.hset("results", id, job.tokens);
  await report(id, "stored", fault);
}

async function report(id, event, fault) {
  await valkey.rpush(`events:${id}`, event);
  while (event === fault && !(await valkey.exists("resume"))) await sleep(50);
}

const worker = new Worker("jobs", runJob, {
  connection: valkey,
  concurrency: 2,
  lockDuration: 5000,
  stalledInterval: 1000,
});
worker.on("failed", (_, error) => console.error(error));

process.on("SIGTERM", async () => {
  await worker.close(true);
  await client.close();
  process.exit(0);
});
