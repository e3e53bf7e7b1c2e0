/** Implements the guide's `logAudit`. Callers need not wait for entries, and no entry is lost silently. */

import { serializeEntry } from "./entry.js";
import type { BindingRoute } from "../transport/cluster.js";
import { type AuditLoggerEnv, type FetchNamespace, requireNamespace, postToObject, type WaitUntil } from "../env.js";
import { batchItem, replyError, type Reply, parseReply, timeoutError } from "../error.js";
import { FailureLog } from "../util/failure-log.js";
import { ObjectNamespace } from "../durable-objects/namespace.js";
import { DEFAULT_TIMEOUT_MS } from "../options.js";
import { IS_WORKERS } from "../util/platform.js";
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

/** The result of {@link logAudit}. `success` is false if the entry was written to the console instead of the log. */
export type AuditResult = { success: true; id: string } | { success: false };

/** Interval at which {@link flushAudit} polls for pending entries. */
const FLUSH_POLL_MS = 5;

/**
 * Logs an entry in today's object (guide, "Audit Logger" and "Naming Strategies"), batched with other concurrent
 * entries. Resolves when the entry is durable or was written to the console. Never rejects (guide, "Graceful
 * Degradation"), so callers need not wait for it.
 *
 * If `ctx` is given, the promise is also passed to `ctx.waitUntil`, so that the response need not wait.
 *
 * @throws {TypeError} synchronously, if `env` lacks `AUDIT_LOGGER`, or the entry lacks `type` or `action`.
 */
export function logAudit(env: AuditLoggerEnv, entry: AuditEntry, ctx?: WaitUntil): Promise<AuditResult> {
  const log = getAuditLog(env);
  for (const name of ["type", "action"]) {
    const value: unknown = entry?.[name];
    if (typeof value === "string" && value !== "") continue;
    throw new TypeError(`an audit entry needs ${name}: a non-empty string`);
  }
  const logged = new Promise<AuditResult>((resolve) => log.add(entry, resolve));
  ctx?.waitUntil(logged);
  return logged;
}

/**
 * Waits until all entries logged so far are durable or were written to the console. Call it before the program exits.
 */
export async function flushAudit(env: AuditLoggerEnv): Promise<void> {
  const log = getAuditLog(env);
  // Poll, because a Worker must not await the promises of other requests.
  for (const pending of [...inFlight].filter((one) => one.log === log)) {
    while (inFlight.has(pending)) {
      await new Promise((resolve) => setTimeout(resolve, FLUSH_POLL_MS));
      abandonLost();
    }
  }
}

/** An entry that is waiting for the cluster's response. */
interface PendingEntry {
  readonly log: AuditLog;
  readonly json: string;
  readonly resolve: (result: AuditResult) => void;
  /** When the entry is considered lost: twice the timeout after the call, on the `performance.now()` clock. */
  readonly lostAtMs: number;
}

/** The pending entries of all logs, oldest first. */
const inFlight = new Set<PendingEntry>();
const logs = new WeakMap<FetchNamespace, AuditLog>();
let isExitHooked = false;

function getAuditLog(env: AuditLoggerEnv): AuditLog {
  const namespace = requireNamespace(env, "AUDIT_LOGGER");
  if (!logs.has(namespace)) logs.set(namespace, new AuditLog(namespace));
  return logs.get(namespace)!;
}

/** Sends audit entries to one namespace. */
class AuditLog {
  readonly #namespace: FetchNamespace;
  readonly #timeoutMs: number;
  /** Undefined for a namespace that this package did not create, to which entries are sent individually. */
  readonly #queue: Queue<PendingEntry> | undefined;
  readonly #failures = new FailureLog("an entry was not logged", "entries were not logged");

  constructor(namespace: FetchNamespace) {
    const route = ObjectNamespace.getRoute(namespace);
    this.#namespace = namespace;
    this.#timeoutMs = route?.cluster.settings.timeoutMs ?? DEFAULT_TIMEOUT_MS;
    this.#queue = route && new Queue(BATCHES, this.#timeoutMs, (...batch) => this.#sendBatch(route, ...batch));
    installExitHook();
  }

  add(entry: AuditEntry, resolve: PendingEntry["resolve"]): void {
    let json: string;
    try {
      json = serializeEntry(entry);
    } catch (error) {
      // The JSON exceeds the maximum string length of about 512 MiB.
      this.#failures.recordFailure(error);
      return resolve({ success: false });
    }
    abandonLost();
    const pending = { log: this, json, resolve, lostAtMs: performance.now() + 2 * this.#timeoutMs };
    inFlight.add(pending);
    if (this.#queue === undefined) this.#sendUnbatched(pending);
    else if (!this.#queue.add(pending, json.length)) this.abandon(pending, tooManyCalls());
  }

  /**
   * Gives up on an entry, and writes it to the console as a line that `POST /log` accepts (guide, "Graceful
   * Degradation").
   */
  abandon(pending: PendingEntry, error: unknown): void {
    if (!inFlight.delete(pending)) return;
    this.#failures.recordFailure(error);
    console.log(pending.json);
    pending.resolve({ success: false });
  }

  async #sendBatch({ cluster, query }: BindingRoute, batch: PendingEntry[], deadlineMs: number): Promise<void> {
    try {
      const body = `{"entries":[${batch.map(({ json }) => json).join(",")}]}`;
      const reply = parseReply(await cluster.sendNow(cluster.post(`/log/batch${query}`, body), deadlineMs));
      batch.forEach((pending, index) => this.#settle(pending, batchItem(reply, index)));
    } catch (error) {
      for (const pending of batch) this.abandon(pending, error);
    }
  }

  #sendUnbatched(pending: PendingEntry): void {
    // Guide, "Naming Strategies": one object per day.
    const day = new Date().toISOString().slice(0, 10);
    postToObject(this.#namespace, day, "https://audit-logger/log", pending.json).then(
      (reply) => this.#settle(pending, reply),
      (error) => this.abandon(pending, error),
    );
  }

  #settle(pending: PendingEntry, reply: Reply): void {
    const { id } = Object(reply.body) as { id?: unknown };
    if (reply.status !== 200 || typeof id !== "string") return this.abandon(pending, replyError("entry", reply));
    this.#failures.recordSuccess();
    inFlight.delete(pending);
    pending.resolve({ success: true, id });
  }
}

/**
 * Abandons overdue entries. In a Worker, an entry gets neither a response nor a timeout if the request that logged it
 * ends without waiting.
 */
function abandonLost(): void {
  if (!IS_WORKERS) return;
  for (const pending of inFlight) {
    if (performance.now() < pending.lostAtMs) return;
    pending.log.abandon(pending, timeoutError());
  }
}

/**
 * Registers an exit handler that writes pending entries to the console, because nothing can be sent after
 * `process.exit`. A program that exits naturally has no pending entries, because a call in flight keeps it alive.
 */
function installExitHook(): void {
  if (isExitHooked || IS_WORKERS) return;
  isExitHooked = true;
  globalThis.process?.on?.("exit", () => {
    for (const pending of inFlight) pending.log.abandon(pending, "the program exited before the audit log responded");
  });
}
