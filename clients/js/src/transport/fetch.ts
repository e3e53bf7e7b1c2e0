/** The transport of Workers and browsers, of the option `fetch`, and of callers that need a `Response`. */

import { readBounded } from "../util/bytes.js";
import { ANSWER_BYTES_MAX, type Answer, type Transport, type WireRequest } from "./transport.js";

/** @param send Instead of the platform's `fetch`. */
export function connect(endpoint: string, send?: typeof fetch): Transport {
  return (request) => {
    const controller = new AbortController();
    return { answer: exchange(endpoint, request, controller, send ?? fetch), cancel: () => controller.abort() };
  };
}

async function exchange(
  endpoint: string,
  { method, path, headers, body, signal, needsResponse }: WireRequest,
  controller: AbortController,
  send: typeof fetch,
): Promise<Answer> {
  // No node redirects, and another server must not get the token.
  const init = { method, headers, body: body ?? null, redirect: "manual", signal: controller.signal } as const;
  const fetched = await send(endpoint + path, init);
  const { status } = fetched;
  // A browser reports a redirect with the status 0.
  if (status === 0) throw new TypeError("the answer is a redirect");
  const header = (name: string) => fetched.headers.get(name);
  if (fetched.body === null) return { status, header, text: "", response: renewed(fetched, null) };
  if (method === "GET" && status === 200) {
    signal?.addEventListener("abort", () => controller.abort(signal.reason), { once: true });
    // The pipe locks the stream. Otherwise Node would cancel it when `fetched` is garbage-collected.
    return { status, header, text: "", response: renewed(fetched, fetched.body.pipeThrough(new TransformStream())) };
  }
  // An answer that breaks off here is a failed attempt, and the caller does not notice it.
  const bytes = await readBounded(fetched.body, ANSWER_BYTES_MAX);
  const text = new TextDecoder().decode(bytes);
  return needsResponse ? { status, header, text, response: renewed(fetched, bytes) } : { status, header, text };
}

/** A new response for the caller, as a stub returns it, without the node's URL. */
function renewed(fetched: Response, body: BodyInit | null): Response {
  const { status, statusText } = fetched;
  const headers = new Headers(fetched.headers);
  if (headers.has("content-encoding")) {
    // `fetch` has decompressed the body.
    headers.delete("content-encoding");
    headers.delete("content-length");
  }
  return new Response(body, { status, statusText, headers });
}
