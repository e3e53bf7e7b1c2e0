/**
 * The `fetch` transport, used in Workers and browsers, with the `fetch` option, and when a caller needs a `Response`.
 */

import type { Settings } from "../options.js";
import { readBounded } from "../util/bytes.js";
import { HAS_NODE_APIS } from "../util/platform.js";
import { RESPONSE_BYTES_MAX, TIMEOUT, type WireResponse, type Transport, type WireRequest } from "./transport.js";

/** How Node.js, Bun and Deno report that no connection was established. Other platforms hide the cause. */
const NOT_CONNECTED = /ECONNREFUSED|ConnectionRefused|ENOTFOUND|EAI_AGAIN|CONNECT_TIMEOUT|client error \(Connect\)/;

declare const Deno: { createHttpClient(options: { caCerts: string[]; http2: boolean }): unknown } | undefined;

/**
 * Returns a `fetch` that trusts the CA certificates in a PEM text. Deno and Bun each have an option for that. Other
 * platforms ignore it, because their own configuration decides whom they trust. Without `ca`, the platform's
 * own `fetch` is used.
 */
export function createFetch(ca: string | undefined): typeof fetch | undefined {
  if (ca === undefined) return undefined;
  // With HTTP/2, all queues would compete for the streams of one connection.
  const trust =
    typeof Deno === "undefined" ? { tls: { ca } } : { client: Deno.createHttpClient({ caCerts: [ca], http2: false }) };
  return (url, init) => fetch(url, { ...init, ...trust });
}

/** Creates a transport to one node. */
export function connect(endpoint: string, { fetch: send }: Settings): Transport {
  return (request) => {
    const controller = new AbortController();
    const result = exchange(endpoint, request, controller, send ?? fetch);
    let failure = "";
    result.catch((error) => (failure = `${(error?.cause ?? error)?.code ?? error?.cause ?? error}`));
    const cancel = (isTimeout: boolean) => controller.abort(isTimeout ? TIMEOUT : undefined);
    return { result, cancel, isUnsent: () => NOT_CONNECTED.test(failure) };
  };
}

async function exchange(
  endpoint: string,
  { method, path, headers, body, signal, needsResponse }: WireRequest,
  controller: AbortController,
  send: typeof fetch,
): Promise<WireResponse> {
  // On a fast network, gzip slows an export down: Node.js needs over three times as much CPU time to read it.
  if (HAS_NODE_APIS && method === "GET") headers = { ...headers, "accept-encoding": "identity" };
  // Nodes never redirect, and the token must not be sent to another server.
  const init = { method, headers, body: body ?? null, redirect: "manual", signal: controller.signal } as const;
  const fetched = await send(endpoint + path, init);
  const { status } = fetched;
  // A browser reports a redirect with the status 0.
  if (status === 0) throw new TypeError("the response is a redirect");
  const header = (name: string) => fetched.headers.get(name);
  if (fetched.body === null) return { status, header, text: "", response: copyResponse(fetched, null) };
  if (method === "GET" && status === 200) {
    signal?.addEventListener("abort", () => controller.abort(signal.reason), { once: true });
    // The pipe locks the stream. Otherwise Node.js would cancel it when `fetched` is garbage-collected.
    const stream = fetched.body.pipeThrough(new TransformStream());
    return { status, header, text: "", response: copyResponse(fetched, stream) };
  }
  // A response that is interrupted here counts as a failed attempt, which is retried transparently.
  const bytes = await readBounded(fetched.body, RESPONSE_BYTES_MAX);
  const text = new TextDecoder().decode(bytes);
  return needsResponse ? { status, header, text, response: copyResponse(fetched, bytes) } : { status, header, text };
}

/** Copies a response for the caller of a stub, without the node's URL. */
function copyResponse(fetched: Response, body: BodyInit | null): Response {
  const { status, statusText } = fetched;
  const headers = new Headers(fetched.headers);
  // A Worker may pass the response on to its own users.
  headers.delete("tallykeep-members");
  headers.delete("tallykeep-standbys");
  if (headers.has("content-encoding")) {
    // `fetch` has decompressed the body.
    headers.delete("content-encoding");
    headers.delete("content-length");
  }
  return new Response(body, { status, statusText, headers });
}
