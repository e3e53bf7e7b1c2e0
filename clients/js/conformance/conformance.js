/** Runs episodes, which are independent sequences of calls, until the requested number of calls is reached. */

import { readFile } from "node:fs/promises";

import { episode } from "./generator.js";
import { Report } from "./report.js";
import { parseRows } from "./rows.js";
import { RULES, UNTESTED, UNTESTED_SECTIONS } from "./rules.js";
import { Runner, Undecided } from "./runner.js";
import { startSides } from "./sides.js";

export const PAGE = new URL("../../../docs/reference/compatibility.md", import.meta.url);

/**
 * The number of episodes (call sequences) that run concurrently. Running several at once saves time, because an episode
 * spends most of its time sleeping, for example until a rate limit window ends.
 */
const CONCURRENCY = 4;
const ATTEMPTS_MAX = 20;

/**
 * Sends at least `calls` calls to both workerd and tallykeep, and returns a `Report` of the differences. If `only` is
 * set, runs only the episode (call sequence) with that number.
 */
export async function conformance(context, { seed, calls, only, objects }) {
  const sides = await startSides(context, { objects });
  const report = new Report(RULES);
  let next = only ?? 0;
  const runEpisodes = async () => {
    while (only === undefined ? report.calls < calls : next === only) {
      const index = next++;
      await play(sides, report, seed, index);
    }
  };
  await Promise.all(Array.from({ length: CONCURRENCY }, runEpisodes));
  return report;
}

async function play(sides, report, seed, index) {
  const { title, play } = episode(seed, index);
  const name = `--seed ${seed} --episode ${index} (${title})`;
  for (let attempt = 1; ; attempt++) {
    try {
      return await play(new Runner(sides, report, name), attempt);
    } catch (error) {
      // An earlier mismatch between workerd and tallykeep may have caused this error. If the report already has a
      // mismatch for this episode, ignore the error.
      if (report.hasUnexplained(name)) return;
      if (!(error instanceof Undecided)) throw new Error(`in ${name}`, { cause: error });
      if (attempt === ATTEMPTS_MAX) throw new Error(`the machine is too slow for ${name}`);
    }
  }
}

/**
 * Checks that `rules.js` and compatibility.md list the same differences. Returns an error message for each rule that
 * has no table row, and for each table row that has no rule.
 */
export async function findUnmatchedRows() {
  const rows = parseRows(await readFile(PAGE, "utf8"));
  const known = new Set([...RULES.map(({ row }) => row), ...Object.keys(UNTESTED)]);
  const isTestedElsewhere = (row) => UNTESTED_SECTIONS.some((section) => row.startsWith(`${section}: `));
  return [
    ...[...known]
      .filter((row) => !rows.includes(row))
      .map((row) => `docs/reference/compatibility.md has no row "${row}"`),
    ...rows
      .filter((row) => !known.has(row) && !isTestedElsewhere(row))
      .map((row) => `conformance/rules.js has no rule for the row "${row}"`),
  ];
}
