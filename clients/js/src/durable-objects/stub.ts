/** A stub: it represents an object here, and sends it requests. */

import type { Cluster } from "../transport/cluster.js";
import { type DurableObjectId, define, notOfType, presentAs } from "./id.js";
import { wireRequest } from "./request.js";

/** Cloudflare's `DurableObjectStub` of an object that is called with `fetch`. */
export interface DurableObjectStub {
  readonly id: DurableObjectId;
  /** The name that `id` was made from, if it was made from one. */
  readonly name?: string;
  /**
   * Sends a request to the object. The path and the query of the URL select what is asked. Its
   * scheme, host, user and fragment are ignored, but it must have a scheme and a host.
   *
   * Returns every answer with a status below 500, such as a 400 or the 429 of a refused check. A
   * body may have up to 1 MiB. Streams are read completely before they are sent.
   *
   * @throws {TypeError} for arguments that are not a valid request, as workerd does.
   * @throws {TallykeepError} if no node answered in time, the answer is a 5xx, the token exceeds
   * its rate limit (429 `token_rate_limited`), or the body is a stream that did not arrive in time.
   * @throws the signal's reason, if it is aborted.
   */
  fetch(input: string | URL | Request, init?: RequestInit): Promise<Response>;
  /** Exists for Cloudflare's types. @throws {Error} always: these objects accept no sockets. */
  connect(address: unknown, options?: unknown): never;
}

/** Code sees the class name `DurableObject`, as in workerd. */
export class ObjectStub implements DurableObjectStub {
  declare readonly id: DurableObjectId;
  declare readonly name?: string;
  readonly #path: string;
  readonly #cluster: Cluster;

  constructor(id: DurableObjectId, path: string, cluster: Cluster) {
    define(this, "name", id.name);
    define(this, "id", id);
    this.#path = path;
    this.#cluster = cluster;
  }

  async fetch(input: string | URL | Request, init?: RequestInit): Promise<Response> {
    if (arguments.length === 0) throw notOfType("fetch", "Fetcher", 1, "Request or string");
    const request = await wireRequest(input, init, this.#cluster);
    const response = (await this.#cluster.send({ ...request, path: this.#path + request.path })).response!;
    // The URL of the caller, as in workerd, and not that of a node.
    Object.defineProperty(response, "url", { value: request.url, configurable: true });
    return response;
  }

  connect(): never {
    throw new Error("tallykeep objects take requests, not sockets.");
  }

  static {
    presentAs(this, "DurableObject");
  }
}
