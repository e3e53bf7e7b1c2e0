/** Sends requests to a cluster. It knows which node leads, and which ones to avoid. */

import { connect } from "#transport";

import { randomBytes, toHex } from "../util/bytes.js";
import { Call, type Node } from "./failover.js";
import type { Settings } from "../options.js";
import { Queue, type QueueBounds, tooManyCalls } from "./queue.js";
import type { Answer, WireRequest } from "./transport.js";
import { connect as connectByFetch } from "./fetch.js";

/** For all requests but batches. Each one in flight needs a connection. */
const SINGLES: QueueBounds = { itemsMax: 1, inFlightMax: 64, waitingMax: 10_000 };

/**
 * How much longer than its call the cluster remembers a key. This covers the 5 s in which a node
 * carries out a request or gives up, and the difference between clocks.
 */
const KEY_TTL_MARGIN_S = 60;

export class Cluster {
  readonly settings: Settings;
  readonly #nodes: readonly Node[];
  readonly #singles: Queue<(deadlineMs: number) => Promise<void>>;
  /** The index of the node that is asked first: the leader, once it has answered. */
  #first = 0;

  constructor(settings: Settings) {
    this.settings = settings;
    this.#nodes = settings.endpoints.map((endpoint) => {
      const fetchTransport = connectByFetch(endpoint, settings.fetch);
      const transport = settings.fetch === undefined ? connect(endpoint) : fetchTransport;
      return { endpoint, transport, fetchTransport, avoidUntilMs: 0 };
    });
    this.#singles = new Queue(SINGLES, settings.timeoutMs, ([send], deadlineMs) => send!(deadlineMs));
  }

  /** A POST of JSON, with a new `Idempotency-Key`. */
  post(path: string, body: string): WireRequest {
    const headers = { "content-type": "application/json", "idempotency-key": this.newKey() };
    return { method: "POST", path, headers, body };
  }

  /**
   * A string of RFC 9651, as draft-ietf-httpapi-idempotency-key-header requires. The `ttl` is shorter
   * than the cluster's default of a day, because the key is not used after the deadline.
   */
  newKey(): string {
    // Browsers have no `randomUUID` on pages without TLS.
    const key = crypto.randomUUID?.() ?? toHex(randomBytes(16));
    return `"${key}";ttl=${Math.ceil(this.settings.timeoutMs / 1000) + KEY_TTL_MARGIN_S}`;
  }

  /** Like {@link sendNow}, but waits while too many other requests are in flight. */
  send(request: WireRequest): Promise<Answer> {
    return new Promise((resolve, reject) => {
      const { signal } = request;
      signal?.throwIfAborted();
      const abort = () => reject(signal?.reason);
      const send = (deadlineMs: number) => {
        signal?.removeEventListener("abort", abort);
        return this.sendNow(request, deadlineMs).then(resolve, reject);
      };
      if (!this.#singles.add(send)) throw tooManyCalls();
      signal?.addEventListener("abort", abort);
    });
  }

  /**
   * Returns the first answer of any node.
   *
   * @param deadlineMs On the clock of `performance.now()`.
   * @throws {TallykeepError} if no node answers in time, or only with a 5xx or `token_rate_limited`.
   * @throws the signal's reason, if it is aborted.
   */
  sendNow(request: WireRequest, deadlineMs: number): Promise<Answer> {
    const { token } = this.settings;
    const headers = token === undefined ? request.headers : { ...request.headers, authorization: `Bearer ${token}` };
    return new Promise((settle, reject) => {
      const resolve = (answer: Answer, node: Node) => {
        this.#first = this.#nodes.indexOf(node) + (answer.header("tallykeep-leader") === null ? 1 : 0);
        settle(answer);
      };
      new Call({ ...request, headers }, { nodes: this.#inOrder(), deadlineMs, resolve, reject }).start();
    });
  }

  #inOrder(): Node[] {
    const nowMs = performance.now();
    const rank = ({ avoidUntilMs }: Node) => (nowMs < avoidUntilMs ? 1 : 0);
    const nodes = this.#nodes.map((_, index, all) => all[(this.#first + index) % all.length]!);
    return nodes.some(rank) ? nodes.sort((a, b) => rank(a) - rank(b)) : nodes;
  }
}

/** How one binding is reached, by the routes without an object. */
export interface Routes {
  readonly cluster: Cluster;
  /** `?binding=NAME` */
  readonly query: string;
}
