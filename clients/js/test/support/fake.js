/** Small HTTP servers that fail in chosen ways. */

import { once } from "node:events";
import http from "node:http";

import { freePorts } from "./ports.js";

/**
 * A node that answers with `answer(request, response, body)`, and records its requests:
 * `{ method, path, headers, body }`.
 */
export async function fakeNode(context, answer) {
  const requests = [];
  const sockets = new Set();
  const server = http.createServer(async (request, response) => {
    const chunks = [];
    try {
      for await (const chunk of request) chunks.push(chunk);
    } catch {
      return; // The client went away.
    }
    const body = Buffer.concat(chunks).toString();
    const { method, url: path, headers } = request;
    requests.push({ method, path, headers, body });
    await answer(request, response, body);
  });
  server.on("connection", (socket) => {
    sockets.add(socket);
    socket.on("close", () => sockets.delete(socket));
  });
  server.listen(0, "127.0.0.1");
  await once(server, "listening");
  const close = async () => {
    for (const socket of sockets) socket.destroy();
    if (!server.listening) return;
    server.close();
    await once(server, "close");
  };
  context.after(close);
  const endpoint = `http://127.0.0.1:${server.address().port}`;
  return { endpoint, requests, close, sockets };
}

/** An endpoint where nobody listens. */
export async function deadEndpoint() {
  const [port] = await freePorts(1);
  return `http://127.0.0.1:${port}`;
}

export function json(response, status, value, headers = {}) {
  response.writeHead(status, { "Content-Type": "application/json", ...headers });
  response.end(JSON.stringify(value));
}

/** An error in tallykeep's format (RFC 9457). */
export function problem(response, status, code, headers = {}) {
  const title = { 400: "Bad Request", 500: "Internal Server Error", 503: "Service Unavailable" }[status] ?? "Error";
  const body = { type: "about:blank", title, status, detail: `detail of ${code}`, code, error: title };
  json(response, status, body, { "Content-Type": "application/problem+json", ...headers });
}

/** A node that answers each check of a batch with `decide(check)`: a result, or a problem with its `status`. */
export function checkingNode(context, decide, more = () => ({})) {
  return fakeNode(context, async (_, response, body) => {
    const { checks } = JSON.parse(body);
    const results = await Promise.all(checks.map(decide));
    json(response, 200, {
      results: results.map((one) => ({ status: one.allowed ? 200 : 429, ...one })),
      ...more(checks),
    });
  });
}

/** An answer to `POST /check`. */
export const ALLOWED = { allowed: true, remaining: 95, resetTime: 1634567890000 };
/** The result that a client returns for {@link ALLOWED}. */
export const COUNTED = { ...ALLOWED, counted: true };
