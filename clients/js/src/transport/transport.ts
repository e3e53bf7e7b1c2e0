/** One request to one node. `#transport` of package.json chooses how a platform sends it. */

/** The most bytes of an answer that is read whole. A page of a query has up to 16 MiB of entries. */
export const ANSWER_BYTES_MAX = 64 * 1024 * 1024;

/** A request that can be sent any number of times. */
export interface WireRequest {
  readonly method: string;
  /** With its query. */
  readonly path: string;
  /** By their names in lower case. */
  readonly headers: Readonly<Record<string, string>>;
  readonly body?: string | Uint8Array<ArrayBuffer> | undefined;
  /** Whether the answer must have a `response`. */
  readonly needsResponse?: boolean;
  /** Ends the call, and an answer that is streamed. */
  readonly signal?: AbortSignal | undefined;
}

/** A node's answer, with any status. */
export interface Answer {
  readonly status: number;
  /** Empty if the body is streamed. */
  readonly text: string;
  /** Only `fetch` makes one. */
  readonly response?: Response;
  /** @param name In lower case. */
  header(name: string): string | null;
}

/** A request in flight. `answer` rejects if the node cannot be reached, or breaks off. */
export interface Attempt {
  readonly answer: Promise<Answer>;
  cancel(): void;
}

/** Sends requests to one node. */
export type Transport = (request: WireRequest) => Attempt;
