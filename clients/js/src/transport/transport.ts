/** The interface for sending one request to one node. `#transport` in package.json selects the implementation. */

/** Maximum size of a buffered response. A query page contains up to 16 MiB of entries. */
export const RESPONSE_BYTES_MAX = 64 * 1024 * 1024;
/** The reason with which a `fetch` is aborted at its deadline. */
export const TIMEOUT = new Error("the call has timed out");

/** A request that can be sent any number of times. */
export interface WireRequest {
  readonly method: string;
  /** The URL path, including the query string. */
  readonly path: string;
  /** The request headers, keyed by lowercase name. */
  readonly headers: Readonly<Record<string, string>>;
  readonly body?: string | Uint8Array<ArrayBuffer> | undefined;
  /** Whether the result must include a `Response` object. */
  readonly needsResponse?: boolean;
  /** How long a node may hold a long poll, in addition to the client's timeout. A long poll is not hedged. */
  readonly waitMs?: number;
  /** Aborts the call, including a streamed response body. */
  readonly signal?: AbortSignal | undefined;
  /** Set once any attempt has ended without showing whether the cluster has applied the request. */
  mayBeApplied?: true;
  /** Whether many requests of its queue are in flight. Only such a request may have to wait for a connection. */
  isInBurst?: boolean;
}

/** A node's HTTP response, with any status. */
export interface WireResponse {
  readonly status: number;
  /** The body, or an empty string if the body is streamed. */
  readonly text: string;
  /** The `Response` object. Only the `fetch` transport creates one. */
  readonly response?: Response;
  /** Returns the value of a header, or null if it is missing. `name` must be lowercase. */
  header(name: string): string | null;
}

/** A request in flight. `result` rejects if the node is unreachable, or the connection breaks. */
export interface Attempt {
  /** Returns when the node last responded to a request ahead of this one. The hedge delay restarts then. */
  readonly advancedAtMs?: () => number;
  readonly result: Promise<WireResponse>;
  /** After a timeout, the node's idle connections are closed too, because a firewall may have dropped them all. */
  cancel(isTimeout: boolean): void;
  /** Returns true if the request has certainly not left this process, because no connection was established. */
  isUnsent(): boolean;
}

/** Sends requests to one node. */
export type Transport = (request: WireRequest) => Attempt;
