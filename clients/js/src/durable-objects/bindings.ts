/** Creates the bindings of a cluster for `env`. */

import { Client, getLimiter } from "../client.js";
import { rejectExtraOptions, rejectUnknownFields, rejectUnknownOptions, validateName } from "../util/validate.js";
import { LimiterStub } from "./limiter-stub.js";
import { type DurableObjectNamespace, ObjectNamespace, type StubClass } from "./namespace.js";
import { CLIENT_KEYS, type ClientOptions } from "../options.js";
import type { Cluster } from "../transport/cluster.js";
import { type DurableObjectStub, ObjectStub } from "./stub.js";

/** A binding, corresponding to a `[[durable_objects.bindings]]` table in `wrangler.toml`. */
export interface BindingOptions {
  /** The name of a Durable Object class in the guide. */
  className: "RateLimiter" | "AuditLogger";
  /** The script that defines the class. The default is the client's `scriptName` option. */
  scriptName?: string | undefined;
  /** For a `RateLimiter`: a subclass of `LimiterStub` that adds your own methods. */
  stub?: StubClass<LimiterStub> | undefined;
}

/** Options of {@link durableObjects}: those of a new client, or a client to share. */
export type DurableObjectsOptions = ClientOptions | { client: Client };

type Bindings = Record<string, BindingOptions>;

const CLASSES = ["RateLimiter", "AuditLogger"];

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
 * Creates the guide's `env.RATE_LIMITER` and `env.AUDIT_LOGGER`, which address the client's `limiterBinding` and
 * `logBinding`, or else the bindings in the `bindings` option. Does no I/O. Call it once, as you create a client once.
 *
 * ```js
 * const env = { ...process.env, ...durableObjects({ url: process.env.TALLYKEEP_URL }) };
 * ```
 *
 * @throws {TypeError} that names the invalid option.
 */
export function durableObjects<Own extends Bindings>(
  options: DurableObjectsOptions & { bindings: Own },
): { [Name in keyof Own]: DurableObjectNamespace<StubOf<Own[Name]>> };
export function durableObjects(options?: DurableObjectsOptions): GuideBindings;
export function durableObjects(options: DurableObjectsOptions & { bindings?: Bindings } = {}): object {
  rejectExtraOptions(arguments, 1);
  if (typeof options !== "object") throw new TypeError('durableObjects takes an object: { url: "tallykeep://…" }');
  const { bindings, ...rest } = options;
  rejectUnknownOptions(options, [...("client" in rest ? [] : CLIENT_KEYS), "client", "bindings"]);
  const { cluster } = getLimiter("client" in rest ? rest.client : new Client(rest)).route;
  if (bindings === undefined) {
    return {
      RATE_LIMITER: createNamespace(cluster, cluster.settings.limiterBinding, { className: "RateLimiter" }),
      AUDIT_LOGGER: createNamespace(cluster, cluster.settings.logBinding, { className: "AuditLogger" }),
    };
  }
  if (typeof bindings !== "object" || Object.keys(bindings ?? {}).length === 0) {
    throw new TypeError("bindings must be an object of at least one binding");
  }
  return Object.fromEntries(Object.entries(bindings).map(([name, one]) => [name, createNamespace(cluster, name, one)]));
}

function createNamespace(cluster: Cluster, name: string, binding: BindingOptions): ObjectNamespace {
  rejectUnknownFields(`bindings.${name}`, binding, ["className", "scriptName", "stub"]);
  if (!CLASSES.includes(binding.className)) {
    throw new TypeError(`className of ${name} must be ${CLASSES.join(" or ")}`);
  }
  const { className, scriptName = cluster.settings.scriptName } = binding;
  if (scriptName !== undefined) validateName("scriptName", scriptName);
  const uniqueKey = `${scriptName ?? "wix-gamma-integration"}-${className}`;
  return new ObjectNamespace(name, uniqueKey, cluster.getRoute(name, scriptName), selectStubClass(name, binding));
}

function selectStubClass(name: string, { className, stub }: BindingOptions): StubClass {
  if (stub === undefined) return className === "RateLimiter" ? LimiterStub : ObjectStub;
  if (className === "RateLimiter" && stub.prototype instanceof LimiterStub) return stub;
  throw new TypeError(`stub of ${name} must be a class that extends LimiterStub, for a RateLimiter`);
}
