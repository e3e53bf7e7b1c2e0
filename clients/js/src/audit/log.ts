/** Logs entries in the background. Callers need not wait for entries, and no entry is lost silently. */

import { serializeEntry } from "./entry.js";
import { BindingRoute } from "../transport/cluster.js";
import { type FetchNamespace, postToObject, type WaitUntil } from "../env.js";
import { batchItem, hasCode, replyError, type Reply, parseReply, TallykeepError } from "../error.js";
import { FailureLog } from "../util/failure-log.js";
import { DEFAULT_TIMEOUT_MS } from "../options.js";
import { PendingLog } from "../util/pending-log.js";
import { IS_WORKERS } from "../util/platform.js";
import { Outbox, RESEND_MS } from "../transport/outbox.js";
import { BATCHES, Queue, tooManyCalls } from "../transport/queue.js";
import type { Id } from "../util/values.js";

/**
 * An audit entry, as in the Durable Objects guide. The log also stores and returns additional fields. Any field may
 * contain untrusted text: values that the log cannot store are escaped or truncated, and listed in `altered`.
 */
export interface AuditEntry {
  /** The category of the event. Must not be empty. */
  type: string;
  /** What was done. Must not be empty. */
  action: string;
  userId?: Id | null | undefined;
  ip?: Id | null | undefined;
  /** The customer that the entry belongs to: 1 to 512 bytes without control characters. */
  tenant?: Id | null | undefined;
  details?: object | undefined;
  [field: string]: unknown;
}

/**
 * The result of logging in the background. If `success` is false, the entry was written to the console, unless it is
 * `pending`: then the client is still resending it, and you must not log it again.
 */
export type AuditResult = { success: true; id: string } | { success: false; pending?: true };

/** Maximum memory of the entries that this process keeps for resending. */
const BACKLOG_BYTES_MAX = 32 * 1024 * 1024;
/** The approximate memory of a kept entry and its request, besides their text. */
const ENTRY_OVERHEAD_BYTES = 1_024;

/** @throws {TypeError} if the entry lacks `type` or `action`. */
export function validateEntry(entry: AuditEntry): void {
  for (const name of ["type", "action"]) {
    const value: unknown = entry?.[name];
    if (typeof value === "string" && value !== "") continue;
    throw new TypeError(`an audit entry needs ${name}: a non-empty string`);
  }
}

/** An entry that is waiting for the cluster's response. */
interface PendingEntry {
  readonly json: string;
  readonly resolve: (result: AuditResult) => void;
  /** When resending ends, on the `performance.now()` clock. It is 0 in a Worker without `ctx`, which cannot resend. */
  readonly endMs: number;
  /** The entry's share of `backlogBytes`, which is 0 unless it is being resent. */
  keptBytes: number;
}

const logs = new WeakMap<object, AuditLog>();
const pendingEntries = new PendingLog("entry", "entries");
let backlogBytes = 0;

/** Returns the log of a binding, or of a namespace that this package did not create, and creates it on first use. */
export function getLog(target: BindingRoute | FetchNamespace): AuditLog {
  if (!logs.has(target)) logs.set(target, new AuditLog(target));
  return logs.get(target)!;
}

/** Sends audit entries to one binding. */
export class AuditLog {
  readonly outbox: Outbox<PendingEntry>;
  /** Undefined for a namespace that this package did not create, to which entries are sent individually. */
  readonly #queue: Queue<PendingEntry> | undefined;
  readonly #failures = new FailureLog("an entry was not logged", "entries were not logged");
  readonly #delays = new FailureLog("a batch of entries must be resent", "batches of entries had to be resent");
  /** Whether a whole call has failed since the cluster last responded. Every entry is then marked as pending. */
  #isInOutage = false;

  constructor(private readonly target: BindingRoute | FetchNamespace) {
    const route = target instanceof BindingRoute ? target : undefined;
    const timeoutMs = route?.cluster.settings.timeoutMs ?? DEFAULT_TIMEOUT_MS;
    this.#queue = route && new Queue(BATCHES, timeoutMs, (...batch) => this.#sendBatch(route, ...batch));
    const abandon = (pending: PendingEntry, error: unknown) => {
      this.#failures.recordFailure(error);
      // `POST /log` accepts this line (guide, "Graceful Degradation").
      console.log(pending.json);
      backlogBytes -= pending.keptBytes;
      pending.resolve({ success: false });
    };
    this.outbox = new Outbox(timeoutMs, abandon, pendingEntries);
  }

  /** @throws {TypeError} synchronously, if the entry is invalid. The promise is never rejected. */
  add(entry: AuditEntry, ctx?: WaitUntil): Promise<AuditResult> {
    validateEntry(entry);
    let json: string;
    try {
      json = serializeEntry(entry);
    } catch (error) {
      // The JSON exceeds the maximum string length of about 512 MiB.
      this.#failures.recordFailure(error);
      return Promise.resolve({ success: false });
    }
    const endMs = IS_WORKERS && ctx === undefined ? 0 : performance.now() + RESEND_MS;
    return new Promise((resolve) => {
      const pending = { json, resolve, endMs, keptBytes: 0 };
      this.outbox.add(pending, ctx);
      if (this.#queue === undefined) this.#sendUnbatched(pending);
      else if (!this.#queue.add(pending, json.length)) this.outbox.abandon(pending, tooManyCalls());
      if (this.#isInOutage) this.outbox.markPending(pending, json);
    });
  }

  async #sendBatch(route: BindingRoute, batch: PendingEntry[], firstDeadlineMs: number): Promise<void> {
    const { outbox } = this;
    const entries = batch.map(({ json }) => json).join(",");
    const request = route.buildBatch("entries", entries, { retryMs: Math.max(RESEND_MS, outbox.timeoutMs) });
    const endMs = batch.find((pending) => pending.endMs > 0)?.endMs ?? 0;
    let failure: unknown;
    /** Returns false if the batch should be sent again. */
    const trySend = async (deadlineMs = Math.min(performance.now() + outbox.timeoutMs, endMs)) => {
      if (!batch.some((pending) => outbox.has(pending))) return true;
      try {
        const reply = parseReply(await route.cluster.sendNow(request, deadlineMs));
        this.#isInOutage = false;
        batch.forEach((pending, index) => this.#settle(pending, batchItem(reply, index)));
      } catch (error) {
        failure = error;
        const isRetryable = error instanceof TallykeepError && error.retryable;
        const isResent = isRetryable && performance.now() < endMs;
        if (!isResent) for (const pending of batch) outbox.abandon(pending, error);
        // A batch that has waited too long in this process says nothing about the cluster.
        if (isRetryable && !hasCode(error, "too_many_calls")) this.#beginOutage();
        return !isResent;
      }
      return true;
    };
    if (await trySend(firstDeadlineMs)) return;
    if (backlogBytes >= BACKLOG_BYTES_MAX) return batch.forEach((pending) => outbox.abandon(pending, failure));
    this.#delays.recordFailure(failure);
    for (const pending of batch.filter((one) => outbox.has(one))) {
      // The request contains a second copy of the text, and a character takes up to two bytes.
      pending.keptBytes = 4 * pending.json.length + ENTRY_OVERHEAD_BYTES;
      backlogBytes += pending.keptBytes;
      outbox.markPending(pending, pending.json);
      pending.resolve({ success: false, pending: true });
    }
    outbox.resend(batch, trySend);
  }

  #beginOutage(): void {
    if (this.#isInOutage) return;
    this.#isInOutage = true;
    for (const pending of this.outbox.list()) this.outbox.markPending(pending, pending.json);
  }

  #sendUnbatched(pending: PendingEntry): void {
    // Guide, "Naming Strategies": one object per day.
    const day = new Date().toISOString().slice(0, 10);
    postToObject(this.target as FetchNamespace, day, "https://audit-logger/log", pending.json).then(
      (reply) => this.#settle(pending, reply),
      (error) => this.outbox.abandon(pending, error),
    );
  }

  #settle(pending: PendingEntry, reply: Reply): void {
    const { id } = Object(reply.body) as { id?: unknown };
    if (reply.status !== 200 || typeof id !== "string") return this.outbox.abandon(pending, replyError("entry", reply));
    this.#failures.recordSuccess();
    this.outbox.acknowledgedMs = performance.now();
    if (this.outbox.delete(pending)) backlogBytes -= pending.keptBytes;
    pending.resolve({ success: true, id });
  }
}
