/** The options of a client, and their validation. */

import { type Limits, validateConfig } from "./limits/check.js";
import { rejectUnknownOptions, validateChoice, validateInteger, validateName } from "./util/validate.js";
import { type Connection, parseConnectionString } from "./connection-string.js";

/** How a client connects to a cluster. */
export interface ClientOptions {
  /**
   * The connection string that `tallykeep tokens create --connection-string` prints. Without `endpoints`, the default is
   * `process.env.TALLYKEEP_URL`.
   */
  url?: string | undefined;
  /** Instead of `url`: the URLs of the nodes, or of a proxy in front of them, such as `http://10.0.0.1:7001`. */
  endpoints?: readonly string[] | undefined;
  /** The API token, sent as `Authorization: Bearer`. It overrides the token in `url`. */
  token?: string | undefined;
  /** The timeout of a call, including all retries: 1 to 600,000, 5,000 by default. */
  timeoutMs?: number | undefined;
  /**
   * How to decide a check if the cluster returns no decision. `local`, the default, counts it in this process against
   * the same rate limits, but denies it if a metered limit could deny it. `allow` allows it, as the guide does, and
   * `deny` denies it. Only `allow` starts a queued job whose reservation cannot be confirmed.
   */
  fallback?: "local" | "allow" | "deny" | undefined;
  /**
   * The limit that the `local` fallback applies to a check without `limits`, until a response has reported the policy
   * of its `type`. If omitted, such checks are denied.
   */
  fallbackLimit?: Limits | undefined;
  /** Whether `Reservation.run` renews its reservation while the work runs: true by default. */
  renewReservations?: boolean | undefined;
  /** The binding for limits and credits: `RATE_LIMITER` by default. */
  limiterBinding?: string | undefined;
  /** The binding of the audit log: `AUDIT_LOGGER` by default. The usage log is `tallykeep.usage`. */
  logBinding?: string | undefined;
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

/** The validated options, with defaults for missing ones. */
export type Settings = Readonly<ReturnType<typeof parseOptions>>;

const CONNECTION_KEYS = ["url", "endpoints", "token", "timeoutMs", "fetch"];
const LIMIT_KEYS = ["fallback", "fallbackLimit", "renewReservations"];
export const CLIENT_KEYS = [...CONNECTION_KEYS, ...LIMIT_KEYS, "limiterBinding", "logBinding", "scriptName"];
export const DEFAULT_TIMEOUT_MS = 5_000;
const TIMEOUT_MS_MAX = 600_000;

/**
 * Validates the options, and fills in defaults.
 * @throws {TypeError} that names the invalid option and its valid values.
 */
export function parseOptions(options: ClientOptions) {
  rejectUnknownOptions(options, CLIENT_KEYS);
  const connection = selectConnection(options);
  const { token = connection.token, timeoutMs = DEFAULT_TIMEOUT_MS, fallback = "local", fallbackLimit } = options;
  const {
    limiterBinding = "RATE_LIMITER",
    logBinding = "AUDIT_LOGGER",
    scriptName,
    renewReservations = true,
  } = options;
  validateName("limiterBinding", limiterBinding);
  validateName("logBinding", logBinding);
  if (scriptName !== undefined) validateName("scriptName", scriptName);
  validateInteger("timeoutMs", timeoutMs, 1, TIMEOUT_MS_MAX);
  validateChoice("fallback", fallback, ["local", "allow", "deny"]);
  if (typeof renewReservations !== "boolean") throw new TypeError("renewReservations must be a boolean");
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
    fallbackLimit: fallbackLimit === undefined ? undefined : validateConfig(fallbackLimit, "fallbackLimit"),
    renewReservations,
    limiterBinding,
    logBinding,
    scriptName,
    fetch: options.fetch,
  };
}

function selectConnection({ url, endpoints }: ClientOptions): Connection {
  if (endpoints !== undefined && url === undefined) return { endpoints };
  url ??= globalThis.process?.env?.TALLYKEEP_URL;
  if (endpoints === undefined && url) return parseConnectionString(url);
  throw new TypeError("a client needs either endpoints, or a connection string in url or TALLYKEEP_URL");
}

/** @throws {TypeError} if the token cannot be sent in a header. */
export function validateToken(token: string): void {
  if (typeof token !== "string" || !/^[\x21-\x7e]+$/.test(token)) {
    throw new TypeError("token must be a string of visible ASCII characters");
  }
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
