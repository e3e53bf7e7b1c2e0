/** Creates the bindings of a cluster for `env`. */

import { Cluster } from "../transport/cluster.js";
import type { LimiterStub } from "./limiter-stub.js";
import { type DurableObjectNamespace, ObjectNamespace } from "./namespace.js";
import {
  type BindingOptions,
  type BindingsOptions,
  type DurableObjectsOptions,
  parseOptions,
  validateToken,
} from "../options.js";
import type { DurableObjectStub } from "./stub.js";

/** The two bindings of the Durable Objects guide. */
export interface GuideBindings {
  RATE_LIMITER: DurableObjectNamespace<LimiterStub>;
  AUDIT_LOGGER: DurableObjectNamespace;
}

/** The type of the stubs that a binding returns. */
export type StubOf<Binding extends BindingOptions> = Binding extends {
  stub: new (...args: never) => infer Stub extends LimiterStub;
}
  ? Stub
  : Binding extends { className: "RateLimiter" }
    ? LimiterStub
    : DurableObjectStub;

/**
 * Creates the guide's `env.RATE_LIMITER` and `env.AUDIT_LOGGER`, or the bindings in the `bindings` option, on a
 * tallykeep cluster. Does no I/O. Call it once: the bindings keep their connections, the state of the nodes, and the
 * counters of the `fallback`.
 *
 * ```js
 * const env = { ...process.env, ...durableObjects({ url: process.env.TALLYKEEP_URL }) };
 * ```
 *
 * @throws {TypeError} that names the invalid option.
 */
export function durableObjects<Bindings extends Record<string, BindingOptions>>(
  options: BindingsOptions<Bindings>,
): { [Name in keyof Bindings]: DurableObjectNamespace<StubOf<Bindings[Name]>> };
export function durableObjects(options?: DurableObjectsOptions): GuideBindings;
export function durableObjects(options: DurableObjectsOptions = {}): object {
  const checked = parseOptions(options);
  const cluster = new Cluster(checked);
  const namespaces = checked.bindings.map((binding) => [binding.name, new ObjectNamespace(binding, cluster)]);
  return Object.fromEntries(namespaces) as object;
}

/**
 * Replaces the API token of the bindings in `env`. A request that was already sent keeps the old token.
 * @throws {TypeError} if the token is invalid, or `env` contains no binding of {@link durableObjects}.
 */
export function setToken(env: object, token: string): void {
  validateToken(token);
  const routes = Object.values(env).flatMap((value) => ObjectNamespace.getRoute(value) ?? []);
  if (routes.length === 0) throw new TypeError("env must contain the bindings of durableObjects(…)");
  for (const { cluster } of routes) cluster.token = token;
}
