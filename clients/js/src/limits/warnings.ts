/** The warnings of an outage, which say what happened to the call that got no decision. */

import { FailureLog } from "../util/failure-log.js";

const OUTCOMES = {
  counted: "allowed and counted in this process",
  uncounted: "allowed without a count",
  exhausted: "denied by the count in this process",
  metered: "denied because a limit is metered",
  meteredPolicy: "denied for bringing limits under a metered policy",
  blocked: "denied because of a block",
  invalid: "denied because of an invalid cost",
  unknownPolicy: "denied because the policy is unknown",
  deny: 'denied by the fallback "deny"',
};

export type Outcome = keyof typeof OUTCOMES;

/** Each outcome is throttled separately, so that the lines for allowed checks do not hide a denial. */
export class OutageWarnings {
  readonly #logs = new Map<string, FailureLog>();

  recordCheck(outcome: Outcome, error: unknown): void {
    const text = OUTCOMES[outcome];
    this.#record(`a check got no decision, and was ${text}`, `checks got no decision, and were ${text}`, error);
  }

  recordUnconfirmedJob(error: unknown): void {
    this.#record("a job started without a confirmation", "jobs started without a confirmation", error);
  }

  recordLostRefund(error: unknown): void {
    this.#record("a refund got no response", "refunds got no response", error);
  }

  recordSuccess(): void {
    if (this.#logs.size > 0) for (const log of this.#logs.values()) log.recordSuccess();
  }

  #record(singular: string, plural: string, error: unknown): void {
    if (!this.#logs.has(singular)) this.#logs.set(singular, new FailureLog(singular, plural));
    this.#logs.get(singular)!.recordFailure(error);
  }
}
