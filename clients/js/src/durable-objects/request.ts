/** Converts the arguments of a stub's `fetch` to a request for the nodes. */

import { readBounded } from "../util/bytes.js";
import { raceAbort } from "../util/platform.js";
import type { Cluster } from "../transport/cluster.js";
import { TallykeepError } from "../error.js";
import type { WireRequest } from "../transport/transport.js";

/** Maximum size of a body that is sent. The cluster itself accepts up to 1 MiB, and returns a 413 for larger bodies. */
const BODY_BYTES_MAX = 2 * 1024 * 1024;

/** A request as passed to a stub. Its path is relative to the object. */
export interface StubRequest extends WireRequest {
  /** The full URL, without its fragment. */
  readonly url: string;
}

/** Hop-by-hop headers, and headers that depend on the body. They are not forwarded. */
const NOT_FORWARDED = [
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

/** Methods that change nothing, so they may be retried without an idempotency key (RFC 9110, 9.2.1). */
const SAFE_METHODS = ["GET", "HEAD", "OPTIONS", "TRACE"];

/**
 * Builds a request from the arguments of `fetch`. Buffers the whole body, so that a retry can send the same bytes.
 *
 * @throws {TypeError} if the URL is relative or its scheme is not http or https, if the platform's `Request` rejects
 * the arguments, or if the body exceeds {@link BODY_BYTES_MAX}.
 * @throws {TallykeepError} if the body has not arrived within the timeout.
 * @throws the signal's reason, if the signal is aborted.
 */
export async function buildStubRequest(
  input: string | URL | Request,
  init: RequestInit | undefined,
  cluster: Cluster,
): Promise<StubRequest> {
  const url = parseUrl(input instanceof Request ? input.url : `${input}`);
  validateInit(input, init);
  // The fragment is not sent. The response's `url` keeps any credentials in the URL, but `Request` rejects them.
  url.hash = "";
  const callerUrl = url.href;
  url.username = "";
  url.password = "";
  const request = new Request(input instanceof Request ? input : url.href, toPlatformInit(init));
  const { method } = request;
  const headers = Object.fromEntries([...request.headers].filter(([name]) => !NOT_FORWARDED.includes(name)));
  if (!SAFE_METHODS.includes(method)) headers["idempotency-key"] ??= cluster.newIdempotencyKey();
  const signal = init?.signal ?? (input instanceof Request ? input.signal : undefined);
  const body = request.body === null ? undefined : await readBody(request.body, cluster.settings.timeoutMs, signal);
  return { url: callerUrl, path: url.pathname + url.search, method, headers, body, signal, needsResponse: true };
}

function parseUrl(text: string): URL {
  if (!URL.canParse(text)) throw new TypeError(`Invalid URL: ${text}`);
  const url = new URL(text);
  if (url.protocol !== "http:" && url.protocol !== "https:") {
    throw new TypeError(`Fetch API cannot load: ${text}`);
  }
  return url;
}

/** Adapts `init` for the platform's `Request` constructor. */
function toPlatformInit(init: RequestInit | undefined): RequestInit | undefined {
  // For `stub.fetch(url, request)`: spreading a `Request` would lose its properties, and it needs no additions.
  if (init instanceof Request) return init as unknown as RequestInit;
  // Node.js requires `duplex` with a stream, and workerd ignores it. The platform converts the common methods to
  // uppercase, except for `patch`.
  const options = { duplex: "half", ...init } as RequestInit;
  if (options.method !== undefined) options.method = options.method.toUpperCase();
  return options;
}

/**
 * Validates the method and the body.
 * @throws {TypeError} with workerd's message, where the platform's `Request` would throw its own.
 */
function validateInit(input: string | URL | Request, init: RequestInit | undefined): void {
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

function readBody(
  stream: ReadableStream<Uint8Array>,
  timeoutMs: number,
  signal: AbortSignal | undefined,
): Promise<Uint8Array<ArrayBuffer>> {
  const stop = new AbortController();
  const late = () => stop.abort(new TallykeepError("the request's body did not arrive in time", { retryable: false }));
  const timer = setTimeout(late, timeoutMs);
  const read = readBounded(stream, BODY_BYTES_MAX, stop.signal);
  return raceAbort(read, signal, () => stop.abort()).finally(() => clearTimeout(timer));
}
