/** Parses Prometheus' text format, and computes rates and quantiles from two snapshots. */

const SAMPLE = /^([a-zA-Z_:][\w:]*)(\{.*\})? (\S+)/;
const LABEL = /(\w+)="((?:[^"\\]|\\.)*)"/g;
const ESCAPES = { "\\n": "\n", "\\\\": "\\", '\\"': '"' };

/** All metric samples of a node at one point in time. */
export class Snapshot {
  #samples = new Map();

  /** Parses `text`, the response of `/metrics` at the time `atMs`. */
  constructor(text, atMs) {
    this.atMs = atMs;
    for (const line of text.split("\n")) {
      const found = SAMPLE.exec(line);
      if (!found) continue;
      const [, name, labels = "", value] = found;
      if (!this.#samples.has(name)) this.#samples.set(name, new Map());
      this.#samples.get(name).set(labels, { labels: parseLabels(labels), value: parseValue(value) });
    }
  }

  /** Returns the samples of the metric `name` whose labels satisfy `where`, each as `{ labels, value }`. */
  findSamples(name, where = () => true) {
    return [...(this.#samples.get(name)?.values() ?? [])].filter(({ labels }) => where(labels));
  }

  /** Returns the sum of the matching samples, or undefined if there are none. */
  sum(name, where) {
    const samples = this.findSamples(name, where);
    return samples.length ? samples.reduce((sum, { value }) => sum + value, 0) : undefined;
  }

  /**
   * Returns the increase of a counter since `before`, over all matching series. A decrease means that the node
   * restarted.
   */
  increase(before, name, where) {
    return this.#increases(before, name, where).reduce((sum, { grown }) => sum + grown, 0);
  }

  /** Returns the increase of a counter per second since the snapshot `before`. */
  rate(before, name, where) {
    return (this.increase(before, name, where) * 1000) / (this.atMs - before.atMs);
  }

  /**
   * Returns the quantile `q` of a histogram's observations since `before`, or undefined if there are none. Interpolates
   * within a bucket, as Prometheus does. A quantile above the last bound is reported as that bound.
   */
  quantile(before, name, q, where) {
    const grown = new Map();
    for (const { labels, grown: more } of this.#increases(before, `${name}_bucket`, where)) {
      const bound = parseValue(labels.le);
      grown.set(bound, (grown.get(bound) ?? 0) + more);
    }
    const buckets = [...grown].sort(([a], [b]) => a - b);
    const total = buckets.at(-1)?.[1];
    if (!total) return undefined;
    const rank = q * total;
    const index = buckets.findIndex(([, below]) => below >= rank);
    const [bound, below] = buckets[index];
    const [lower, before_] = index > 0 ? buckets[index - 1] : [0, 0];
    if (bound === Infinity) return lower;
    return lower + ((bound - lower) * (rank - before_)) / (below - before_ || 1);
  }

  #increases(before, name, where = () => true) {
    const old = before.#samples.get(name);
    const samples = [...(this.#samples.get(name) ?? [])].filter(([, { labels }]) => where(labels));
    return samples.map(([key, { labels, value }]) => {
      const was = old?.get(key)?.value ?? 0;
      return { labels, grown: value >= was ? value - was : value };
    });
  }
}

function parseLabels(text) {
  const labels = {};
  for (const [, name, value] of text.matchAll(LABEL)) {
    labels[name] = value.replace(/\\[n\\"]/g, (escaped) => ESCAPES[escaped]);
  }
  return labels;
}

const parseValue = (text) => Number(text.replace("Inf", "Infinity"));
