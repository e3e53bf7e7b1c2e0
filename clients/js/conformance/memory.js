/**
 * Remembers the rate limit windows and audit entries that one implementation (workerd or tallykeep) has returned.
 *
 * The two implementations assign different times and ids. With this record, the test can check that two different
 * values refer to the same window or entry.
 */

/** The tolerated difference between the clock of this process and that of workerd or tallykeep. */
export const SLACK_MS = 10;

const keyOf = ({ binding, name, id }) => `${binding} ${id ?? `name ${name}`}`;

export class Memory {
  #windows = new Map();
  #logs = new Map();
  #labels = new Map();
  #exports = new Map();

  /**
   * Returns the identifier's latest rate limit window as `{ startMs, endMs }`, or undefined if no check has been
   * allowed since the last reset.
   */
  window(object, identifier) {
    return this.#windows.get(`${keyOf(object)} ${identifier}`);
  }

  /**
   * Records the identifier's current rate limit window. If the same window is recorded twice with different end times,
   * the later end time is kept.
   */
  recordWindow(object, identifier, startMs, endMs) {
    const old = this.window(object, identifier);
    const latest = old?.startMs === startMs ? Math.max(old.endMs, endMs) : endMs;
    this.#windows.set(`${keyOf(object)} ${identifier}`, { startMs, endMs: latest });
  }

  reset(object, identifier) {
    this.#windows.delete(`${keyOf(object)} ${identifier}`);
  }

  /**
   * Records a logged entry. workerd and tallykeep give the same entry different ids, so entries are matched by `label`
   * instead.
   */
  recordEntry(object, label, id, sentMs, receivedMs) {
    const log = { label, id, sentMs, receivedMs, timeMs: undefined };
    this.#labels.set(id, log);
    this.logs(object).push(log);
  }

  /** The entries of an object, in the order in which they were logged. */
  logs(object) {
    const key = keyOf(object);
    if (!this.#logs.has(key)) this.#logs.set(key, []);
    return this.#logs.get(key);
  }

  /** Returns the normalized entries of the object's last JSON export. */
  exported(object) {
    return this.#exports.get(keyOf(object)) ?? [];
  }

  recordExport(object, entries) {
    this.#exports.set(keyOf(object), entries);
  }

  logOf(id) {
    return this.#labels.get(id);
  }

  /** Records the timestamp that a response reported for an entry. */
  recordTimestamp(log, timeMs) {
    log.timeMs = timeMs;
  }
}
