/**
 * Retries and hedges one request across the nodes until its deadline (docs/reference/client-behaviour.md, "Nodes"). All
 * attempts send the same bytes and the same `Idempotency-Key`, so the cluster applies the request once.
 */

import { isTemporary, mayHaveBeenApplied, parseReply, TallykeepError, timeoutError } from "../error.js";
import { startTimer } from "../util/platform.js";
import { retryAfterMs } from "./retry-after.js";
import type { WireResponse, Attempt, Transport, WireRequest } from "./transport.js";

/** Initial backoff before a failed node is retried. It doubles after each failure. */
const BACKOFF_MS_MIN = 50;
const BACKOFF_MS_MAX = 1_000;
/** How long an attempt may take before the request is also sent to the next node. */
const HEDGE_MS = 200;
const SLOW_HEDGE_MS = 2_000;
/** The most that a distant cluster adds to {@link HEDGE_MS}. A hedged attempt that loses also loses its connection. */
const DISTANCE_MS_MAX = 800;
/** Paths to which a healthy node responds immediately. Queries and exports may take longer. */
const FAST_PATHS =
  /\/(check|charge|refund|reset|log|reserve|settle|commit|release|extend|confirm)(\/batch)?(\/cancel)?(\?|$)/;
/**
 * Paths that are retried even if all nodes refuse the connection, because losing them leaves the real cost uncounted.
 */
const SETTLE_PATHS = /\/(settle\/batch|commit|release)(\?|$)/;
/** How long a node is tried last after it failed, or after a hedged attempt finished before its own. */
const AVOID_MS = 5_000;
/**
 * Node.js error codes for an untrusted certificate, or a server that does not speak TLS or HTTP. Codes with `EOF` are
 * excluded, because they mean that the node crashed. So does `UNKNOWN_CERTIFICATE_VERIFICATION_ERROR` in Bun 1.3.
 */
const NOT_TALLYKEEP_CODES = /^(ERR_SSL|HPE)_(?!.*EOF)|(?<!UNKNOWN_)CERT|^UNABLE_TO_|^INVALID_(CA|PURPOSE)$|^PATH_LEN/;
/** The same errors in Deno and workerd, which report no codes, and in a write of `node:https`. */
const NOT_TALLYKEEP_MESSAGES = /invalid peer certificate|received corrupt message|^write EPROTO (?!.*eof)/;
/** Older versions of workerd report only an "internal error", and write the cause to their own log. */
const HIDDEN_CAUSE = "; the likely cause is that workerd's trustedCertificates lack the cluster's CA (see its log)";
/** The error for a truncated response. Its code distinguishes it from a refused connection. */
const TRUNCATED = Object.assign(new Error("the response was truncated"), { code: "ECONNRESET" });

export interface Node {
  readonly endpoint: string;
  /** False for a member that the client has learned from the cluster. */
  readonly isConfigured: boolean;
  /** The fastest transport available on this platform. */
  readonly transport: Transport;
  /** The transport for requests that need a `Response` object. */
  readonly fetchTransport: Transport;
  /**
   * The node is tried last until this time, which is 0 unless it has failed since its last response. All times in this
   * file are on the `performance.now()` clock.
   */
  avoidUntilMs: number;
}

/** The state of a node within one call. */
interface Candidate {
  readonly node: Node;
  /** The attempt in flight. */
  attempt: Attempt | undefined;
  sentAtMs: number;
  notBeforeMs: number;
  failures: number;
  /** The error of the last attempt at this node. */
  error: TallykeepError | undefined;
  /** Whether the last attempt showed that no tallykeep node is listening at this endpoint. */
  isAbsent: boolean;
}

export interface CallOptions {
  /** The nodes, in the order in which to try them. */
  readonly nodes: readonly Node[];
  /** The standbys among the nodes, which come last. */
  readonly standbys: readonly Node[];
  /** How long the last successful attempt at a fast path took. All calls share and update it. */
  readonly latency: { lastMs: number };
  readonly deadlineMs: number;
  readonly resolve: (response: WireResponse, node: Node) => void;
  readonly reject: (error: unknown) => void;
}

export class Call {
  readonly #request: WireRequest;
  readonly #options: CallOptions;
  readonly #candidates: readonly Candidate[];
  /**
   * No additional attempt starts until `delayMs` after the latest attempt was sent or has advanced. This is not a
   * closure, which V8 would allocate in the old generation, where it would keep each batch alive.
   */
  #hedge: { attempt: Attempt; sentAtMs: number; delayMs: number } | undefined;
  #cancelTimer: (() => void) | undefined;

  constructor(request: WireRequest, options: CallOptions) {
    this.#request = request;
    this.#options = options;
    this.#candidates = options.nodes.map((node) => {
      return { node, attempt: undefined, sentAtMs: 0, notBeforeMs: 0, failures: 0, error: undefined, isAbsent: false };
    });
  }

  start(): void {
    const { signal } = this.#request;
    if (signal?.aborted) return this.#abort();
    signal?.addEventListener("abort", this.#abort);
    this.#step();
  }

  /** Starts the next attempt if it is due, and sets the timer for the next step. */
  readonly #step = (): void => {
    const { deadlineMs } = this.#options;
    const nowMs = performance.now();
    const isExhausted = this.#candidates.every(({ attempt, notBeforeMs }) => !attempt && notBeforeMs >= deadlineMs);
    const areAllAbsent = this.#candidates.every((one) => one.isAbsent) && !SETTLE_PATHS.test(this.#request.path);
    if (nowMs >= deadlineMs || isExhausted || areAllAbsent) return this.#giveUp(nowMs);
    if (this.#nextAttemptAtMs() <= nowMs) this.#startAttempt(this.#nextCandidate()!, nowMs);
    this.#cancelTimer?.();
    this.#cancelTimer = startTimer(this.#step, Math.min(this.#nextAttemptAtMs(), deadlineMs) - nowMs);
  };

  /** Returns the node whose backoff ends first, among those without an attempt in flight. */
  #nextCandidate(): Candidate | undefined {
    let next: Candidate | undefined;
    for (const candidate of this.#candidates) {
      if (!candidate.attempt && candidate.notBeforeMs < (next?.notBeforeMs ?? Infinity)) next = candidate;
    }
    return next;
  }

  #nextAttemptAtMs(): number {
    const hedge = this.#hedge;
    const hedgeAtMs = hedge ? Math.max(hedge.sentAtMs, hedge.attempt.advancedAtMs?.() ?? 0) + hedge.delayMs : 0;
    return Math.max(hedgeAtMs, this.#nextCandidate()?.notBeforeMs ?? Infinity);
  }

  #startAttempt(candidate: Candidate, nowMs: number): void {
    const { node } = candidate;
    const request = this.#request;
    const attempt = request.needsResponse ? node.fetchTransport(request) : node.transport(request);
    candidate.attempt = attempt;
    candidate.sentAtMs = nowMs;
    candidate.isAbsent = false;
    this.#hedge = { attempt, sentAtMs: nowMs, delayMs: this.#hedgeDelayMs(node, nowMs) };
    attempt.result.then(
      (response) => candidate.attempt === attempt && this.#onResponse(candidate, response),
      (cause) => candidate.attempt === attempt && this.#onTransportError(candidate, cause),
    );
  }

  /** Returns how long the attempt that has just started at `node` delays the next one. */
  #hedgeDelayMs(node: Node, nowMs: number): number {
    // A slow or frozen standby must not delay the retries at the voters.
    if (this.#options.standbys.includes(node)) return 0;
    const untried = this.#candidates.filter((one) => !one.attempt && one.failures === 0).length;
    // A long poll does not rely on a node that has failed. Otherwise, polls would alternate between two silent nodes.
    if (this.#request.waitMs) return node.avoidUntilMs > 0 && untried > 0 ? HEDGE_MS : Infinity;
    const leftMs = this.#options.deadlineMs - nowMs;
    const distanceMs = Math.min(2 * this.#options.latency.lastMs, DISTANCE_MS_MAX, leftMs / 4);
    const delayMs = FAST_PATHS.test(this.#request.path) ? HEDGE_MS + distanceMs : SLOW_HEDGE_MS;
    if (!this.#candidates.some((one) => one.attempt && one.node !== node)) return delayMs;
    // A whole site may be silent, so the remaining nodes share the remaining time, and the last one is still reached.
    return Math.min(delayMs, leftMs / (untried + 1));
  }

  #onResponse(candidate: Candidate, response: WireResponse): void {
    if (isTruncated(this.#request, response)) return this.#onTransportError(candidate, TRUNCATED);
    const error = response.status < 400 ? undefined : toNodeError(candidate.node, response);
    this.#endAttempt(candidate, mayHaveBeenApplied(response.status, error?.code));
    if (error?.retryable)
      return this.#retry(candidate, error, retryAfterMs(response.header("retry-after"), Date.now()));
    for (const { node, attempt, sentAtMs } of this.#candidates) {
      if (attempt && sentAtMs < candidate.sentAtMs) node.avoidUntilMs = performance.now() + AVOID_MS;
    }
    candidate.node.avoidUntilMs = 0;
    if (FAST_PATHS.test(this.#request.path)) this.#options.latency.lastMs = performance.now() - candidate.sentAtMs;
    this.#cleanUp();
    if (error) this.#options.reject(error);
    else this.#options.resolve(response, candidate.node);
  }

  #onTransportError(candidate: Candidate, cause: unknown): void {
    this.#endAttempt(candidate);
    const { endpoint, isConfigured } = candidate.node;
    // In Node.js, the `fetch failed` error carries the real reason in its `cause`.
    const { name, message, code } = Object((cause as Error | undefined)?.cause ?? cause) as NodeJS.ErrnoException;
    if (name === "HTTPParserError" || NOT_TALLYKEEP_CODES.test(String(code)) || NOT_TALLYKEEP_MESSAGES.test(message)) {
      candidate.isAbsent = true;
      const text = `the server at ${endpoint} is not a tallykeep node that this client trusts: ${message}`;
      // An unusable address that the cluster has announced is not an error in the caller's configuration.
      const details = { code: "not_tallykeep", retryable: !isConfigured, cause };
      return this.#retry(candidate, new TallykeepError(text, details));
    }
    // Only Node.js and Bun report an error code. Elsewhere, the first failure may come from a keep-alive connection that
    // the node has closed.
    candidate.isAbsent = typeof code === "string" ? /^(ECONN|Connection)REFUSED$/i.test(code) : candidate.failures > 0;
    const hint = endpoint.startsWith("https:") && /^internal error/.test(message) ? HIDDEN_CAUSE : "";
    const text = `tallykeep at ${endpoint} cannot be reached: ${message || code}${hint}`;
    this.#retry(candidate, new TallykeepError(text, { retryable: true, cause }));
  }

  #endAttempt(candidate: Candidate, isUnknown = candidate.attempt?.isUnsent() === false): void {
    if (isUnknown) this.#request.mayBeApplied = true;
    candidate.attempt = undefined;
  }

  #retry(candidate: Candidate, error: TallykeepError, afterMs = 0): void {
    const nowMs = performance.now();
    // Half of the pause is random, so that not all clients retry at once.
    const backoffMs = Math.min(BACKOFF_MS_MIN * 2 ** candidate.failures, BACKOFF_MS_MAX) * (0.5 + Math.random() / 2);
    candidate.notBeforeMs = nowMs + Math.max(backoffMs, afterMs);
    candidate.failures += 1;
    candidate.error = error;
    candidate.node.avoidUntilMs = nowMs + AVOID_MS;
    this.#hedge = undefined;
    this.#step();
  }

  /**
   * Fails the call. Prefers the error of a real node, so that one wrong endpoint does not turn overload into a
   * configuration error.
   */
  #giveUp(nowMs: number): void {
    const present = this.#candidates.filter(({ isAbsent }) => !isAbsent);
    const errors = (present.length > 0 ? present : this.#candidates).map(({ error }) => error);
    const error = errors.find((one) => one?.retryable === false) ?? errors.findLast((one) => one !== undefined);
    for (const { node, attempt } of this.#candidates) {
      if (attempt) node.avoidUntilMs = nowMs + AVOID_MS;
    }
    this.#cleanUp(true);
    this.#options.reject(error ?? timeoutError(this.#candidates.find((one) => one.error?.retryable === false)?.error));
  }

  readonly #abort = (): void => {
    this.#cleanUp();
    this.#options.reject(this.#request.signal?.reason);
  };

  #cleanUp(isTimeout = false): void {
    this.#cancelTimer?.();
    this.#request.signal?.removeEventListener("abort", this.#abort);
    for (const candidate of this.#candidates) {
      candidate.attempt?.cancel(isTimeout);
      this.#endAttempt(candidate);
    }
  }
}

/**
 * Returns true if a POST response without `Content-Length` has incomplete JSON. GET responses are streamed, so they are
 * not inspected.
 */
function isTruncated({ method }: WireRequest, response: WireResponse): boolean {
  if (method !== "POST" || response.status !== 200 || response.header("content-length") !== null) return false;
  const isJson = /^application\/json\b/i.test(response.header("content-type") ?? "");
  return isJson && parseReply(response).body === response.text;
}

/** Returns the error for a response that reports a failure of the node or the cluster, and otherwise undefined. */
function toNodeError({ endpoint }: Node, response: WireResponse): TallykeepError | undefined {
  const { status, body } = parseReply(response);
  const { code, detail = "no details" } = Object(body) as { code?: string; detail?: string };
  // The 429 of a denied check is a normal result.
  const hasFailed = status === 429 ? code === "token_rate_limited" : isTemporary(status, code);
  if (!hasFailed && status < 500 && code !== "not_tls") return undefined;
  // The node logs each 5xx with this id.
  const id = response.header("x-request-id");
  const message = `tallykeep at ${endpoint} returned ${status}: ${detail}${id === null ? "" : ` (request ${id})`}`;
  // A 507 applies to the whole cluster, so retrying at another node would not help.
  return new TallykeepError(message, { status, code, retryable: hasFailed && status !== 507 });
}
