/**
 * Counts the calls sent to workerd and tallykeep, and collects unexpected differences between their responses.
 * `rules.js` defines which differences are expected.
 */

import { show } from "./compare.js";

export class Report {
  #rules;
  #counts = new Map();
  calls = 0;
  equal = 0;
  /**
   * The differences that no rule permits, each as `{ exchange, differences }`. An exchange is a call together with the
   * responses of workerd and tallykeep.
   */
  unexplained = [];

  constructor(rules) {
    this.#rules = rules;
  }

  /** Records an exchange (a call and both responses), and matches its differences against the rules. */
  add(exchange) {
    this.calls += 1;
    const matched = exchange.differences.map((difference) => ({
      difference,
      rules: this.#rules.filter((rule) => explains(rule, difference, exchange)),
    }));
    const differences = matched.filter(({ rules }) => rules.length === 0).map(({ difference }) => difference);
    if (differences.length > 0) this.unexplained.push({ exchange, differences });
    const rules = new Set(matched.flatMap((match) => match.rules));
    for (const rule of rules) this.#counts.set(rule, (this.#counts.get(rule) ?? 0) + 1);
    if (differences.length === 0 && [...rules].every(({ benign }) => benign)) this.equal += 1;
    for (const row of new Set([...rules].map((rule) => rule.row))) this.rows.set(row, (this.rows.get(row) ?? 0) + 1);
  }

  /** Returns true if an unexpected difference was found in this episode (call sequence). */
  hasUnexplained(episode) {
    return this.unexplained.some(({ exchange }) => exchange.episode === episode);
  }

  /** The number of calls that showed each documented difference. The keys name the table rows of compatibility.md. */
  rows = new Map();

  /** The rules that never matched. */
  get unusedRules() {
    return this.#rules.filter((rule) => !this.#counts.has(rule));
  }

  /** The rows of compatibility.md that describe harmless differences, such as additional headers. */
  get benignRows() {
    return new Set(this.#rules.filter(({ benign }) => benign).map(({ row }) => row));
  }
}

/**
 * Returns true if the rule permits the difference. A malformed response can make the rule throw, which counts as false.
 */
function explains(rule, difference, exchange) {
  try {
    return rule.explains(difference, exchange);
  } catch (error) {
    if (error instanceof TypeError || error instanceof SyntaxError) return false;
    throw error;
  }
}

/**
 * Groups the calls with unexpected differences by path, tag and status codes, so that similar failures are printed
 * once.
 */
export function groupExchanges(unexplained) {
  const found = new Map();
  for (const one of unexplained) {
    const { call, original, ours } = one.exchange;
    const key = [call.path, call.tag, original.status, ours.status].join();
    found.set(key, [...(found.get(key) ?? []), one]);
  }
  return [...found.values()];
}

/** Builds the failure message for an unexpected difference. The message shows the call and both responses. */
export function explain({ exchange: { episode, call, bodies, original, ours }, differences }) {
  const { binding, name, id } = call.object;
  const truncate = (value) => {
    const text = typeof value === "string" ? value : (JSON.stringify(value) ?? "nothing");
    return text.length > 600 ? `${text.slice(0, 600)}… (${text.length} characters)` : text;
  };
  const formatResponse = (response) =>
    response.threw !== undefined
      ? `threw ${response.threw}`
      : `${response.status} ${JSON.stringify(response.headers)} ${truncate(show(response.body))}`;
  const lines = [
    episode,
    `${call.method} ${call.path} of ${binding} ${truncate(id ?? name)}${call.by ? ` by ${call.by}` : ""}${call.tag ? ` (${call.tag})` : ""}`,
    `  sent       ${truncate(bodies[1])}`,
  ];
  if (bodies[0] !== bodies[1]) lines.push(`  and        ${truncate(bodies[0])} to the original`);
  lines.push(`  original   ${formatResponse(original)}`, `  tallykeep  ${formatResponse(ours)}`);
  for (const { where, original: a, ours: b } of differences)
    lines.push(`  differ in ${where}: ${truncate(a)} / ${truncate(b)}`);
  return lines.join("\n");
}
