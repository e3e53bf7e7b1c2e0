/** Answers without a result, and the errors that they become. */

/** The code of a call that failed because no tallykeep node is at the endpoint, or cannot prove that it is one. */
export const NOT_TALLYKEEP = "not_tallykeep";

/** The details of a failure. */
interface Details {
  status?: number | undefined;
  code?: string | undefined;
  retryable: boolean;
  cause?: unknown;
}

/**
 * No node answered in time, or the answer was a 5xx or the 429 of a token that exceeds the rate
 * limit of every node. The functions of this package also throw this error if the cluster refuses
 * the request. The members `retryable`, `overloaded` and `remote` have the same meaning as on the
 * errors of a Durable Object's stub.
 */
export class TallykeepError extends Error {
  /** The status of the last answer; undefined if there was none. */
  readonly status: number | undefined;
  /**
   * The stable code of the last answer's problem (RFC 9457): `no_leader`, `overloaded`, …; or
   * `too_many_calls` if the call was not sent because too many others wait; or `not_tallykeep` if
   * the endpoint does not speak HTTP or its certificate is not trusted.
   */
  readonly code: string | undefined;
  /**
   * Whether a retry may succeed later. The first call may have been carried out by now: send both
   * with the same `Idempotency-Key`, and the cluster counts them once.
   */
  readonly retryable: boolean;
  /** Whether the cluster is overloaded. An immediate retry makes it worse. */
  readonly overloaded: boolean;
  /** Whether the cluster reported the error, and not this client. */
  readonly remote: boolean;

  constructor(message: string, { status, code, retryable, cause }: Details) {
    super(message, cause === undefined ? undefined : { cause });
    this.name = "TallykeepError";
    this.status = status;
    this.code = code;
    this.retryable = retryable;
    this.overloaded = code === "overloaded";
    this.remote = status !== undefined;
  }
}

export function timeoutError(): TallykeepError {
  return new TallykeepError("no answer within the timeout", { retryable: true });
}

/** Whether an error answer is about the state of a node or a proxy, and not about the request. */
export function isTemporary(status: number, code: string | undefined): boolean {
  return status >= 500 || status === 429 || status === 408 || code === "slow_body" || code === "broken_body";
}

/** Whether an error only says that no decision has arrived. All others are mistakes of the program or its operator. */
export function isUndecided(error: unknown): error is TallykeepError {
  if (!(error instanceof TallykeepError)) return false;
  return error.status === undefined ? error.retryable : isTemporary(error.status, error.code);
}

/**
 * Throws an error again, for a web framework. Express and Fastify answer with an error's `status`, so the
 * application's own wrong token would reach its users as a 401.
 */
export function throwWithoutStatus(error: unknown): never {
  if (!(error instanceof TallykeepError)) throw error;
  throw new TallykeepError(error.message, { code: error.code, retryable: error.retryable, cause: error });
}

/** An answer, or an item of a batch's answer, with its body as JSON, or as text if it is not JSON. */
export interface Reply {
  readonly status: number;
  readonly body: unknown;
}

export function replyOf(
  { status, text }: { status: number; text: string },
  parse: (text: string) => unknown = JSON.parse,
): Reply {
  try {
    return { status, body: parse(text) };
  } catch {
    return { status, body: text };
  }
}

/** The reply to one item of a batch. If the batch has failed as a whole, that is the reply to each. */
export function itemOf(batch: Reply, index: number): Reply {
  const item = (batch.body as { results?: { status: number }[] } | null)?.results?.[index];
  return item ? { status: item.status, body: item } : batch;
}

/** The error of a reply without a result. */
export function refusal(what: string, { status, body }: Reply): TallykeepError {
  const { code, detail, error } = Object(body) as { code?: string; detail?: string; error?: string };
  const said = `${status} ${detail ?? error ?? (typeof body === "string" ? body.slice(0, 200) : "")}`.trimEnd();
  const hint = code === undefined ? "; is it a tallykeep node that was asked?" : "";
  return new TallykeepError(`the ${what} was answered ${said}${hint}`, { status, code, retryable: false });
}
