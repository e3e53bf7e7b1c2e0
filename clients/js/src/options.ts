/** The options of `durableObjects`, and their validation. */

import { checkChoice, checkConfig, checkInteger, type Limit, type Limits } from "./limits/check.js";
import { LimiterStub } from "./durable-objects/limiter-stub.js";
import { ObjectStub } from "./durable-objects/stub.js";

/** A class of the guide. */
export type ClassName = "RateLimiter" | "AuditLogger";

/** The class of a binding's stubs. */
export type StubClass<Stub extends ObjectStub = ObjectStub> = new (
  ...args: ConstructorParameters<typeof ObjectStub>
) => Stub;

/** A binding, as a `[[durable_objects.bindings]]` table of `wrangler.toml` has it. */
export interface BindingOptions {
  className: ClassName;
  /** The `scriptName` of the options by default. */
  scriptName?: string | undefined;
  /** For a `RateLimiter`: a class that extends `LimiterStub`, with methods of your own. */
  stub?: StubClass<LimiterStub> | undefined;
}

/** How to reach a cluster. */
export interface DurableObjectsOptions {
  /** The URLs of the nodes, or of a proxy in front of them: `http://10.0.0.1:7001`. At least one. */
  endpoints: readonly string[];
  /** The API token, sent as `Authorization: Bearer`. */
  token?: string | undefined;
  /** The timeout of a call, including all attempts: 1 to 600,000, 5,000 by default. */
  timeoutMs?: number | undefined;
  /**
   * What happens to a check if no decision arrives. `local`, the default, counts it in this process, by the same
   * limit. `allow` allows it, as the guide does, and `refuse` refuses it.
   */
  fallback?: "local" | "allow" | "refuse" | undefined;
  /**
   * For `local`: the limit of a check without a `config`, until an answer has told the policy of its `type`. Without
   * it, such a check is refused.
   */
  fallbackLimit?: Limits | undefined;
  /** The script whose classes are bound: `wix-gamma-integration` by default, as in the guide. */
  scriptName?: string | undefined;
  /** Sends all requests. By default, Node has a faster transport, and other platforms use their own `fetch`. */
  fetch?: typeof fetch | undefined;
}

/** The same, with bindings other than the guide's. */
export interface BindingsOptions<Bindings extends Record<string, BindingOptions>> extends DurableObjectsOptions {
  bindings: Bindings;
}

/** The options of a caller, before their validation. */
type AnyOptions = DurableObjectsOptions & Partial<BindingsOptions<Record<string, BindingOptions>>>;

/** A validated binding. */
export interface Binding {
  readonly name: string;
  /** `{script_name}-{class_name}`, from which ids are made. */
  readonly uniqueKey: string;
  readonly stub: StubClass;
}

/** The validated options, with defaults for missing ones. */
export interface Settings {
  /** Without a trailing slash. */
  readonly endpoints: readonly string[];
  readonly token: string | undefined;
  readonly timeoutMs: number;
  readonly fallback: "local" | "allow" | "refuse";
  readonly fallbackLimit: Limit | Limit[] | undefined;
  readonly bindings: readonly Binding[];
  readonly fetch: typeof fetch | undefined;
}

const KNOWN = ["endpoints", "token", "timeoutMs", "fallback", "fallbackLimit", "scriptName", "bindings", "fetch"];
const CLASSES = ["RateLimiter", "AuditLogger"];
export const DEFAULT_TIMEOUT_MS = 5_000;
const TIMEOUT_MS_MAX = 600_000;

/** @throws {TypeError} that names the wrong option and what it must be. */
export function settings(options: AnyOptions): Settings {
  if (typeof options !== "object" || options === null || Array.isArray(options)) {
    throw new TypeError('durableObjects takes an object: { endpoints: ["http://10.0.0.1:7001"] }');
  }
  refuseUnknown(options, KNOWN);
  const { token, timeoutMs = DEFAULT_TIMEOUT_MS, fallback = "local", fallbackLimit } = options;
  checkInteger("timeoutMs", timeoutMs, 1, TIMEOUT_MS_MAX);
  checkChoice("fallback", fallback, ["local", "allow", "refuse"]);
  if (token !== undefined && (typeof token !== "string" || !/^[\x21-\x7e]+$/.test(token))) {
    throw new TypeError("token must be a string of visible ASCII characters");
  }
  if (options.fetch !== undefined && typeof options.fetch !== "function") {
    throw new TypeError("fetch must be a function");
  }
  return {
    endpoints: endpoints(options.endpoints),
    token,
    timeoutMs,
    fallback,
    fallbackLimit: fallbackLimit === undefined ? undefined : checkConfig(fallbackLimit),
    bindings: bindings(options),
    fetch: options.fetch,
  };
}

/** @throws {TypeError} that names an unknown option. */
export function refuseUnknown(options: object, known: readonly string[]): void {
  const unknown = Object.keys(options).find((name) => !known.includes(name));
  if (unknown !== undefined) throw new TypeError(`there is no option ${unknown}`);
}

function endpoints(list: readonly string[]): string[] {
  if (!Array.isArray(list) || list.length === 0) {
    throw new TypeError("endpoints must be a list of at least one URL");
  }
  const clean = list.map(endpoint);
  if (new Set(clean).size < clean.length) throw new TypeError("an endpoint appears twice");
  return clean;
}

function endpoint(text: unknown): string {
  const url = typeof text === "string" && URL.canParse(text) ? new URL(text) : undefined;
  if (url === undefined || (url.protocol !== "http:" && url.protocol !== "https:")) {
    throw new TypeError(`endpoint ${String(text)} must be a URL like http://10.0.0.1:7001`);
  }
  if (url.username !== "" || url.password !== "" || url.search !== "" || url.hash !== "") {
    throw new TypeError("an endpoint must have no user, query or fragment; a secret is a token");
  }
  return url.href.replace(/\/+$/, "");
}

function bindings(options: AnyOptions): Binding[] {
  const script = scriptName(options.scriptName ?? "wix-gamma-integration");
  const declared = options.bindings ?? {
    RATE_LIMITER: { className: "RateLimiter" },
    AUDIT_LOGGER: { className: "AuditLogger" },
  };
  if (typeof declared !== "object" || Object.keys(declared).length === 0) {
    throw new TypeError("bindings must be an object of at least one binding");
  }
  return Object.entries(declared).map(([name, binding]) => {
    if (!CLASSES.includes(binding?.className)) {
      throw new TypeError(`className of ${name} must be ${CLASSES.join(" or ")}`);
    }
    const own = binding.scriptName === undefined ? script : scriptName(binding.scriptName);
    return { name, uniqueKey: `${own}-${binding.className}`, stub: stubClass(name, binding) };
  });
}

function stubClass(name: string, { className, stub }: BindingOptions): StubClass {
  if (stub === undefined) return className === "RateLimiter" ? LimiterStub : ObjectStub;
  if (className === "RateLimiter" && stub.prototype instanceof LimiterStub) return stub;
  throw new TypeError(`stub of ${name} must be a class that extends LimiterStub, for a RateLimiter`);
}

function scriptName(name: unknown): string {
  if (typeof name !== "string" || name === "") {
    throw new TypeError("scriptName must be a string that is not empty");
  }
  return name;
}
