/** Writes work that is still being resent to the console, so that it is not lost if the process is killed. */

/** True while a line is being written. An application may forward its console to the audit log. */
let isWriting = false;

function writeLine(line: string): void {
  isWriting = true;
  try {
    console.error(line);
  } finally {
    isWriting = false;
  }
}

/**
 * The pending items of one kind. All clients of a process share it, because they share the console, on which one
 * client's last line would otherwise also cancel the lines of the others.
 */
export class PendingLog {
  readonly #items = new Set<unknown>();

  constructor(
    private readonly singular: string,
    private readonly plural: string,
  ) {}

  has(item: unknown): boolean {
    return this.#items.has(item);
  }

  /** Writes a line, and counts `item` as pending until it is deleted. */
  write(item: unknown, json: string): void {
    // Marking the echo of a line would cause another echo.
    if (isWriting) return;
    this.#items.add(item);
    writeLine(`tallykeep: pending ${this.singular}: ${json}`);
  }

  /** Call this when an item has been delivered or given up, whether or not it was written. */
  delete(item: unknown): void {
    if (this.#items.size === 0 || !this.#items.delete(item)) return;
    if (this.#items.size === 0) writeLine(`tallykeep: no ${this.plural} are pending`);
  }
}
