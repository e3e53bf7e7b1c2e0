/**
 * The parts of `env` that the helpers use. They need no more of a namespace than the guide's code,
 * so they work with Cloudflare's own bindings too.
 */

import { type Reply, replyOf, TallykeepError, timeoutError } from "./error.js";
import { DEFAULT_TIMEOUT_MS } from "./options.js";
import { later } from "./util/platform.js";

/** A namespace of objects that are called with `fetch`. */
export interface FetchNamespace {
  // Methods and not function-valued members, so that Cloudflare's own types are assignable.
  idFromName(name: string): unknown;
  get(id: never): { fetch(input: string, init?: RequestInit): Promise<Response> };
}

/** An `env` with the guide's limiter. */
export interface RateLimiterEnv {
  RATE_LIMITER: FetchNamespace;
}

/** An `env` with the guide's audit log. */
export interface AuditLoggerEnv {
  AUDIT_LOGGER: FetchNamespace;
}

/** The part of a Worker's context that the helpers use. */
export interface WaitUntil {
  waitUntil(promise: Promise<unknown>): void;
}

/** @throws {TypeError} if `env` is missing or has no such binding. */
export function namespaceOf<Name extends string>(env: Record<Name, FetchNamespace>, name: Name): FetchNamespace {
  const namespace = env?.[name];
  if (typeof namespace?.idFromName === "function") return namespace;
  throw new TypeError(`env has no ${name}: it must have the bindings of durableObjects(…)`);
}

/**
 * Sends JSON to an object of a foreign namespace, such as Cloudflare's own, as the guide's client does.
 * @throws {TallykeepError} if no answer arrives within the default timeout.
 */
export function postToObject(namespace: FetchNamespace, name: string, url: string, body: string): Promise<Reply> {
  const post = async () => {
    const stub = namespace.get(namespace.idFromName(name) as never);
    const response = await stub.fetch(url, { method: "POST", headers: { "Content-Type": "application/json" }, body });
    return replyOf({ status: response.status, text: await response.text() });
  };
  return new Promise((resolve, reject) => {
    const cancelTimer = later(() => reject(timeoutError()), DEFAULT_TIMEOUT_MS);
    const fail = (cause: unknown) => {
      if (cause instanceof TallykeepError) reject(cause);
      else reject(new TallykeepError(`the object gave no answer: ${String(cause)}`, { retryable: true, cause }));
    };
    void post().then(resolve, fail).finally(cancelTimer);
  });
}
