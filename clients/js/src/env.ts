/**
 * The parts of `env` that the guide's functions use. They use only the namespace methods that the guide's code uses,
 * so they also work with Cloudflare's own bindings.
 */

import { type Reply, parseReply, TallykeepError, timeoutError } from "./error.js";
import { DEFAULT_TIMEOUT_MS } from "./options.js";
import { startTimer } from "./util/platform.js";

/** A namespace of objects that are called with `fetch`. */
export interface FetchNamespace {
  // These are methods rather than function-valued properties, so that Cloudflare's own types are assignable.
  idFromName(name: string): unknown;
  get(id: never): { fetch(input: string, init?: RequestInit): Promise<Response> };
}

/** An `env` that contains the guide's rate limiter binding. */
export interface RateLimiterEnv {
  RATE_LIMITER: FetchNamespace;
}

/** An `env` that contains the guide's audit log binding. */
export interface AuditLoggerEnv {
  AUDIT_LOGGER: FetchNamespace;
}

/** The part of a Worker's execution context that the client uses. */
export interface WaitUntil {
  waitUntil(promise: Promise<unknown>): void;
}

/**
 * Returns the binding `name` of `env`.
 * @throws {TypeError} if `env` or the binding is missing.
 */
export function requireNamespace<Name extends string>(env: Record<Name, FetchNamespace>, name: Name): FetchNamespace {
  const namespace = env?.[name];
  if (typeof namespace?.idFromName === "function") return namespace;
  throw new TypeError(`env has no ${name}: it must contain the bindings of durableObjects(…)`);
}

/**
 * Sends JSON to an object of a namespace that this package did not create, such as Cloudflare's own, as the guide's
 * client does.
 * @throws {TallykeepError} if no response arrives within the default timeout.
 */
export function postToObject(namespace: FetchNamespace, name: string, url: string, body: string): Promise<Reply> {
  const post = async () => {
    const stub = namespace.get(namespace.idFromName(name) as never);
    const response = await stub.fetch(url, { method: "POST", headers: { "Content-Type": "application/json" }, body });
    return parseReply({ status: response.status, text: await response.text() });
  };
  return new Promise((resolve, reject) => {
    const cancelTimer = startTimer(() => reject(timeoutError()), DEFAULT_TIMEOUT_MS);
    const fail = (cause: unknown) => {
      if (cause instanceof TallykeepError) reject(cause);
      else reject(new TallykeepError(`the object did not respond: ${String(cause)}`, { retryable: true, cause }));
    };
    void post().then(resolve, fail).finally(cancelTimer);
  });
}
