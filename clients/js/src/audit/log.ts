/** Logs entries in the background. Callers need not wait for entries, and no entry is lost silently. */

import { serializeEntry } from "./entry.js";
import { BindingRoute } from "../transport/cluster.js";
import { type FetchNamespace, postToObject, type WaitUntil } from "../env.js";
import { batchItem, replyError, type Reply, parseReply, TallykeepError, timeoutError } from "../error.js";
import { FailureLog } from "../util/failure-log.js";
import { DEFAULT_TIMEOUT_MS } from "../options.js";
import { IS_WORKERS, runAtExit, sleep } from "../util/platform.js";
import { Backlog, RESEND_MS, RESEND_PAUSE_MS } from "../transport/backlog.js";
import { BATCHES, Queue, tooManyCalls } from "../transport/queue.js";

/**
 * An audit entry, as in the Durable Objects guide. The log also stores and returns additional fields. Any field may
 * contain untrusted text: values that the log cannot store are escaped or truncated, and listed in `altered`.
 */
export interface AuditEntry {
  /** The category of the event. Must not be empty. */
  type: string;
  /** What was done. Must not be empty. */
  action: string;
  userId?: string | undefined;
  ip?: string | undefined;
  /** The customer that the entry belongs to: 1 to 512 bytes without control characters. */
  tenant?: string | undefined;
  details?: object | undefined;
  [field: string]: unknown;
}

/**
 * The result of logging in the background. If `success` is false, the entry was written to the console, unless it is
 * `pending`: then the client is still resending it, and you must not log it again.
 */
export type AuditResult = { success: true; id: string } | { success: false; pending?: true };

/** Interval at which a flush polls for pending entries. */
const FLUSH_POLL_MS = 5;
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
  readonly log: AuditLog;
  readonly json: string;
  readonly resolve: (result: AuditResult) => void;
  /** Ends the `waitUntil` of the entry's request. Undefined if the caller passed no `ctx`. */
  release?: () => void;
  /** The time of the call, on the `performance.now()` clock. */
  readonly addedAtMs: number;
  /** The entry's share of `backlogBytes`, which is 0 unless it is being resent. */
  keptBytes: number;
}

/** The pending entries of all logs, oldest first. */
const inFlight = new Set<PendingEntry>();
const logs = new WeakMap<BindingRoute, AuditLog>();
let backlogBytes = 0;

/** Returns the log of a binding, and creates it on first use. */
export function getRouteLog(route: BindingRoute): AuditLog {
  if (!logs.has(route)) logs.set(route, new AuditLog(route));
  return logs.get(route)!;
}

/** Sends audit entries to one binding. */
export class AuditLog {
  readonly timeoutMs: number;
  /** When the cluster last acknowledged an entry, on the `performance.now()` clock. */
  #acknowledgedAtMs = 0;
  /** Undefined for a namespace that this package did not create, to which entries are sent individually. */
  readonly #queue: Queue<PendingEntry> | undefined;
  readonly #failures = new FailureLog("an entry was not logged", "entries were not logged");
  readonly #delays = new FailureLog("a batch of entries must be resent", "batches of entries had to be resent");
  readonly #backlog = new Backlog();

  constructor(private readonly target: BindingRoute | FetchNamespace) {
    const route = target instanceof BindingRoute ? target : undefined;
    this.timeoutMs = route?.cluster.settings.timeoutMs ?? DEFAULT_TIMEOUT_MS;
    this.#queue = route && new Queue(BATCHES, this.timeoutMs, (...batch) => this.#sendBatch(route, ...batch));
    runAtExit(abandonAtExit);
  }

  /** @throws {TypeError} synchronously, if the entry is invalid. The promise is never rejected. */
  add(entry: AuditEntry, ctx?: WaitUntil): Promise<AuditResult> {
    validateEntry(entry);
    return new Promise((resolve) => this.#enqueue(entry, resolve, ctx));
  }

  /** Waits for the entries so far, or abandons them once the cluster has acknowledged nothing for a timeout. */
  async flush(): Promise<void> {
    let progressAtMs = performance.now();
    // Poll, because a Worker must not await the promises of other requests.
    for (const pending of [...inFlight].filter(({ log }) => log === this)) {
      progressAtMs = Math.max(progressAtMs, this.#acknowledgedAtMs);
      while (inFlight.has(pending) && performance.now() < progressAtMs + RESEND_PAUSE_MS + this.timeoutMs) {
        await sleep(FLUSH_POLL_MS);
      }
      this.abandon(pending, timeoutError());
    }
  }

  #enqueue(entry: AuditEntry, resolve: PendingEntry["resolve"], ctx?: WaitUntil): void {
    let json: string;
    try {
      json = serializeEntry(entry);
    } catch (error) {
      // The JSON exceeds the maximum string length of about 512 MiB.
      this.#failures.recordFailure(error);
      return resolve({ success: false });
    }
    abandonLost();
    const pending: PendingEntry = { log: this, json, resolve, addedAtMs: performance.now(), keptBytes: 0 };
    ctx?.waitUntil(new Promise<void>((release) => Object.assign(pending, { release })));
    inFlight.add(pending);
    if (this.#queue === undefined) this.#sendUnbatched(pending);
    else if (!this.#queue.add(pending, json.length)) this.abandon(pending, tooManyCalls());
  }

  /**
   * Gives up on an entry, and writes it to the console as a line that `POST /log` accepts (guide, "Graceful
   * Degradation").
   */
  abandon(pending: PendingEntry, error: unknown): void {
    if (!inFlight.has(pending)) return;
    this.#failures.recordFailure(error);
    console.log(pending.json);
    finish(pending, { success: false });
  }

  async #sendBatch(route: BindingRoute, batch: PendingEntry[], firstDeadlineMs: number): Promise<void> {
    const entries = batch.map(({ json }) => json).join(",");
    const canResend = !IS_WORKERS || batch.some(({ release }) => release !== undefined);
    const request = route.buildBatch("entries", entries, { retryMs: Math.max(RESEND_MS, this.timeoutMs) });
    const endMs = canResend ? batch[0]!.addedAtMs + RESEND_MS : 0;
    let failure: unknown;
    /** Returns false if the batch should be sent again. */
    const trySend = async (deadlineMs = Math.min(performance.now() + this.timeoutMs, endMs)) => {
      if (!batch.some((pending) => inFlight.has(pending))) return true;
      try {
        const reply = parseReply(await route.cluster.sendNow(request, deadlineMs));
        batch.forEach((pending, index) => this.#settle(pending, batchItem(reply, index)));
      } catch (error) {
        failure = error;
        if (error instanceof TallykeepError && error.retryable && performance.now() < endMs) return false;
        for (const pending of batch) this.abandon(pending, error);
      }
      return true;
    };
    if (await trySend(firstDeadlineMs)) return;
    if (backlogBytes >= BACKLOG_BYTES_MAX) return batch.forEach((pending) => this.abandon(pending, failure));
    this.#delays.recordFailure(failure);
    for (const pending of batch.filter((one) => inFlight.has(one))) {
      // The request contains a second copy of the text, and a character takes up to two bytes.
      pending.keptBytes = 4 * pending.json.length + ENTRY_OVERHEAD_BYTES;
      backlogBytes += pending.keptBytes;
      pending.resolve({ success: false, pending: true });
    }
    // In a Worker, one request must not depend on the timers of another.
    (IS_WORKERS ? new Backlog() : this.#backlog).add(trySend);
  }

  #sendUnbatched(pending: PendingEntry): void {
    // Guide, "Naming Strategies": one object per day.
    const day = new Date().toISOString().slice(0, 10);
    postToObject(this.target as FetchNamespace, day, "https://audit-logger/log", pending.json).then(
      (reply) => this.#settle(pending, reply),
      (error) => this.abandon(pending, error),
    );
  }

  #settle(pending: PendingEntry, reply: Reply): void {
    const { id } = Object(reply.body) as { id?: unknown };
    if (reply.status !== 200 || typeof id !== "string") return this.abandon(pending, replyError("entry", reply));
    this.#failures.recordSuccess();
    this.#acknowledgedAtMs = performance.now();
    finish(pending, { success: true, id });
  }
}

function finish(pending: PendingEntry, result: AuditResult): void {
  if (inFlight.delete(pending)) backlogBytes -= pending.keptBytes;
  pending.resolve(result);
  pending.release?.();
}

/**
 * Abandons overdue entries. In a Worker, an entry gets neither a response nor a timeout if the request that logged it
 * ends without waiting.
 */
function abandonLost(): void {
  if (!IS_WORKERS) return;
  for (const pending of inFlight) {
    const resendMs = pending.keptBytes > 0 ? RESEND_MS : 0;
    if (performance.now() < pending.addedAtMs + resendMs + 2 * pending.log.timeoutMs) return;
    pending.log.abandon(pending, timeoutError());
  }
}

/**
 * Writes pending entries to the console, because nothing can be sent after `process.exit`. A call in flight keeps a
 * program alive, but entries that wait to be resent do not.
 */
function abandonAtExit(): void {
  for (const pending of inFlight) pending.log.abandon(pending, "the program exited before the audit log responded");
}
