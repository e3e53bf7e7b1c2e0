/** Logs failures: when they begin, while they last, and when they have ended. */

/** The least time between two lines. */
const QUIET_MS = 10_000;

/** Logs failures of one kind in a few lines, however many there are. */
export class FailureLog {
  readonly #one: string;
  readonly #many: string;
  #saidAtMs = 0;
  /** Since they began. */
  #failures = 0;
  /** Since the last line. */
  #unsaid = 0;

  /** @param one Describes a failure: "a request was not counted". @param many Describes several. */
  constructor(one: string, many: string) {
    this.#one = one;
    this.#many = many;
  }

  failed(error: unknown): void {
    const isFirst = this.#failures === 0;
    this.#failures += 1;
    this.#unsaid += 1;
    if (!isFirst && !this.#isDue()) return;
    const what = this.#unsaid === 1 ? this.#one : `${this.#unsaid} ${this.#many}`;
    this.#say(`${what}: ${error instanceof Error ? error.message : String(error)}`);
  }

  worked(): void {
    if (this.#failures === 0 || !this.#isDue()) return;
    this.#say(`answers again; ${this.#failures} ${this.#many} in all`);
    this.#failures = 0;
  }

  #isDue(): boolean {
    return performance.now() - this.#saidAtMs >= QUIET_MS;
  }

  #say(text: string): void {
    console.error(`tallykeep: ${text}`);
    this.#saidAtMs = performance.now();
    this.#unsaid = 0;
  }
}
