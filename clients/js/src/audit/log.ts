/** The guide's `logAudit`: callers need not wait for entries, and no entry is lost silently. */

import { entryJson } from "./entry.js";
import type { Routes } from "../transport/cluster.js";
import { type AuditLoggerEnv, type FetchNamespace, namespaceOf, postToObject, type WaitUntil } from "../env.js";
import { itemOf, refusal, type Reply, replyOf, timeoutError } from "../error.js";
import { FailureLog } from "../util/failure-log.js";
import { ObjectNamespace } from "../durable-objects/namespace.js";
import { DEFAULT_TIMEOUT_MS } from "../options.js";
import { IS_WORKERS } from "../util/platform.js";
import { BATCHES, Queue, tooManyCalls } from "../transport/queue.js";

/**
 * The guide's entry. The log stores and returns further members, too. Any member may hold text that an
 * outsider chose: what the log cannot store is escaped or cut, and listed in the entry's `altered`.
 */
export interface AuditEntry {
  /** Not empty. */
  type: string;
  /** Not empty. */
  action: string;
  userId?: string | undefined;
  ip?: string | undefined;
  /** The customer whose entry it is: 1 to 512 bytes without control characters. */
  tenant?: string | undefined;
  details?: object | undefined;
  [member: string]: unknown;
}

/** `success` is false if the entry went to the console instead. */
export type AuditResult = { success: true; id: string } | { success: false };

/** How often {@link flushAudit} looks whether its entries are answered. */
const FLUSH_POLL_MS = 5;

/**
 * Logs an entry in today's object (guide, "Audit Logger" and "Naming Strategies"), in a batch with
 * the other entries of this moment. Resolves when the entry is durable or was written to the console.
 * Never rejects (guide, "Graceful Degradation"), so callers need not wait for it.
 *
 * With `ctx`, the result is also passed to `ctx.waitUntil`, so that the response need not wait.
 *
 * @throws {TypeError} synchronously, for an `env` without `AUDIT_LOGGER` and an entry without
 * `type` or `action`.
 */
export function logAudit(env: AuditLoggerEnv, entry: AuditEntry, ctx?: WaitUntil): Promise<AuditResult> {
  const log = auditLogOf(env);
  for (const name of ["type", "action"]) {
    const value: unknown = entry?.[name];
    if (typeof value === "string" && value !== "") continue;
    throw new TypeError(`an audit entry needs ${name}: a string that is not empty`);
  }
  const logged = new Promise<AuditResult>((resolve) => log.add(entry, resolve));
  ctx?.waitUntil(logged);
  return logged;
}

/** Waits until all entries that were logged so far are answered. Call it at the end of a program. */
export async function flushAudit(env: AuditLoggerEnv): Promise<void> {
  const log = auditLogOf(env);
  // It polls, because a Worker must not wait for the promises of other requests.
  for (const pending of [...unanswered].filter((one) => one.log === log)) {
    while (unanswered.has(pending)) {
      await new Promise((resolve) => setTimeout(resolve, FLUSH_POLL_MS));
      abandonLost();
    }
  }
}

/** An entry that waits for its answer. */
interface Pending {
  readonly log: AuditLog;
  readonly json: string;
  readonly resolve: (result: AuditResult) => void;
  /** Twice its timeout after the call, on the clock of `performance.now()`. */
  readonly lostAtMs: number;
}

/** Of all logs, the oldest first. */
const unanswered = new Set<Pending>();
const logs = new WeakMap<FetchNamespace, AuditLog>();
let isExitHooked = false;

function auditLogOf(env: AuditLoggerEnv): AuditLog {
  const namespace = namespaceOf(env, "AUDIT_LOGGER");
  if (!logs.has(namespace)) logs.set(namespace, new AuditLog(namespace));
  return logs.get(namespace)!;
}

/** Sends the entries of one namespace. */
class AuditLog {
  readonly #namespace: FetchNamespace;
  readonly #timeoutMs: number;
  /** Undefined for a foreign namespace, which gets each entry by itself. */
  readonly #queue: Queue<Pending> | undefined;
  readonly #failures = new FailureLog("an entry was not logged", "entries were not logged");

  constructor(namespace: FetchNamespace) {
    const routes = ObjectNamespace.routesOf(namespace);
    this.#namespace = namespace;
    this.#timeoutMs = routes?.cluster.settings.timeoutMs ?? DEFAULT_TIMEOUT_MS;
    this.#queue = routes && new Queue(BATCHES, this.#timeoutMs, (...batch) => this.#sendBatch(routes, ...batch));
    hookExit();
  }

  add(entry: AuditEntry, resolve: Pending["resolve"]): void {
    let json: string;
    try {
      json = entryJson(entry);
    } catch (error) {
      // The JSON has over half a gigabyte, which no string can hold.
      this.#failures.failed(error);
      return resolve({ success: false });
    }
    abandonLost();
    const pending = { log: this, json, resolve, lostAtMs: performance.now() + 2 * this.#timeoutMs };
    unanswered.add(pending);
    if (this.#queue === undefined) this.#sendAlone(pending);
    else if (!this.#queue.add(pending, json.length)) this.abandon(pending, tooManyCalls());
  }

  /** Writes an entry to the console (guide, "Graceful Degradation"), as a line that `POST /log` accepts. */
  abandon(pending: Pending, error: unknown): void {
    if (!unanswered.delete(pending)) return;
    this.#failures.failed(error);
    console.log(pending.json);
    pending.resolve({ success: false });
  }

  async #sendBatch({ cluster, query }: Routes, batch: Pending[], deadlineMs: number): Promise<void> {
    try {
      const body = `{"entries":[${batch.map(({ json }) => json).join(",")}]}`;
      const reply = replyOf(await cluster.sendNow(cluster.post(`/log/batch${query}`, body), deadlineMs));
      batch.forEach((pending, index) => this.#settle(pending, itemOf(reply, index)));
    } catch (error) {
      for (const pending of batch) this.abandon(pending, error);
    }
  }

  #sendAlone(pending: Pending): void {
    // Guide, "Naming Strategies": one object per day.
    const day = new Date().toISOString().slice(0, 10);
    postToObject(this.#namespace, day, "https://audit-logger/log", pending.json).then(
      (reply) => this.#settle(pending, reply),
      (error) => this.abandon(pending, error),
    );
  }

  #settle(pending: Pending, reply: Reply): void {
    const { id } = Object(reply.body) as { id?: unknown };
    if (reply.status !== 200 || typeof id !== "string") return this.abandon(pending, refusal("entry", reply));
    this.#failures.worked();
    unanswered.delete(pending);
    pending.resolve({ success: true, id });
  }
}

/** An entry gets no answer and no timeout if the Worker's request that has logged it ends without waiting for it. */
function abandonLost(): void {
  if (!IS_WORKERS) return;
  for (const pending of unanswered) {
    if (performance.now() < pending.lostAtMs) return;
    pending.log.abandon(pending, timeoutError());
  }
}

/**
 * After `process.exit` nothing can be sent, so unanswered entries are written to the console. A
 * program that ends by itself has none, because a call in flight keeps it alive.
 */
function hookExit(): void {
  if (isExitHooked || IS_WORKERS) return;
  isExitHooked = true;
  globalThis.process?.on?.("exit", () => {
    for (const pending of unanswered) pending.log.abandon(pending, "the program ended before the audit log answered");
  });
}
