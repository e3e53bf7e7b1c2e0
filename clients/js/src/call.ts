/**
 * One call, with as many attempts at the nodes as its deadline allows.
 *
 * Any node accepts any request. If a node is unreachable, breaks off or is too slow, the call asks the
 * next node at once, with the same bytes and the same `Idempotency-Key`, so that the cluster counts it
 * once. While a node is slow, a second one is asked too. An answer with a status below 500 is the call's
 * answer, except the 429 of a token that exceeds a node's rate limit: another node may still accept it.
 */

import { type Attempt, attempt } from "./attempt.js";
import type { Circuit } from "./circuit.js";
import { NOT_TALLYKEEP, TallykeepError } from "./error.js";
import type { Hedging } from "./hedging.js";
import type { Settings } from "./options.js";
import { later } from "./platform.js";
import type { WireRequest } from "./request.js";

/** The pause before the same call asks a failed node again. It doubles each time. */
const PAUSE_MS_MIN = 50;
const PAUSE_MS_MAX = 1_000;
/** The most attempts of a call at a node that sends no answer, so that closed ports are reported soon. */
const BROKEN_ATTEMPTS_MAX = 3;
/** The timeout of an attempt if all nodes have failed recently. */
const HOPELESS_MS = 250;

/**
 * Codes of a 5xx that refuse the `Idempotency-Key` and not the request, which was not carried out.
 * The cluster stores no more keys, or a rolling upgrade has not finished.
 */
const KEY_CODES = ["idempotency_keys_full", "not_yet_supported"];
/** Paths that a healthy node answers at once. Queries and exports may take longer. */
const QUICK = /\/(check|charge|refund|reset|log|reserve|commit|release|extend)(\/batch)?(\?|$)/;
/**
 * Paths that are tried until the deadline, whichever nodes have failed. Repeating the commit or the release of a
 * reservation changes nothing, but if none arrives, the real cost is not counted.
 */
export const PATIENT = /\/(commit|release)(\?|$)/;

export interface Node {
  readonly endpoint: string;
  /** Opens when the node cannot be reached or does not answer. */
  readonly circuit: Circuit;
  /** Opens when another node has answered a request that this one got earlier. */
  readonly pace: Circuit;
}

/** The context of a call. */
export interface CallOptions {
  readonly settings: Settings;
  readonly hedging: Hedging;
  /** In the order in which to ask them. */
  readonly nodes: readonly Node[];
  /** On the clock of `performance.now()`. */
  readonly deadlineMs: number;
}

/** The state of a node within one call. */
interface Candidate {
  readonly node: Node;
  attempts: number;
  /** When the node may be asked next, on the clock of `performance.now()`. Infinity: not again. */
  notBeforeMs: number;
  /** When the attempt in progress began; undefined if there is none. */
  askedAtMs: number | undefined;
}

/** An answer or an error. The error ends the call if it is final or no other lane runs. */
type End = { response: Response } | { error: TallykeepError; isFinal: boolean };

export class Call {
  readonly #options: CallOptions;
  readonly #candidates: readonly Candidate[];
  /**
   * Whether all nodes have failed recently. Then each gets one short attempt, so that callers that
   * fail open do not each wait for the timeout. Never true of a patient call.
   */
  readonly #isHopeless: boolean;
  readonly #isQuick: boolean;
  readonly #isPatient: boolean;
  #request: WireRequest;
  #attempts = 0;
  /** Called while a node is slow to answer. */
  #onSlow: (() => void) | undefined;

  constructor(request: WireRequest, options: CallOptions) {
    const nowMs = performance.now();
    this.#request = request;
    this.#isQuick = request.method === "POST" && QUICK.test(request.path);
    this.#isPatient = PATIENT.test(request.path);
    this.#options = options;
    this.#isHopeless = !this.#isPatient && options.nodes.every(({ circuit }) => !circuit.isClosed(nowMs));
    this.#candidates = options.nodes.map((node) => {
      return { node, attempts: 0, notBeforeMs: 0, askedAtMs: undefined };
    });
  }

  /**
   * @throws {TallykeepError} if no node answers in time, or the answer is a 5xx or the 429
   * `token_rate_limited`.
   * @throws the signal's reason, if it is aborted.
   */
  async answer(): Promise<Response> {
    const isHedged = this.#isQuick && this.#candidates.length > 1;
    const end = await (isHedged ? this.#hedged() : this.#lane());
    if ("response" in end) return end.response;
    throw end.error;
  }

  /** Asks in one lane, and in a second one too while a node is slow. The first answer wins. */
  async #hedged(): Promise<End> {
    const { signal } = this.#request;
    const over = new AbortController();
    const abort = () => over.abort(signal?.reason);
    if (signal?.aborted) abort();
    signal?.addEventListener("abort", abort, { once: true });
    // `over` would end a stream too. The answers of quick paths are short.
    this.#request = { ...this.#request, signal: over.signal, isReadWhole: true };
    try {
      return await new Promise<End>((resolve, reject) => {
        let lanes = 0;
        const begin = () => {
          lanes += 1;
          this.#lane().then((end) => {
            lanes -= 1;
            if ("response" in end || end.isFinal || lanes === 0) resolve(end);
          }, reject);
        };
        this.#onSlow = () => {
          if (lanes === 1 && this.#options.hedging.take()) begin();
        };
        begin();
      });
    } finally {
      signal?.removeEventListener("abort", abort);
      this.#passOverSlow();
      over.abort();
    }
  }

  /** Asks one node after the other. */
  async #lane(): Promise<End> {
    let last: TallykeepError | undefined;
    for (;;) {
      const candidate = await this.#next();
      if (candidate === undefined) return { error: last ?? this.#late(), isFinal: false };
      const result = await this.#ask(candidate);
      if ("response" in result) return result;
      if (this.#isAboutKey(result.error)) return this.#withoutKey(candidate.node);
      last = result.error;
      if (result.sort === "final") return { error: last, isFinal: true };
      candidate.notBeforeMs = performance.now() + this.#pauseMs(candidate, result);
    }
  }

  /** Waits until an idle node may be asked. Returns undefined if there is none before the deadline. */
  async #next(): Promise<Candidate | undefined> {
    const sooner = (a: Candidate, b: Candidate) => (b.notBeforeMs < a.notBeforeMs ? b : a);
    for (;;) {
      const free = this.#candidates.filter(({ askedAtMs }) => askedAtMs === undefined);
      if (free.length === 0) return undefined;
      const soonest = free.reduce(sooner);
      const nowMs = performance.now();
      if (Math.max(soonest.notBeforeMs, nowMs) >= this.#options.deadlineMs) return undefined;
      if (soonest.notBeforeMs <= nowMs) return soonest;
      await sleep(soonest.notBeforeMs - nowMs, this.#request.signal);
    }
  }

  async #ask(candidate: Candidate): Promise<Attempt> {
    const { hedging, settings } = this.#options;
    const { endpoint, circuit, pace } = candidate.node;
    const limitMs = this.#limitMs();
    const beganMs = performance.now();
    if (!this.#isHopeless) circuit.begin(beganMs, limitMs);
    pace.begin(beganMs, hedging.afterMs);
    this.#attempts += 1;
    candidate.attempts += 1;
    candidate.askedAtMs = beganMs;
    const stopWatch = this.#watch();
    let result: Attempt;
    try {
      result = await attempt(endpoint, this.#request, limitMs, settings);
    } finally {
      stopWatch();
    }
    candidate.askedAtMs = undefined;
    const nowMs = performance.now();
    const isStranger = "error" in result && result.error.code === NOT_TALLYKEEP;
    if (isStranger || ("sort" in result && result.sort === "broken")) {
      // If all nodes have failed, attempts are too short to tell a slow node from a dead one.
      if (!this.#isHopeless) circuit.fail(beganMs, nowMs);
    } else {
      circuit.succeed();
      // The time of queries and exports depends on their size.
      if (this.#isQuick) hedging.answered(nowMs - beganMs);
      if (nowMs - beganMs < hedging.afterMs) pace.succeed();
    }
    return result;
  }

  /** Calls `#onSlow` again and again while an attempt is slow. Returns a function that stops this. */
  #watch(): () => void {
    let stop = () => {};
    const wait = () => {
      stop = later(() => {
        wait();
        this.#onSlow?.();
      }, this.#options.hedging.afterMs);
    };
    if (this.#onSlow !== undefined) wait();
    return () => stop();
  }

  /** Whether the first attempt was refused only for its key, so that nothing was carried out. */
  #isAboutKey({ code }: TallykeepError): boolean {
    return this.#attempts === 1 && this.#request.hasOwnKey && KEY_CODES.includes(code ?? "");
  }

  /** One attempt without a key, better than none. It is not retried, because that might count twice. */
  async #withoutKey({ endpoint }: Node): Promise<End> {
    const headers = new Headers(this.#request.headers);
    headers.delete("idempotency-key");
    const request = { ...this.#request, headers };
    const result = await attempt(endpoint, request, this.#limitMs(), this.#options.settings);
    return "response" in result ? result : { error: result.error, isFinal: true };
  }

  /** The timeout of the next attempt. */
  #limitMs(): number {
    const leftMs = Math.max(1, this.#options.deadlineMs - performance.now());
    if (this.#isHopeless && this.#isQuick) return Math.min(leftMs, HOPELESS_MS);
    // With a single node, there is no reason to give up early.
    if (this.#candidates.length === 1) return leftMs;
    return Math.min(leftMs, this.#options.settings.attemptTimeoutMs);
  }

  /** How long this call waits before it asks a failed node again. */
  #pauseMs({ attempts }: Candidate, failure: Exclude<Attempt, { response: Response }>): number {
    if (!this.#isPatient) {
      if (failure.sort === "elsewhere") return Infinity;
      const most = this.#isHopeless ? 1 : BROKEN_ATTEMPTS_MAX;
      if (failure.sort === "broken" && attempts >= most) return Infinity;
    }
    const afterMs = failure.sort === "later" ? (failure.afterMs ?? 0) : 0;
    // Half of the pause is random, so that not all callers retry at once.
    const pauseMs = Math.min(PAUSE_MS_MIN * 2 ** (attempts - 1), PAUSE_MS_MAX);
    return Math.max(afterMs, pauseMs * (0.5 + Math.random() / 2));
  }

  /** Makes further calls avoid the nodes that are still slow when this call ends. */
  #passOverSlow(): void {
    const nowMs = performance.now();
    for (const { node, askedAtMs = Infinity } of this.#candidates) {
      if (nowMs - askedAtMs >= this.#options.hedging.afterMs) node.pace.fail(askedAtMs, nowMs);
    }
  }

  #late(): TallykeepError {
    const message = `no tallykeep node answered within ${this.#options.settings.timeoutMs} ms`;
    const cause = new DOMException(message, "TimeoutError");
    return new TallykeepError(message, { retryable: true, cause });
  }
}

function sleep(durationMs: number, signal: AbortSignal | undefined): Promise<void> {
  return new Promise((resolve, reject) => {
    const abort = () => {
      clearTimeout(timer);
      reject(signal?.reason);
    };
    const timer = setTimeout(() => {
      signal?.removeEventListener("abort", abort);
      resolve();
    }, durationMs);
    if (signal?.aborted) abort();
    else signal?.addEventListener("abort", abort, { once: true });
  });
}
