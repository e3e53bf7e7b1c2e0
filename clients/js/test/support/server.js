/** Serves application.js with the runtime's own HTTP server. Prints the port, and stops when stdin is closed. */

import { createServer } from "node:http";
import process from "node:process";

import { handle } from "./application.js";

const hostname = "127.0.0.1";
/** Drops the second argument that the HTTP server passes, because `handle` would mistake it for a Worker's `ctx`. */
const respond = (request) => handle(request);
const printPort = ({ port }) => console.log(`${port}`);

/** Starts the server, and returns a function that stops it. */
function serve() {
  if (globalThis.Deno) {
    const server = Deno.serve({ hostname, port: 0, onListen: printPort }, respond);
    return () => server.shutdown();
  }
  if (globalThis.Bun) {
    const server = Bun.serve({ hostname, port: 0, idleTimeout: 0, fetch: respond });
    printPort(server);
    return () => server.stop(true);
  }
  const server = createServer(async (request, response) => {
    const init = request.method === "POST" ? { method: "POST", body: request, duplex: "half" } : {};
    const result = await respond(new Request(`http://${hostname}${request.url}`, init));
    response.writeHead(result.status).end(await result.text());
  });
  server.listen(0, hostname, () => printPort(server.address()));
  return () => server.close();
}

process.stdin.on("end", serve()).resume();
