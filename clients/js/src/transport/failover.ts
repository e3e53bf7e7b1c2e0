/**
 * One request, with as many attempts at the nodes as its deadline allows (docs/guide/clients.md, "Nodes"). All attempts
 * have the same bytes and the same `Idempotency-Key`, so the cluster counts them once.
 */

import { isTemporary, NOT_TALLYKEEP, replyOf, TallykeepError, timeoutError } from "../error.js";
import { later } from "../util/platform.js";
import { retryAfterMs } from "./retry-after.js";
import type { Answer, Attempt, Transport, WireRequest } from "./transport.js";

/** The pause before a failed node is asked again. It doubles each time. */
const PAUSE_MS_MIN = 50;
const PAUSE_MS_MAX = 1_000;
/** How long an attempt may take before the next node is asked too. */
const HEDGE_MS = 200;
const SLOW_HEDGE_MS = 2_000;
/** Paths that a healthy node answers at once. Queries and exports may take longer. */
const QUICK = /\/(check|charge|refund|reset|log|reserve|commit|release|extend)(\/batch)?(\?|$)/;
/** Paths that are tried even if all nodes refuse the connection: if they are lost, the real cost is not counted. */
const PATIENT = /\/(commit|release)(\?|$)/;
/** How long a node that has failed, or was overtaken, is asked last. */
const AVOID_MS = 5_000;
/** Node's codes for an untrusted certificate, and for a server without TLS or HTTP. With `EOF` the node has died. */
const FOREIGN_CODES = /^ERR_SSL_(?!.*EOF)|CERT|^UNABLE_TO_|^INVALID_(CA|PURPOSE)$|^PATH_LENGTH|^HPE_(?!.*EOF)/;
/** With a code, so that it is not taken for a refused connection. */
const CUT = Object.assign(new Error("its answer was cut off"), { code: "ECONNRESET" });

export interface Node {
  readonly endpoint: string;
  /** The fastest transport of the platform. */
  readonly transport: Transport;
  /** For requests that need a `Response`. */
  readonly fetchTransport: Transport;
  /** All times are on the clock of `performance.now()`. */
  avoidUntilMs: number;
}

/** The state of a node within one call. */
interface Candidate {
  readonly node: Node;
  /** The attempt in flight. */
  attempt: Attempt | undefined;
  askedAtMs: number;
  notBeforeMs: number;
  failures: number;
  /** Why its last attempt has failed. */
  error: TallykeepError | undefined;
  /** Whether its last attempt has shown that no tallykeep node listens there. */
  isAbsent: boolean;
}

export interface CallOptions {
  /** In the order in which to ask them. */
  readonly nodes: readonly Node[];
  readonly deadlineMs: number;
  readonly resolve: (answer: Answer, node: Node) => void;
  readonly reject: (error: unknown) => void;
}

export class Call {
  readonly #request: WireRequest;
  readonly #options: CallOptions;
  readonly #candidates: readonly Candidate[];
  /** Until then, no further node is asked. */
  #hedgeAtMs = 0;
  #cancelTimer: (() => void) | undefined;

  constructor(request: WireRequest, options: CallOptions) {
    this.#request = request;
    this.#options = options;
    this.#candidates = options.nodes.map((node) => {
      return { node, attempt: undefined, askedAtMs: 0, notBeforeMs: 0, failures: 0, error: undefined, isAbsent: false };
    });
  }

  start(): void {
    const { signal } = this.#request;
    if (signal?.aborted) return this.#abort();
    signal?.addEventListener("abort", this.#abort);
    this.#step();
  }

  /** Asks the next node if that is due, and sets the timer for the next step. */
  readonly #step = (): void => {
    const { deadlineMs } = this.#options;
    const nowMs = performance.now();
    const isHopeless = this.#candidates.every(({ attempt, notBeforeMs }) => !attempt && notBeforeMs >= deadlineMs);
    const areAllAbsent = this.#candidates.every(({ isAbsent }) => isAbsent) && !PATIENT.test(this.#request.path);
    if (nowMs >= deadlineMs || isHopeless || areAllAbsent) return this.#giveUp(nowMs);
    if (this.#dueAtMs() <= nowMs) this.#ask(this.#next()!, nowMs);
    this.#cancelTimer?.();
    this.#cancelTimer = later(this.#step, Math.min(this.#dueAtMs(), deadlineMs) - nowMs);
  };

  /** Of the nodes without an attempt in flight, the one that may be asked first. */
  #next(): Candidate | undefined {
    let next: Candidate | undefined;
    for (const candidate of this.#candidates) {
      if (!candidate.attempt && candidate.notBeforeMs < (next?.notBeforeMs ?? Infinity)) next = candidate;
    }
    return next;
  }

  #dueAtMs(): number {
    return Math.max(this.#hedgeAtMs, this.#next()?.notBeforeMs ?? Infinity);
  }

  #ask(candidate: Candidate, nowMs: number): void {
    const { node } = candidate;
    const request = this.#request;
    const attempt = request.needsResponse ? node.fetchTransport(request) : node.transport(request);
    candidate.attempt = attempt;
    candidate.askedAtMs = nowMs;
    candidate.isAbsent = false;
    this.#hedgeAtMs = nowMs + (QUICK.test(request.path) ? HEDGE_MS : SLOW_HEDGE_MS);
    attempt.answer.then(
      (answer) => candidate.attempt === attempt && this.#onAnswer(candidate, answer),
      (cause) => candidate.attempt === attempt && this.#onBreak(candidate, cause),
    );
  }

  #onAnswer(candidate: Candidate, answer: Answer): void {
    if (isCut(this.#request, answer)) return this.#onBreak(candidate, CUT);
    candidate.attempt = undefined;
    const error = answer.status < 400 ? undefined : errorOf(candidate.node, answer);
    if (error?.retryable) return this.#retry(candidate, error, retryAfterMs(answer.header("retry-after"), Date.now()));
    for (const { node, attempt, askedAtMs } of this.#candidates) {
      if (attempt && askedAtMs < candidate.askedAtMs) node.avoidUntilMs = performance.now() + AVOID_MS;
    }
    candidate.node.avoidUntilMs = 0;
    this.#end();
    if (error) this.#options.reject(error);
    else this.#options.resolve(answer, candidate.node);
  }

  #onBreak(candidate: Candidate, cause: unknown): void {
    candidate.attempt = undefined;
    const { endpoint } = candidate.node;
    // Node's `fetch failed` has the real reason as its cause.
    const { name, message, code } = Object((cause as Error | undefined)?.cause ?? cause) as NodeJS.ErrnoException;
    if (name === "HTTPParserError" || FOREIGN_CODES.test(String(code))) {
      candidate.isAbsent = true;
      const text = `what answers at ${endpoint} is not tallykeep: ${message}`;
      return this.#retry(candidate, new TallykeepError(text, { code: NOT_TALLYKEEP, retryable: false, cause }));
    }
    // Only Node says why. Elsewhere, the first failure may be that of a kept connection which the node has closed.
    candidate.isAbsent = typeof code === "string" ? code === "ECONNREFUSED" : candidate.failures > 0;
    const text = `tallykeep at ${endpoint} cannot be reached: ${message || code}`;
    this.#retry(candidate, new TallykeepError(text, { retryable: true, cause }));
  }

  #retry(candidate: Candidate, error: TallykeepError, afterMs = 0): void {
    const nowMs = performance.now();
    // Half of the pause is random, so that not all clients retry at once.
    const pauseMs = Math.min(PAUSE_MS_MIN * 2 ** candidate.failures, PAUSE_MS_MAX) * (0.5 + Math.random() / 2);
    candidate.notBeforeMs = nowMs + Math.max(pauseMs, afterMs);
    candidate.failures += 1;
    candidate.error = error;
    candidate.node.avoidUntilMs = nowMs + AVOID_MS;
    this.#hedgeAtMs = 0;
    this.#step();
  }

  /** Reports a real node's error if there is one, so that one wrong endpoint does not make overload a mistake. */
  #giveUp(nowMs: number): void {
    const present = this.#candidates.filter(({ isAbsent }) => !isAbsent);
    const errors = (present.length > 0 ? present : this.#candidates).map(({ error }) => error);
    const error = errors.find((one) => one?.retryable === false) ?? errors.findLast((one) => one !== undefined);
    for (const { node, attempt } of this.#candidates) if (attempt) node.avoidUntilMs = nowMs + AVOID_MS;
    this.#end();
    this.#options.reject(error ?? timeoutError());
  }

  readonly #abort = (): void => {
    this.#end();
    this.#options.reject(this.#request.signal?.reason);
  };

  #end(): void {
    this.#cancelTimer?.();
    this.#request.signal?.removeEventListener("abort", this.#abort);
    for (const candidate of this.#candidates) {
      candidate.attempt?.cancel();
      candidate.attempt = undefined;
    }
  }
}

/** Without a `Content-Length`, only the JSON may show that a body is not whole. That of a GET is streamed. */
function isCut({ method }: WireRequest, answer: Answer): boolean {
  if (method !== "POST" || answer.status !== 200 || answer.header("content-length") !== null) return false;
  return /^application\/json\b/i.test(answer.header("content-type") ?? "") && replyOf(answer).body === answer.text;
}

/** The error of an answer that says nothing about the request itself. Undefined for any other answer. */
function errorOf({ endpoint }: Node, answer: Answer): TallykeepError | undefined {
  const { status, body } = replyOf(answer);
  const { code, detail = "no details" } = Object(body) as { code?: string; detail?: string };
  // The 429 of a refused check is a result.
  if (status === 429 ? code !== "token_rate_limited" : !isTemporary(status, code)) return undefined;
  // The node logs each 5xx with this id.
  const id = answer.header("x-request-id");
  const message = `tallykeep at ${endpoint} answered ${status}: ${detail}${id === null ? "" : ` (request ${id})`}`;
  // A 507 concerns the whole cluster.
  return new TallykeepError(message, { status, code, retryable: status !== 507 });
}
