/** A stub is the local proxy that sends requests to an object. */

import { parseReply, replyError, TallykeepError } from "../error.js";
import type { BindingRoute } from "../transport/cluster.js";
import { type DurableObjectId, defineReadOnly, argumentTypeError, setClassName } from "./id.js";
import { buildStubRequest } from "./request.js";

/** Cloudflare's `DurableObjectStub`, for an object that is called with `fetch`. */
export interface DurableObjectStub {
  readonly id: DurableObjectId;
  /** The name from which `id` was derived, if any. */
  readonly name?: string;
  /**
   * Sends a request to the object. The path and the query of the URL select the operation. Its scheme, host, user and
   * fragment are ignored, but it must have a scheme and a host.
   *
   * Returns the object's response, such as a 400 or the 429 of a denied check. A body may be up to 1 MiB. Streams are
   * read completely before they are sent.
   *
   * @throws {TypeError} for arguments that are not a valid request, as workerd does.
   * @throws {TallykeepError} if no node responded in time, the response is a 5xx, the token exceeds its rate limit (429
   * `token_rate_limited`), or the body is a stream that did not arrive in time. Also for a configuration error: a 401,
   * a 403, an untrusted certificate, or plain HTTP on a TLS port. Failed calls are logged, because the guide's `catch`
   * would hide them.
   * @throws the signal's reason, if the signal is aborted.
   */
  fetch(input: string | URL | Request, init?: RequestInit): Promise<Response>;
  /**
   * Exists only for compatibility with Cloudflare's types.
   * @throws {Error} always, because these objects do not accept sockets.
   */
  connect(address: unknown, options?: unknown): never;
}

/**
 * Implements the interface of Cloudflare's `DurableObject`. Its class name at run time is `DurableObject`, as in
 * workerd.
 */
export class ObjectStub implements DurableObjectStub {
  declare readonly id: DurableObjectId;
  declare readonly name?: string;
  readonly #path: string;
  readonly #route: BindingRoute;

  constructor(id: DurableObjectId, path: string, route: BindingRoute) {
    defineReadOnly(this, "name", id.name);
    defineReadOnly(this, "id", id);
    this.#path = path;
    this.#route = route;
  }

  async fetch(input: string | URL | Request, init?: RequestInit): Promise<Response> {
    if (arguments.length === 0) throw argumentTypeError("fetch", "Fetcher", 1, "Request or string");
    const { cluster, failures } = this.#route;
    const request = await buildStubRequest(input, init, cluster);
    const headers = this.#route.buildHeaders(request.headers);
    try {
      const result = await cluster.send({ ...request, headers, path: this.#path + request.path });
      // Cloudflare's objects never send these, so callers would mistake them for a decision.
      if (result.status === 401 || result.status === 403) throw replyError("call", parseReply(result));
      failures.recordSuccess();
      // Report the caller's URL, as workerd does, rather than the node's URL.
      return Object.defineProperty(result.response!, "url", { value: request.url, configurable: true });
    } catch (error) {
      if (error instanceof TallykeepError) failures.recordFailure(error);
      throw error;
    }
  }

  connect(): never {
    throw new Error("tallykeep objects do not accept socket connections.");
  }

  static {
    setClassName(this, "DurableObject");
  }
}
