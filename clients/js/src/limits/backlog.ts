/** Tells the calls of a flood from other calls (docs/guide/clients.md, "Batches"). */

import type { Check } from "./check.js";

/** What a call has in common with a flood. Each lane has its own queues. */
export const LANES = { ordinary: 0, sameType: 1, someIdentifiers: 2, allIdentifiers: 3 };

type Counts = Map<string | undefined, number>;

/** Counts the checks that wait for the cluster. */
export class Backlog {
  readonly #types: Counts = new Map();
  readonly #identifiers: Counts = new Map();

  /** @param capacity How many calls of a queue can be in flight. A type or an identifier with more is flooded. */
  constructor(private readonly capacity: number) {}

  /** Adds the checks of a call, and returns its lane. */
  add(checks: readonly Check[]): number {
    let types = 0;
    let identifiers = 0;
    for (const { type, identifier } of checks) {
      if (adjust(this.#types, type, 1) > this.capacity) types += 1;
      if (adjust(this.#identifiers, `${type}\n${identifier}`, 1) > this.capacity) identifiers += 1;
    }
    if (identifiers === 0) return types === 0 ? LANES.ordinary : LANES.sameType;
    return identifiers < checks.length ? LANES.someIdentifiers : LANES.allIdentifiers;
  }

  remove(checks: readonly Check[]): void {
    for (const { type, identifier } of checks) {
      adjust(this.#types, type, -1);
      adjust(this.#identifiers, `${type}\n${identifier}`, -1);
    }
  }
}

function adjust(counts: Counts, name: string | undefined, change: number): number {
  const count = (counts.get(name) ?? 0) + change;
  if (count > 0) counts.set(name, count);
  else counts.delete(name);
  return count;
}
