/** Creates the bindings of a cluster for `env`. */

import { Cluster } from "../transport/cluster.js";
import type { LimiterStub } from "./limiter-stub.js";
import { type DurableObjectNamespace, ObjectNamespace } from "./namespace.js";
import { type BindingOptions, type BindingsOptions, type DurableObjectsOptions, settings } from "../options.js";
import type { DurableObjectStub } from "./stub.js";

/** The guide's bindings. */
export interface GuideBindings {
  RATE_LIMITER: DurableObjectNamespace<LimiterStub>;
  AUDIT_LOGGER: DurableObjectNamespace;
}

/** The stubs of a binding. */
export type StubOf<Binding extends BindingOptions> = Binding extends {
  stub: new (...args: never) => infer Stub extends LimiterStub;
}
  ? Stub
  : Binding extends { className: "RateLimiter" }
    ? LimiterStub
    : DurableObjectStub;

/**
 * Creates the guide's `env.RATE_LIMITER` and `env.AUDIT_LOGGER`, or those of `bindings`, on a tallykeep
 * cluster. Does no I/O. Call it once: the bindings keep their connections, what they know of the nodes, and
 * the counts of the `fallback`.
 *
 * ```js
 * const env = { ...process.env, ...durableObjects({ endpoints: ["http://10.0.0.1:7001"] }) };
 * ```
 *
 * @throws {TypeError} that names the wrong option.
 */
export function durableObjects<Bindings extends Record<string, BindingOptions>>(
  options: BindingsOptions<Bindings>,
): { [Name in keyof Bindings]: DurableObjectNamespace<StubOf<Bindings[Name]>> };
export function durableObjects(options: DurableObjectsOptions): GuideBindings;
export function durableObjects(options: DurableObjectsOptions): object {
  const checked = settings(options);
  const cluster = new Cluster(checked);
  const namespaces = checked.bindings.map((binding) => [binding.name, new ObjectNamespace(binding, cluster)]);
  return Object.fromEntries(namespaces) as object;
}
