/** Converts a call of `fetch` to a request to the nodes. */

import { readBounded } from "../util/bytes.js";
import type { Cluster } from "../transport/cluster.js";
import { TallykeepError } from "../error.js";
import type { WireRequest } from "../transport/transport.js";

/** The cluster accepts up to 1 MiB, and answers 413 to more. A body over this limit is not sent. */
const BODY_BYTES_MAX = 2 * 1024 * 1024;

/** A request as a stub got it. Its path is relative to the object. */
export interface AskedRequest extends WireRequest {
  /** The whole URL, without its fragment. */
  readonly url: string;
}

/** Headers that belong to a connection or depend on the body. They are not forwarded. */
const NOT_PASSED_ON = [
  "connection",
  "content-length",
  "expect",
  "host",
  "keep-alive",
  "proxy-connection",
  "te",
  "trailer",
  "transfer-encoding",
  "upgrade",
];

/** Methods that change nothing, so they may be retried without a key (RFC 9110, 9.2.1). */
const SAFE_METHODS = ["GET", "HEAD", "OPTIONS", "TRACE"];

/**
 * Reads the arguments of `fetch`, with the whole body, so that another node can be sent the same bytes.
 *
 * @throws {TypeError} for a URL that is relative or of a scheme other than http and https, for what
 * the platform's `Request` refuses, and for a body over {@link BODY_BYTES_MAX}.
 * @throws {TallykeepError} if the body has not arrived within the timeout.
 * @throws the signal's reason, if it is aborted.
 */
export async function wireRequest(
  input: string | URL | Request,
  init: RequestInit | undefined,
  cluster: Cluster,
): Promise<AskedRequest> {
  const url = parse(input instanceof Request ? input.url : `${input}`);
  checkInit(input, init);
  // The fragment is not sent. The answer's `url` keeps a user in the URL, but `Request` refuses it.
  url.hash = "";
  const asked = url.href;
  url.username = "";
  url.password = "";
  const request = new Request(input instanceof Request ? input : url.href, platformInit(init));
  const { method } = request;
  const headers = Object.fromEntries([...request.headers].filter(([name]) => !NOT_PASSED_ON.includes(name)));
  if (!SAFE_METHODS.includes(method)) headers["idempotency-key"] ??= cluster.newKey();
  const signal = init?.signal ?? (input instanceof Request ? input.signal : undefined);
  const body = request.body === null ? undefined : await readBody(request.body, cluster.settings.timeoutMs, signal);
  return { url: asked, path: url.pathname + url.search, method, headers, body, signal, needsResponse: true };
}

function parse(text: string): URL {
  let url: URL;
  try {
    url = new URL(text);
  } catch {
    throw new TypeError(`Invalid URL: ${text}`);
  }
  if (url.protocol !== "http:" && url.protocol !== "https:") {
    throw new TypeError(`Fetch API cannot load: ${text}`);
  }
  return url;
}

/** The `init` of the platform's `Request`. */
function platformInit(init: RequestInit | undefined): RequestInit | undefined {
  // `stub.fetch(url, request)`: a spread would lose the members of a Request. It has all of them.
  if (init instanceof Request) return init as unknown as RequestInit;
  // Node requires `duplex` with a stream, and workerd ignores it. Of the usual methods, the
  // platform does not convert `patch` to upper case.
  const options = { duplex: "half", ...init } as RequestInit;
  if (options.method !== undefined) options.method = options.method.toUpperCase();
  return options;
}

/**
 * Throws workerd's errors for what every platform's `Request` refuses with its own.
 * @throws {TypeError}
 */
function checkInit(input: string | URL | Request, init: RequestInit | undefined): void {
  const method = init?.method ?? (input instanceof Request ? input.method : "GET");
  if (!/^[!#$%&'*+.^_`|~\w-]+$/.test(method)) {
    throw new TypeError(`Invalid HTTP method string: ${method}`);
  }
  const hasBody = init?.body !== undefined && init.body !== null;
  if (hasBody && /^(GET|HEAD)$/i.test(method)) {
    throw new TypeError("Request with a GET or HEAD method cannot have a body.");
  }
  if (!hasBody && input instanceof Request && input.bodyUsed) {
    throw new TypeError("Cannot reconstruct a Request with a used body.");
  }
}

async function readBody(
  stream: ReadableStream<Uint8Array>,
  timeoutMs: number,
  signal: AbortSignal | undefined,
): Promise<Uint8Array<ArrayBuffer>> {
  const stop = new AbortController();
  const late = () => stop.abort(new TallykeepError("the request's body did not come in time", { retryable: false }));
  const timer = setTimeout(late, timeoutMs);
  const abort = () => stop.abort(signal?.reason);
  if (signal?.aborted) abort();
  signal?.addEventListener("abort", abort, { once: true });
  try {
    return await readBounded(stream, BODY_BYTES_MAX, stop.signal);
  } finally {
    clearTimeout(timer);
    signal?.removeEventListener("abort", abort);
  }
}
