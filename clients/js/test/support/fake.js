/** Fake nodes: small HTTP servers whose responses and failures the test controls. */

import { once } from "node:events";
import http from "node:http";

import { reservePorts } from "./ports.js";

/**
 * Starts a fake node. The node records each request as `{ method, path, headers, body }`, and calls
 * `handler(request, response, body)` to respond.
 */
export async function startFakeNode(context, handler) {
  const requests = [];
  const sockets = new Set();
  const server = http.createServer(async (request, response) => {
    const chunks = [];
    try {
      for await (const chunk of request) chunks.push(chunk);
    } catch {
      return; // The client disconnected.
    }
    const body = Buffer.concat(chunks).toString();
    const { method, url: path, headers } = request;
    requests.push({ method, path, headers, body });
    await handler(request, response, body);
  });
  server.on("connection", (socket) => {
    sockets.add(socket);
    socket.on("close", () => sockets.delete(socket));
  });
  // Reserve the port until the process exits. A client may keep retrying after its test has ended, and those requests
  // must not reach the fake node of another test.
  const [port] = await reservePorts(1);
  server.listen(port, "127.0.0.1");
  await once(server, "listening");
  const close = async () => {
    for (const socket of sockets) socket.destroy();
    if (!server.listening) return;
    server.close();
    await once(server, "close");
  };
  context.after(close);
  const endpoint = `http://127.0.0.1:${port}`;
  return { endpoint, requests, close, sockets };
}

/** Returns an endpoint that refuses connections. */
export async function deadEndpoint() {
  const [port] = await reservePorts(1);
  return `http://127.0.0.1:${port}`;
}

export function json(response, status, value, headers = {}) {
  response.writeHead(status, { "Content-Type": "application/json", ...headers });
  response.end(JSON.stringify(value));
}

/** Sends an error response in tallykeep's format (RFC 9457). */
export function problem(response, status, code, headers = {}) {
  const title = { 400: "Bad Request", 500: "Internal Server Error", 503: "Service Unavailable" }[status] ?? "Error";
  const body = { type: "about:blank", title, status, detail: `detail of ${code}`, code, error: title };
  json(response, status, body, { "Content-Type": "application/problem+json", ...headers });
}

/** Starts a fake node that serves batches of checks. `decide(check)` returns a result, or an error with a `status`. */
export function startCheckNode(context, decide, extraFields = () => ({})) {
  return startFakeNode(context, async (_, response, body) => {
    const { checks } = JSON.parse(body);
    const results = await Promise.all(checks.map(decide));
    json(response, 200, {
      results: results.map((result) => ({ status: result.allowed ? 200 : 429, ...result })),
      ...extraFields(checks),
    });
  });
}

/** The response body of an allowed `POST /check`. */
export const ALLOWED = { allowed: true, remaining: 95, resetTime: 1634567890000 };
/** The result that a client returns for {@link ALLOWED}. */
export const COUNTED = { ...ALLOWED, counted: true };
