/** Sends requests to a cluster, and tracks which node is the leader and which nodes to avoid. */

import { connect, createFetch } from "#transport";

import { randomBytes } from "../util/bytes.js";
import { parseReply, type Reply } from "../error.js";
import { FailureLog } from "../util/failure-log.js";
import { raceAbort } from "../util/platform.js";
import { Call, type Node } from "./failover.js";
import type { Settings } from "../options.js";
import { BATCHES, Queue, tooManyCalls, UNBATCHED } from "./queue.js";
import type { WireResponse, WireRequest } from "./transport.js";
import { connect as connectByFetch } from "./fetch.js";

/** Captures the kind of a request: its first path segment, or the route of an object. */
const KIND = /^(?:\/do\/[^/]+\/[^/]+\/[^/]+(?=\/(?:check|reserve|log|query|export)\b))?\/(\w+)/;
/**
 * A queued request is not sent in its last second, or in the last fifth of a shorter timeout. Otherwise, all requests of
 * a long queue would time out in flight, and lose their connections.
 */
const LEFT_MS_MIN = 1_000;

/**
 * How long the cluster keeps an idempotency key beyond the call's timeout. This covers the 5 s in which a node executes
 * a request or gives up, and clock skew.
 */
export const KEY_TTL_MARGIN_S = 60;
/** Maximum number of members that are read from a response. */
const MEMBERS_MAX = 16;
const NO_EFFECT = "had no effect because of a configuration error";

/** The batch routes, by the field of the body that contains the items. */
const BATCH_PATHS = {
  checks: "/check/batch",
  reservations: "/reserve/batch",
  settlements: "/settle/batch",
  charges: "/charge/batch",
  entries: "/log/batch",
};
export type BatchKind = keyof typeof BATCH_PATHS;

interface PostOptions {
  /** The caller's key. By default, the request gets a new one. */
  idempotencyKey?: string | undefined;
  /** How long a request with a new key may be retried. The default is the timeout. */
  retryMs?: number;
}

export class Cluster {
  readonly settings: Settings;
  /** The API token for new requests. */
  token: string | undefined;
  readonly #fetch: typeof fetch | undefined;
  readonly #configured: readonly Node[];
  /** The configured nodes, followed by the other members. */
  #nodes: readonly Node[];
  /** The most recent value of the response header `Tallykeep-Members`. */
  #members = "";
  /** The endpoints in the most recent response header `Tallykeep-Standbys`. */
  #standbys: readonly string[] = [];
  /** One queue for each kind of request, so that a flood delays no other calls. */
  readonly #unbatched = new Map<string, Queue<(deadlineMs: number) => Promise<void>>>();
  readonly #latency = { lastMs: 0 };
  /** Index of the node to try first. This is the leader, once the leader has responded. */
  #first = 0;
  readonly #routes = new Map<string, BindingRoute>();

  constructor(settings: Settings) {
    this.settings = settings;
    this.token = settings.token;
    this.#fetch = settings.fetch ?? createFetch(settings.ca);
    this.#configured = settings.endpoints.map((endpoint) => this.#createNode(endpoint, true));
    this.#nodes = this.#configured;
  }

  /** Returns the route of a binding. Its users share it, and with it their queues and the counters of the fallback. */
  getRoute(name: string, scriptName: string | undefined): BindingRoute {
    const key = `${name}\0${scriptName ?? ""}`;
    if (!this.#routes.has(key)) this.#routes.set(key, new BindingRoute(this, name, scriptName));
    return this.#routes.get(key)!;
  }

  /**
   * Generates an idempotency key, formatted as an RFC 9651 string as draft-ietf-httpapi-idempotency-key-header
   * requires. The `ttl` is shorter than the cluster's default of a day, because the key is not used after the deadline.
   * @param retryMs How long the request may be retried.
   */
  newIdempotencyKey(retryMs = this.settings.timeoutMs): string {
    // Browsers do not provide `randomUUID` on pages without TLS.
    const key = crypto.randomUUID?.() ?? randomBytes(16).toHex();
    return `"${key}";ttl=${Math.ceil(retryMs / 1000) + KEY_TTL_MARGIN_S}`;
  }

  /** Sends a request with {@link sendNow}, after waiting in a queue if too many requests are in flight. */
  send(request: WireRequest): Promise<WireResponse> {
    // A long poll bypasses the queue, because it would delay other requests past their deadlines.
    if (request.waitMs) return this.sendNow(request, performance.now() + this.settings.timeoutMs + request.waitMs);
    const key = `${request.method === "GET"} ${KIND.exec(request.path)?.[1]}`;
    if (!this.#unbatched.has(key)) {
      this.#unbatched.set(key, new Queue(UNBATCHED, this.settings.timeoutMs, ([send], endMs) => send!(endMs)));
    }
    const sent = new Promise<WireResponse>((resolve, reject) => {
      const queue = this.#unbatched.get(key)!;
      const send = (deadlineMs: number) => {
        request.isInBurst = queue.inFlight > BATCHES.inFlightMax;
        return this.sendNow(request, deadlineMs).then(resolve, reject);
      };
      if (!queue.add(send)) throw tooManyCalls();
    });
    return raceAbort(sent, request.signal);
  }

  /**
   * Sends a request with failover, and returns the first response from any node.
   *
   * @param deadlineMs The deadline, on the `performance.now()` clock.
   * @throws {TallykeepError} if no node responds in time, or only with a 5xx or `token_rate_limited`.
   * @throws the signal's reason, if the signal is aborted.
   */
  sendNow(request: WireRequest, deadlineMs: number): Promise<WireResponse> {
    const { timeoutMs } = this.settings;
    const leftMs = deadlineMs - performance.now();
    if (leftMs < Math.min(LEFT_MS_MIN, timeoutMs / 5)) return Promise.reject(tooManyCalls());
    return new Promise((settle, reject) => {
      const resolve = (response: WireResponse, node: Node) => {
        this.#learnMembers(node, response);
        this.#selectFirst(node, response.header("tallykeep-leader") !== null);
        settle(response);
      };
      const standbys = this.#findStandbys();
      const nodes = this.#orderNodes(standbys);
      new Call(request, { nodes, standbys, latency: this.#latency, deadlineMs, resolve, reject }).start();
    });
  }

  #createNode(endpoint: string, isConfigured: boolean): Node {
    const settings = { ...this.settings, fetch: this.#fetch };
    const fetchTransport = connectByFetch(endpoint, settings);
    const transport = this.settings.fetch === undefined ? connect(endpoint, settings) : fetchTransport;
    return { endpoint, isConfigured, transport, fetchTransport, avoidUntilMs: 0 };
  }

  /** Replaces the nodes that are not configured with the members that a response from `source` lists. */
  #learnMembers(source: Node, response: WireResponse): void {
    const members = response.header("tallykeep-members");
    if (members === null) return;
    this.#standbys = response.header("tallykeep-standbys")?.split(",", MEMBERS_MAX) ?? [];
    if (members === this.#members) return;
    this.#members = members;
    // A client never leaves TLS, even if a proxy terminates it.
    const scheme = new URL(source.endpoint).protocol;
    const isNew = (url: string) => url.startsWith(scheme) && !this.settings.endpoints.includes(url);
    const urls = members.split(",", MEMBERS_MAX).filter((url) => isNew(url) && URL.canParse(url));
    this.#nodes = [...this.#configured, ...urls.map((url) => this.#createNode(url, false))];
  }

  /** Selects the node for the next call: the one that has just responded if it is the leader, or else the next voter. */
  #selectFirst({ endpoint }: Node, isLeader: boolean): void {
    const index = this.#nodes.findIndex((node) => node.endpoint === endpoint);
    // The other members may be unreachable from here, so they are searched only if an endpoint has failed.
    const searched = this.#configured.some((node) => node.avoidUntilMs > 0) ? this.#nodes : this.#configured;
    this.#first = isLeader && index >= 0 ? index : this.#findVoter(searched, index + 1);
  }

  /** Returns the index of the first voter from `start` on, wrapping around, or 0 if there are only standbys. */
  #findVoter(nodes: readonly Node[], start: number): number {
    const indexes = nodes.map((_, offset) => (start + offset) % nodes.length);
    return indexes.find((index) => !this.#standbys.includes(nodes[index]!.endpoint)) ?? 0;
  }

  /** Returns the standbys, except one that has become the first node by responding as the leader. */
  #findStandbys(): Node[] {
    return this.#nodes.filter(({ endpoint }, index) => index !== this.#first && this.#standbys.includes(endpoint));
  }

  #orderNodes(standbys: readonly Node[]): Node[] {
    const nowMs = performance.now();
    const rank = (node: Node) => (standbys.includes(node) ? 2 : nowMs < node.avoidUntilMs ? 1 : 0);
    const nodes = this.#nodes.map((_, index, all) => all[(this.#first + index) % all.length]!);
    return nodes.some(rank) ? nodes.sort((a, b) => rank(a) - rank(b)) : nodes;
  }
}

/** Builds the requests of one binding. */
export class BindingRoute {
  readonly cluster: Cluster;
  /** The query string that selects the binding on routes that name no object, such as `/check`. */
  readonly query: string;
  /** Logs the failed calls of the binding's stubs. */
  readonly failures = new FailureLog("a call to an object failed", "calls to objects failed");
  /** Logs the stubs' configuration errors. They have their own log, because a successful call does not end them. */
  readonly configurationErrors = new FailureLog(`a call to an object ${NO_EFFECT}`, `calls to objects ${NO_EFFECT}`);
  readonly #script: string | undefined;

  constructor(cluster: Cluster, name: string, scriptName: string | undefined) {
    this.cluster = cluster;
    this.query = `?binding=${encodeURIComponent(name)}`;
    this.#script = scriptName && encodeURIComponent(scriptName);
  }

  /** Adds the headers of every request. A request keeps its token, because an idempotency key belongs to its token. */
  buildHeaders(own: WireRequest["headers"] = {}): WireRequest["headers"] {
    const headers: Record<string, string> = { ...own, "tallykeep-discover": "true" };
    if (this.cluster.token !== undefined) headers.authorization = `Bearer ${this.cluster.token}`;
    if (this.#script) headers["tallykeep-script"] = this.#script;
    return headers;
  }

  /**
   * Builds a POST request with a JSON body and an `Idempotency-Key`.
   * @throws {TypeError} if the caller's key is invalid.
   */
  buildPost(path: string, body: string, { idempotencyKey, retryMs }: PostOptions = {}): WireRequest {
    const key = idempotencyKey === undefined ? this.cluster.newIdempotencyKey(retryMs) : quoteKey(idempotencyKey);
    const own = { "content-type": "application/json", "idempotency-key": key };
    return { method: "POST", path: path + this.query, headers: this.buildHeaders(own), body };
  }

  /** Builds the request of a batch from the comma-separated JSON of its items and, if they have their own, of their keys. */
  buildBatch(
    kind: BatchKind,
    items: string,
    options: PostOptions & { itemKeys?: string | undefined } = {},
  ): WireRequest {
    const keys = options.itemKeys === undefined ? "" : `,"idempotencyKeys":[${options.itemKeys}]`;
    return this.buildPost(BATCH_PATHS[kind], `{"${kind}":[${items}]${keys}}`, options);
  }

  /** Sends a single GET request. See {@link Cluster.send}. */
  get(route: string, parameters: URLSearchParams, needsResponse = false, waitMs = 0): Promise<WireResponse> {
    const path = `${route}${this.query}&${parameters}`;
    return this.cluster.send({ method: "GET", path, headers: this.buildHeaders(), needsResponse, waitMs });
  }

  /** Like {@link get}, but parses the response. Undefined values of `query` are omitted. */
  async read(path: string, query: object = {}): Promise<Reply> {
    const parameters = new URLSearchParams(Object.entries(query).filter(([, value]) => value !== undefined));
    const { status, text, response } = await this.get(path, parameters);
    return parseReply({ status, text: (await response?.text()) ?? text });
  }

  /** Sends `body` as JSON in a single POST request. See {@link Cluster.send}. */
  async post(path: string, body: object, idempotencyKey?: string): Promise<Reply> {
    return parseReply(await this.cluster.send(this.buildPost(path, JSON.stringify(body), { idempotencyKey })));
  }
}

/** Formats a key as an RFC 9651 string. For printable ASCII, its escapes are those of JSON. */
export function quoteKey(key: string): string {
  if (typeof key === "string" && /^[ -~]{1,255}$/.test(key)) return JSON.stringify(key);
  throw new TypeError("idempotencyKey must be a string of 1 to 255 printable ASCII characters");
}
