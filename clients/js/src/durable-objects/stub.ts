/** A stub is the local proxy that sends requests to an object. */

import { parseReply, replyError, TallykeepError } from "../error.js";
import type { BindingRoute } from "../transport/cluster.js";
import { type DurableObjectId, defineReadOnly, argumentTypeError, setClassName } from "./id.js";
import { buildStubRequest } from "./request.js";

/** The statuses with which a node rejects the path, the method or the body of a request. */
const NOT_UNDERSTOOD = [400, 404, 405, 413];
/** The codes of a 404 that reports missing data in response to a valid request. */
const MISSING_DATA = ["unknown_entry", "unknown_reservation"];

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
   * read completely before they are sent. If the node does not understand the path, the method or the body, the call is
   * also logged as a configuration error, because the caller may mistake the response for a decision.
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
 * workerd. As in workerd, a call of an unknown method is rejected with a `TypeError`. It is also logged.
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
      if (NOT_UNDERSTOOD.includes(result.status)) {
        // The query string is omitted, because it may come from the application's user.
        const error = replyError(`call ${request.method} ${request.path.split("?")[0]}`, parseReply(result));
        if (!MISSING_DATA.includes(error.code ?? "")) ObjectStub.logConfigurationError(this, error);
      }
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

  /** Logs a call that had no effect, because a caller that catches the error may allow the request. */
  protected static logConfigurationError(stub: ObjectStub, error: unknown): void {
    stub.#route.configurationErrors.recordFailure(error);
  }

  static {
    setClassName(this, "DurableObject");
    // Only a property that neither the stub nor its classes have reaches this proxy, so other calls are no slower.
    const get = (target: object, name: string | symbol, stub: ObjectStub) => {
      // `await` and `JSON.stringify` look for `then` and `toJSON` on every object.
      const isMethod = typeof name === "string" && !(name in target) && name !== "then" && name !== "toJSON";
      if (!isMethod || !(#route in stub)) return Reflect.get(target, name, stub);
      return async () => {
        const error = new TypeError(`The RPC receiver does not implement the method "${name}".`);
        ObjectStub.logConfigurationError(stub, error);
        throw error;
      };
    };
    Object.setPrototypeOf(this.prototype, new Proxy({}, { get }));
  }
}
