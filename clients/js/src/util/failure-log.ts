/** Rate-limited logging of failures: when they start, while they continue, and when they stop. */

/** Minimum interval between two log lines. */
const INTERVAL_MS = 10_000;

/** Summarizes any number of failures of one kind in a few log lines. */
export class FailureLog {
  readonly #singular: string;
  readonly #plural: string;
  #loggedAtMs = 0;
  /** Number of failures since the last recovery. */
  #failures = 0;
  /** Number of failures since the last log line. */
  #unlogged = 0;

  /**
   * @param singular Describes one failure, such as "a request was not counted".
   * @param plural Describes several failures.
   */
  constructor(singular: string, plural: string) {
    this.#singular = singular;
    this.#plural = plural;
  }

  recordFailure(error: unknown): void {
    const isFirst = this.#failures === 0;
    this.#failures += 1;
    this.#unlogged += 1;
    if (!isFirst && !this.#isDue()) return;
    const summary = this.#unlogged === 1 ? this.#singular : `${this.#unlogged} ${this.#plural}`;
    this.#write(`${summary}: ${error instanceof Error ? error.message : String(error)}`);
  }

  recordSuccess(): void {
    if (this.#failures === 0 || !this.#isDue()) return;
    this.#write(`recovered; ${this.#failures} ${this.#plural} in total`);
    this.#failures = 0;
  }

  #isDue(): boolean {
    return performance.now() - this.#loggedAtMs >= INTERVAL_MS;
  }

  #write(text: string): void {
    console.error(`tallykeep: ${text}`);
    this.#loggedAtMs = performance.now();
    this.#unlogged = 0;
  }
}
