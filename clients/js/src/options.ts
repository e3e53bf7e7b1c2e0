/** The options of `durableObjects`, and their validation. */

import { validateChoice, validateConfig, validateInteger, type Limit, type Limits } from "./limits/check.js";
import { type Connection, parseConnectionString } from "./connection-string.js";
import { LimiterStub } from "./durable-objects/limiter-stub.js";
import { ObjectStub } from "./durable-objects/stub.js";

/** The name of a Durable Object class in the guide. */
export type ClassName = "RateLimiter" | "AuditLogger";

/** The constructor of a binding's stubs. */
export type StubClass<Stub extends ObjectStub = ObjectStub> = new (
  ...args: ConstructorParameters<typeof ObjectStub>
) => Stub;

/** A binding, corresponding to a `[[durable_objects.bindings]]` table in `wrangler.toml`. */
export interface BindingOptions {
  className: ClassName;
  /** The script that defines the class. The default is the top-level `scriptName` option. */
  scriptName?: string | undefined;
  /** For a `RateLimiter`: a subclass of `LimiterStub` that adds your own methods. */
  stub?: StubClass<LimiterStub> | undefined;
}

/** Options of `durableObjects`: how to connect to a cluster. */
export interface DurableObjectsOptions {
  /**
   * The connection string that `tallykeep tokens create --connection-string` prints. Without `endpoints`, the default is
   * `process.env.TALLYKEEP_URL`.
   */
  url?: string | undefined;
  /** Instead of `url`: the URLs of the nodes, or of a proxy in front of them, such as `http://10.0.0.1:7001`. */
  endpoints?: readonly string[] | undefined;
  /** The API token, sent as `Authorization: Bearer`. It overrides the token in `url`. */
  token?: string | undefined;
  /** The timeout of a call, including all attempts: 1 to 600,000, 5,000 by default. */
  timeoutMs?: number | undefined;
  /**
   * How to decide a check if the cluster returns no decision. `local`, the default, counts it in this process against
   * the same limit. `allow` allows it, as the guide does, and `deny` denies it.
   */
  fallback?: "local" | "allow" | "deny" | undefined;
  /**
   * The limit that the `local` fallback applies to a check without a `config`, until a response has reported the policy
   * of its `type`. If omitted, such checks are denied.
   */
  fallbackLimit?: Limits | undefined;
  /**
   * The script whose classes are bound. If it is set, the cluster of another script rejects all calls. If not, ids are
   * derived from `wix-gamma-integration`, as in the guide.
   */
  scriptName?: string | undefined;
  /**
   * A custom `fetch` for all requests. By default, Node.js uses a faster transport, and other platforms use their own
   * `fetch`. It does not get the CA in `url`.
   */
  fetch?: typeof fetch | undefined;
}

/** Options of `durableObjects` with custom bindings instead of the guide's two. */
export interface BindingsOptions<Bindings extends Record<string, BindingOptions>> extends DurableObjectsOptions {
  bindings: Bindings;
}

/** The options as passed by a caller, before validation. */
type AnyOptions = DurableObjectsOptions & Partial<BindingsOptions<Record<string, BindingOptions>>>;

/** A validated binding. */
export interface Binding {
  readonly name: string;
  /** The key from which object ids are derived: `{script_name}-{class_name}`. */
  readonly uniqueKey: string;
  /** The script, if the options name one. */
  readonly scriptName: string | undefined;
  readonly stub: StubClass;
}

/** The validated options, with defaults for missing ones. */
export interface Settings extends Connection {
  readonly timeoutMs: number;
  readonly fallback: "local" | "allow" | "deny";
  readonly fallbackLimit: Limit | Limit[] | undefined;
  readonly bindings: readonly Binding[];
  readonly fetch: typeof fetch | undefined;
}

const KEYS = ["url", "endpoints", "token", "timeoutMs", "fallback", "fallbackLimit", "scriptName", "bindings", "fetch"];
const CLASSES = ["RateLimiter", "AuditLogger"];
export const DEFAULT_TIMEOUT_MS = 5_000;
const TIMEOUT_MS_MAX = 600_000;

/**
 * Validates the options, and fills in defaults.
 * @throws {TypeError} that names the invalid option and its valid values.
 */
export function parseOptions(options: AnyOptions): Settings {
  if (typeof options !== "object" || options === null || Array.isArray(options)) {
    throw new TypeError('durableObjects takes an object: { url: "tallykeep://127.0.0.1:7001" }');
  }
  rejectUnknownOptions(options, KEYS);
  const connection = selectConnection(options);
  const { token = connection.token, timeoutMs = DEFAULT_TIMEOUT_MS, fallback = "local", fallbackLimit } = options;
  validateInteger("timeoutMs", timeoutMs, 1, TIMEOUT_MS_MAX);
  validateChoice("fallback", fallback, ["local", "allow", "deny"]);
  if (token !== undefined) validateToken(token);
  if (options.fetch !== undefined && typeof options.fetch !== "function") {
    throw new TypeError("fetch must be a function");
  }
  return {
    endpoints: parseEndpoints(connection.endpoints),
    ca: connection.ca,
    token,
    timeoutMs,
    fallback,
    fallbackLimit: fallbackLimit === undefined ? undefined : validateConfig(fallbackLimit),
    bindings: parseBindings(options),
    fetch: options.fetch,
  };
}

function selectConnection({ url, endpoints }: AnyOptions): Connection {
  if (endpoints !== undefined && url === undefined) return { endpoints };
  url ??= globalThis.process?.env?.TALLYKEEP_URL;
  if (endpoints === undefined && url) return parseConnectionString(url);
  throw new TypeError("durableObjects needs either endpoints, or a connection string in url or TALLYKEEP_URL");
}

/** @throws {TypeError} if the token cannot be sent in a header. */
export function validateToken(token: string): void {
  if (typeof token !== "string" || !/^[\x21-\x7e]+$/.test(token)) {
    throw new TypeError("token must be a string of visible ASCII characters");
  }
}

/** @throws {TypeError} if `options` contains a key that is not in `known`. */
export function rejectUnknownOptions(options: object, known: readonly string[]): void {
  const unknown = Object.keys(options).find((name) => !known.includes(name));
  if (unknown !== undefined) throw new TypeError(`unknown option ${unknown}`);
}

function parseEndpoints(list: readonly string[]): string[] {
  if (!Array.isArray(list) || list.length === 0) {
    throw new TypeError("endpoints must be a list of at least one URL");
  }
  const clean = list.map(parseEndpoint);
  if (new Set(clean).size < clean.length) throw new TypeError("an endpoint appears twice");
  return clean;
}

function parseEndpoint(text: unknown): string {
  const url = typeof text === "string" && URL.canParse(text) ? new URL(text) : undefined;
  if (url === undefined || (url.protocol !== "http:" && url.protocol !== "https:")) {
    throw new TypeError(`endpoint ${String(text)} must be a URL like http://10.0.0.1:7001`);
  }
  if (url.username !== "" || url.password !== "" || url.search !== "" || url.hash !== "") {
    throw new TypeError("an endpoint must not contain a user, query or fragment; use the token option");
  }
  return url.href.replace(/\/+$/, "");
}

function parseBindings(options: AnyOptions): Binding[] {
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
    const scriptName = binding.scriptName ?? options.scriptName;
    const script = scriptName ?? "wix-gamma-integration";
    if (typeof script !== "string" || script === "") {
      throw new TypeError("scriptName must be a non-empty string");
    }
    return { name, uniqueKey: `${script}-${binding.className}`, scriptName, stub: selectStubClass(name, binding) };
  });
}

function selectStubClass(name: string, { className, stub }: BindingOptions): StubClass {
  if (stub === undefined) return className === "RateLimiter" ? LimiterStub : ObjectStub;
  if (className === "RateLimiter" && stub.prototype instanceof LimiterStub) return stub;
  throw new TypeError(`stub of ${name} must be a class that extends LimiterStub, for a RateLimiter`);
}
