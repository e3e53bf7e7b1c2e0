/** Sends requests to a cluster, and tracks which node is the leader and which nodes to avoid. */

import { connect } from "#transport";

import { randomBytes, toHex } from "../util/bytes.js";
import { Call, type Node } from "./failover.js";
import type { Settings } from "../options.js";
import { Queue, type QueueBounds, tooManyCalls } from "./queue.js";
import type { WireResponse, WireRequest } from "./transport.js";
import { connect as connectByFetch } from "./fetch.js";

/** Queue bounds for requests that are not batched. Each request in flight needs its own connection. */
const UNBATCHED: QueueBounds = { itemsMax: 1, inFlightMax: 64, waitingMax: 10_000 };

/**
 * How long the cluster keeps an idempotency key beyond the call's timeout. This covers the 5 s in which a node executes
 * a request or gives up, and clock skew.
 */
const KEY_TTL_MARGIN_S = 60;

export class Cluster {
  readonly settings: Settings;
  readonly #nodes: readonly Node[];
  readonly #unbatched: Queue<(deadlineMs: number) => Promise<void>>;
  /** Index of the node to try first. This is the leader, once the leader has responded. */
  #first = 0;

  constructor(settings: Settings) {
    this.settings = settings;
    this.#nodes = settings.endpoints.map((endpoint) => {
      const fetchTransport = connectByFetch(endpoint, settings.fetch);
      const transport = settings.fetch === undefined ? connect(endpoint) : fetchTransport;
      return { endpoint, transport, fetchTransport, avoidUntilMs: 0 };
    });
    this.#unbatched = new Queue(UNBATCHED, settings.timeoutMs, ([send], deadlineMs) => send!(deadlineMs));
  }

  /** Builds a POST request with a JSON body and a new `Idempotency-Key`. */
  post(path: string, body: string): WireRequest {
    const headers = { "content-type": "application/json", "idempotency-key": this.newIdempotencyKey() };
    return { method: "POST", path, headers, body };
  }

  /**
   * Generates an idempotency key, formatted as an RFC 9651 string as draft-ietf-httpapi-idempotency-key-header
   * requires. The `ttl` is shorter than the cluster's default of a day, because the key is not used after the deadline.
   */
  newIdempotencyKey(): string {
    // Browsers do not provide `randomUUID` on pages without TLS.
    const key = crypto.randomUUID?.() ?? toHex(randomBytes(16));
    return `"${key}";ttl=${Math.ceil(this.settings.timeoutMs / 1000) + KEY_TTL_MARGIN_S}`;
  }

  /** Sends a request with {@link sendNow}, after waiting in a queue if too many requests are in flight. */
  send(request: WireRequest): Promise<WireResponse> {
    return new Promise((resolve, reject) => {
      const { signal } = request;
      signal?.throwIfAborted();
      const abort = () => reject(signal?.reason);
      const send = (deadlineMs: number) => {
        signal?.removeEventListener("abort", abort);
        return this.sendNow(request, deadlineMs).then(resolve, reject);
      };
      if (!this.#unbatched.add(send)) throw tooManyCalls();
      signal?.addEventListener("abort", abort);
    });
  }

  /**
   * Sends a request with failover, and returns the first response from any node.
   *
   * @param deadlineMs The deadline, on the `performance.now()` clock.
   * @throws {TallykeepError} if no node responds in time, or only with a 5xx or `token_rate_limited`.
   * @throws the signal's reason, if the signal is aborted.
   */
  sendNow(request: WireRequest, deadlineMs: number): Promise<WireResponse> {
    const { token } = this.settings;
    const headers = token === undefined ? request.headers : { ...request.headers, authorization: `Bearer ${token}` };
    return new Promise((settle, reject) => {
      const resolve = (response: WireResponse, node: Node) => {
        this.#first = this.#nodes.indexOf(node) + (response.header("tallykeep-leader") === null ? 1 : 0);
        settle(response);
      };
      new Call({ ...request, headers }, { nodes: this.#orderNodes(), deadlineMs, resolve, reject }).start();
    });
  }

  #orderNodes(): Node[] {
    const nowMs = performance.now();
    const rank = ({ avoidUntilMs }: Node) => (nowMs < avoidUntilMs ? 1 : 0);
    const nodes = this.#nodes.map((_, index, all) => all[(this.#first + index) % all.length]!);
    return nodes.some(rank) ? nodes.sort((a, b) => rank(a) - rank(b)) : nodes;
  }
}

/**
 * The cluster and the query string with which to call a binding through routes that name no object, such as `/check`.
 */
export interface BindingRoute {
  readonly cluster: Cluster;
  /** The query string that selects the binding: `?binding=NAME`. */
  readonly query: string;
}
