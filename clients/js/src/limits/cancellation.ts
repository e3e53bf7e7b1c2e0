/** The request that cancels unacknowledged checks, and its result (docs/reference/api.md). */

import { type Reply, replyError } from "../error.js";
import type { WireRequest } from "../transport/transport.js";
import { PendingLog } from "../util/pending-log.js";
import type { Check } from "./check.js";
import type { UndoOutcome } from "./unacknowledged.js";

const pending = new PendingLog("cancellation", "cancellations");

/** @param items The positions of the checks to cancel. Undefined for all. */
export function buildCancellation({ path, headers, body }: WireRequest, items: number[] | undefined): WireRequest {
  const selection = items === undefined ? "" : `&items=${items.join()}`;
  return { method: "POST", path: path.replace("?", "/cancel?") + selection, headers, body };
}

/**
 * Returns why a cancelled check may still be billed, or undefined if it certainly is not.
 * @param mayKeyBeExpired Whether the cluster may have forgotten the check before it received the cancellation.
 */
export function explainDoubt(result: Reply, mayKeyBeExpired: boolean): Error | string | undefined {
  const { found, unrefunded } = Object(result.body) as { found?: boolean; unrefunded?: number };
  if (result.status !== 200 || found === undefined) return replyError("cancellation", result);
  if (unrefunded) return `the cluster could not refund ${unrefunded} of its cost`;
  return found || !mayKeyBeExpired ? undefined : "its idempotency key may have expired";
}

/** Marks denied checks as pending, and logs them unless they are `undone`. Each may be a wrong bill, so none is summarized. */
export function trackDenials(checks: readonly Check[], time: number, undone: UndoOutcome): void {
  const lines = checks.map(({ type, identifier, cost = 1 }) => JSON.stringify({ type, identifier, cost, time }));
  for (const line of lines) pending.write(undone, line);
  undone.listen((isUndone) => {
    if (!isUndone) for (const line of lines) console.error(`tallykeep: a denied check may be billed: ${line}`);
    pending.delete(undone);
  });
}
