/** Remembers the blocks that this process has seen, so that the fallback can enforce them. */

import { evictOldest, toKey } from "./cache.js";
import type { Check, RateLimitResult } from "./check.js";

type Subject = Pick<Check, "type" | "identifier">;
/** A decision as the cluster sends it. An error has none of these fields. */
type Decision = Partial<RateLimitResult>;

export class KnownBlocks {
  /** When each block expires, in Unix milliseconds. */
  readonly #expiresMs = new Map<string, number>();

  /** @param expiresMs `Infinity` for a permanent block. */
  add({ type, identifier }: Subject, expiresMs: number): void {
    const key = toKey(type, identifier);
    // Move the block to the end, so that an identifier that keeps trying is evicted last.
    this.#expiresMs.delete(key);
    this.#expiresMs.set(key, expiresMs);
    evictOldest(this.#expiresMs);
  }

  has({ type, identifier }: Subject, nowMs: number): boolean {
    return nowMs < (this.#expiresMs.get(toKey(type, identifier)) ?? 0);
  }

  /** Adds or removes blocks according to the decisions on a batch of checks or reservations. */
  update(calls: readonly { readonly checks: readonly Check[] }[], decisions: readonly (Decision | undefined)[]): void {
    for (let index = 0; index < calls.length; index++) {
      const decision = decisions[index];
      if (decision && (this.#expiresMs.size > 0 || !decision.allowed)) this.#apply(calls[index]!.checks, decision);
    }
  }

  #apply(checks: readonly Check[], decision: Decision): void {
    for (const [index, check] of checks.entries()) {
      const { allowed, reason, retryAfterMs = Infinity } = decision.results?.[index] ?? decision;
      if (allowed) this.#expiresMs.delete(toKey(check.type, check.identifier));
      else if (reason === "blocked") this.add(check, Date.now() + retryAfterMs);
    }
  }
}
