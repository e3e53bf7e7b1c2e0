/** The Node.js transport. undici's `dispatch` uses far less CPU than `fetch`, and a third less than `node:http`. */

import { once } from "node:events";
import { Agent as HttpsAgent } from "node:https";
import { Readable } from "node:stream";
import { createSecureContext } from "node:tls";

// Importing "undici" itself would replace the dispatcher of the program's own `fetch`.
import buildConnector from "undici/lib/core/connect.js";
import Pool from "undici/lib/dispatcher/pool.js";

import type { Settings } from "../options.js";
import { RESPONSE_BYTES_MAX, TIMEOUT, type WireResponse, type Transport } from "./transport.js";

// An `import` would evaluate the module's `WebSocket`, which sets the dispatcher of the program's own `fetch`.
const { Agent: HttpAgent, request } = process.getBuiltinModule("node:http");

const OPTIONS = {
  // With HTTP/2, all queues would compete for the streams of one connection.
  allowH2: false,
  // A node closes idle connections after 75 s, and most proxies after 60 s. Idle connections do not keep the process
  // alive.
  keepAliveTimeout: 30_000,
  // A call has its own deadline.
  headersTimeout: 0,
  bodyTimeout: 0,
  maxResponseSize: RESPONSE_BYTES_MAX,
};
/**
 * How many attempts of bursts may open a TLS connection to a node at once. The others wait for a connection, because
 * their handshakes would block the event loop until calls time out.
 */
const HANDSHAKES_MAX = 4;
/** The statuses with which a `Response` must not have a body. */
const NULL_BODY_STATUSES = [204, 205, 304];

/**
 * Returns the subset of `fetch` that the `fetch` transport uses. With `ca`, it trusts only the certificates in that PEM
 * text. The built-in `fetch` cannot replace its connections after a timeout, and keeps a dead HTTP/2 session for minutes.
 */
export function createFetch(ca: string | undefined): typeof fetch {
  const pooling = { keepAlive: true, timeout: OPTIONS.keepAliveTimeout };
  const agents = { http: new HttpAgent(pooling), https: new HttpsAgent({ ...pooling, ca }) };
  return async (url, { method, headers, body, signal } = {}) => {
    const agent = String(url).startsWith("https:") ? agents.https : agents.http;
    const options = { agent, method, headers: { ...(headers as object), "accept-encoding": "identity" } };
    const sent = request(String(url), { ...options, signal: signal! }).end(body);
    // An error after the response has begun also fails its stream.
    sent.on("error", () => {
      if (signal?.reason === TIMEOUT) for (const socket of Object.values(agent.freeSockets).flat()) socket?.destroy();
    });
    const [response] = await once(sent, "response");
    const init = { status: response.statusCode, statusText: response.statusMessage, headers: response.headers };
    if (method === "HEAD" || NULL_BODY_STATUSES.includes(init.status)) {
      response.resume();
      return new Response(null, init);
    }
    const stream = Readable.toWeb(response) as ReadableStream;
    // A proxy may compress regardless. The signal makes an aborted stream fail with its reason.
    const isCompressed = response.headers["content-encoding"] === "gzip";
    const decoder = isCompressed ? new DecompressionStream("gzip") : new TransformStream();
    return new Response(stream.pipeThrough(decoder, { signal: signal! }), init);
  };
}

export function connect(endpoint: string, { ca }: Settings): Transport {
  const { origin } = new URL(endpoint);
  const prefix = endpoint.slice(origin.length);
  // Otherwise, each connection would build its own context, which is slow when a flood opens many.
  const open = buildConnector({ allowH2: OPTIONS.allowH2, secureContext: createSecureContext({ ca }) });
  const connecting = new Set<ReturnType<typeof open>>();
  const awaited = new Set<Promise<WireResponse>>();
  const connectSocket = (...[options, callback]: Parameters<typeof open>) => {
    const socket = open(options, (...outcome) => {
      connecting.delete(socket);
      callback(...outcome);
    });
    connecting.add(socket);
  };
  const createPool = () =>
    new Pool(origin, { ...OPTIONS, connect: connectSocket }).on("connect", () => setImmediate(dispatchWaiting));
  let pool = createPool();
  const spareMax = origin.startsWith("https:") ? HANDSHAKES_MAX : Infinity;
  /** The functions that dispatch the awaited attempts that the pool does not have yet. */
  const waiting = new Set<() => void>();
  let respondedAtMs = 0;
  const dispatchWaiting = () => {
    for (const dispatch of waiting) {
      if (awaited.size - waiting.size >= pool.stats.connected + spareMax) return;
      waiting.delete(dispatch);
      dispatch();
    }
  };
  return ({ method, path, headers, body = null, isInBurst }) => {
    let isCancelled = false;
    let abort: (() => void) | undefined;
    let send: () => void;
    let advancedAtMs: number | undefined;
    let usedPool: Pool | undefined;
    const dispatch = () => {
      usedPool = pool;
      advancedAtMs = respondedAtMs;
      send();
    };
    const result = new Promise<WireResponse>((resolve, reject) => {
      const chunks: Buffer[] = [];
      let status = 0;
      let fields: Record<string, string | string[] | undefined>;
      send = () =>
        pool.dispatch(
          { method: method as "POST", path: prefix + path, headers, body },
          {
            onRequestStart(controller) {
              abort = () => controller.abort(new Error("the attempt was cancelled"));
              if (isCancelled) abort();
            },
            onResponseStart(_, statusCode, responseHeaders) {
              status = statusCode;
              respondedAtMs = performance.now();
              fields = responseHeaders;
            },
            onResponseData(_, chunk) {
              chunks.push(chunk);
            },
            onResponseEnd() {
              const text = (chunks.length === 1 ? chunks[0]! : Buffer.concat(chunks)).toString();
              resolve({ status, text, header: (name) => firstValue(fields[name]) });
            },
            onResponseError: (_, error) => reject(error),
          },
        );
    });
    const end = () => {
      awaited.delete(result);
      waiting.delete(dispatch);
      // The pool frees a connection only after the current turn of the event loop.
      if (waiting.size > 0) setImmediate(dispatchWaiting);
      // A socket that is still connecting keeps the process alive, even after `unref`.
      if (awaited.size === 0) for (const socket of connecting) socket.destroy(new Error("no longer needed"));
    };
    awaited.add(result);
    if (isInBurst) waiting.add(dispatch);
    else dispatch();
    dispatchWaiting();
    result.then(end, end);
    const cancel = (isTimeout: boolean) => {
      isCancelled = true;
      abort?.();
      if (isTimeout && usedPool === pool) {
        // undici cannot close only the idle connections. A closed pool still completes its requests.
        pool.close(() => {});
        pool = createPool();
      }
      end();
    };
    return { result, cancel, isUnsent: () => abort === undefined, advancedAtMs: () => advancedAtMs ?? respondedAtMs };
  };
}

/** Returns the first value of a header, or null if it is missing. */
function firstValue(values: string | string[] | undefined): string | null {
  return (Array.isArray(values) ? values[0] : values) ?? null;
}
