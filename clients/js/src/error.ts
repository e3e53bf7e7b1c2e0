/** The client's error type, and the conversion of error responses to it. */

import type { RateLimitResult } from "./limits/check.js";
import { brandClass } from "./util/brand.js";

/** The codes of a 5xx which guarantee that nothing was changed. */
const UNAPPLIED_CODES = [
  "idempotency_keys_full",
  "insufficient_storage",
  "no_leader",
  "not_recorded",
  "not_yet_supported",
  "object_full",
  "objects_full",
  "overloaded",
  "reservations_full",
];

/** The constructor options of {@link TallykeepError}. */
type ErrorDetails = Partial<Pick<TallykeepError, "status" | "code" | "unknownLimits">> & {
  retryable: boolean;
  cause?: unknown;
};

/**
 * A failed call: no node responded in time, the response was a 5xx, or the token exceeded its rate limit on every node.
 * The functions of this package also throw this error if the cluster rejects the request. The properties `retryable`,
 * `overloaded` and `remote` have the same meaning as on the errors of a Durable Object's stub.
 */
export class TallykeepError extends Error {
  static {
    brandClass(TallykeepError, "TallykeepError");
  }

  /** The HTTP status of the last response, or undefined if no response arrived. */
  readonly status: number | undefined;
  /**
   * The stable error code from the last response's problem details (RFC 9457), such as `no_leader` or `overloaded`. The
   * client itself sets `too_many_calls` if the call never left its queue, and `not_tallykeep` if the endpoint does not
   * speak HTTP or its certificate is not trusted.
   */
  readonly code: string | undefined;
  /**
   * Whether a retry may succeed later. The first call may already have been applied: send both with the same
   * `Idempotency-Key`, and the cluster counts them once.
   */
  readonly retryable: boolean;
  /** Whether the cluster is overloaded. An immediate retry makes it worse. */
  readonly overloaded: boolean;
  /** Whether the error came from the cluster rather than from this client. */
  readonly remote: boolean;
  /** For a commit's `unknown_limit`: the names in the cost that were rejected. */
  declare readonly unknownLimits?: readonly string[] | undefined;

  constructor(message: string, { status, code, unknownLimits, retryable, cause }: ErrorDetails) {
    super(message, cause === undefined ? undefined : { cause });
    this.name = "TallykeepError";
    this.status = status;
    this.code = code;
    this.retryable = retryable;
    this.overloaded = code === "overloaded";
    this.remote = status !== undefined;
    if (Array.isArray(unknownLimits)) this.unknownLimits = unknownLimits;
  }
}

/** `run` could not confirm a reservation that was given by its id, so the work did not run. */
export class ReservationError extends TallykeepError {
  static {
    brandClass(ReservationError, "ReservationError");
  }

  /**
   * `denied` if the limits no longer cover an expired reservation, or the cluster cannot decide that now. Otherwise the
   * reservation is `committed`, `released` or `unknown`. It becomes unknown five minutes after its settlement.
   */
  readonly reason: "denied" | "committed" | "released" | "unknown";
  /** The denial, with its own reason and its retry time. Undefined for the other reasons. */
  readonly result: RateLimitResult | undefined;

  constructor(id: string, reason: ReservationError["reason"], detail?: string, result?: RateLimitResult) {
    const message = `the reservation ${id} is ${reason}${detail === undefined ? "" : `: ${detail}`}`;
    super(message, { retryable: result?.retryAfterMs !== undefined });
    this.name = "ReservationError";
    this.reason = reason;
    this.result = result;
  }
}

export function hasCode(error: unknown, code: string): boolean {
  return error instanceof TallykeepError && error.code === code;
}

/** @param other The error of another node, which the timeout would otherwise hide. */
export function timeoutError(other?: Error): TallykeepError {
  return new TallykeepError(`no response within the timeout${other ? `; ${other.message}` : ""}`, { retryable: true });
}

/**
 * Returns true if an error response reflects the state of a node or a proxy, rather than a problem with the request.
 */
export function isTemporary(status: number, code: string | undefined): boolean {
  // The cluster is healthy, and every node rejects the request until an operator completes the upgrade.
  if (code === "not_yet_supported") return false;
  return status >= 500 || status === 429 || status === 408 || code === "slow_body" || code === "broken_body";
}

/** Returns true if a request may have been applied despite this error response, which may be that of a proxy. */
export function mayHaveBeenApplied(status: number, code: string | undefined): boolean {
  return status >= 500 && !UNAPPLIED_CODES.includes(code ?? "");
}

/**
 * Returns true if the error only means that no decision arrived. All other errors are programming or configuration
 * errors.
 */
export function isUndecided(error: unknown): error is TallykeepError {
  if (!(error instanceof TallykeepError) || error instanceof ReservationError) return false;
  return error.status === undefined ? error.retryable : isTemporary(error.status, error.code);
}

/**
 * Rethrows an error without its `status`. Express and Fastify respond with an error's `status`, so the application's
 * own invalid token would reach its users as a 401.
 */
export function throwWithoutStatus(error: unknown): never {
  if (!(error instanceof TallykeepError)) throw error;
  throw new TallykeepError(error.message, { code: error.code, retryable: error.retryable, cause: error });
}

/** A response, or one item of a batch response. The body is parsed JSON, or the raw text if it is not JSON. */
export interface Reply {
  readonly status: number;
  readonly body: unknown;
}

export function parseReply(
  { status, text }: { status: number; text: string },
  parse: (text: string) => unknown = JSON.parse,
): Reply {
  try {
    return { status, body: parse(text) };
  } catch {
    return { status, body: text };
  }
}

/** Returns the reply for one item of a batch. If the whole batch failed, returns the batch's own reply. */
export function batchItem(batch: Reply, index: number): Reply {
  const item = (batch.body as { results?: { status: number }[] } | null)?.results?.[index];
  return item ? { status: item.status, body: item } : batch;
}

/**
 * Returns the body of a successful reply.
 * @throws {TallykeepError} for any other status, or if the body lacks `field`, as that of another server would.
 */
export function expectField<Body>(operation: string, reply: Reply, field: string): Body {
  if (reply.status !== 200 || !(field in Object(reply.body))) throw replyError(operation, reply);
  return reply.body as Body;
}

/** Creates the error for a reply that does not contain the expected result. */
export function replyError(operation: string, { status, body }: Reply): TallykeepError {
  const { code, detail, error, unknownLimits } = Object(body) as ErrorDetails & { detail?: string; error?: string };
  // The request's field `config` is the option `limits`.
  const renamed = detail?.replace?.(/^(checks\[\d+\](?:\.|: ))?config\b/, "$1limits");
  const summary = `${status} ${renamed ?? error ?? (typeof body === "string" ? body.slice(0, 200) : "")}`.trimEnd();
  const hint = code === undefined ? "; is the endpoint a tallykeep node?" : "";
  return new TallykeepError(`the ${operation} failed: ${summary}${hint}`, {
    status,
    code,
    unknownLimits,
    retryable: false,
  });
}
