/** The command line of `scripts/suite.sh conformance`. README.md lists the options. */

import { readFile } from "node:fs/promises";
import { pathToFileURL } from "node:url";
import { parseArgs } from "node:util";

import { SEED } from "../test/support/seed.js";
import { conformance, PAGE, findUnmatchedRows } from "./conformance.js";
import { explain, groupExchanges } from "./report.js";
import { parseRows } from "./rows.js";
import { summary } from "./summary.js";

const DEFAULT_CALLS = 3_000;

const { values } = parseArgs({
  options: {
    seed: { type: "string" },
    calls: { type: "string" },
    episode: { type: "string" },
    objects: { type: "string" },
  },
});
const integer = (name, fallback) => {
  if (values[name] === undefined) return fallback;
  if (!/^\d+$/.test(values[name]) || !Number.isSafeInteger(Number(values[name])))
    throw new Error(`--${name} must be an integer`);
  return Number(values[name]);
};
const seed = integer("seed", SEED);
const calls = integer("calls", DEFAULT_CALLS);
const only = integer("episode");
const objects = values.objects && pathToFileURL(values.objects);

const cleanups = [];
let failed = false;
const fail = (line) => {
  failed = true;
  console.log(line);
};

for (const line of await findUnmatchedRows()) fail(`error: ${line}`);
console.log(`seed ${seed}`);
const startMs = performance.now();
try {
  const report = await conformance({ after: (cleanup) => cleanups.push(cleanup) }, { seed, calls, only, objects });
  for (const alike of groupExchanges(report.unexplained)) {
    fail(`\nNo row explains this, and ${alike.length - 1} more like it:\n${explain(alike[0])}`);
  }
  if (only === undefined && calls >= DEFAULT_CALLS) {
    for (const { row, about = "any call" } of report.unusedRules)
      fail(`error: a rule of the row "${row}" never matched (${about}), so the row may be out of date`);
  }
  const text = summary(report, parseRows(await readFile(PAGE, "utf8")), seed);
  console.log(`\n${text}\n\n${((performance.now() - startMs) / 1000).toFixed(1)} s`);
} finally {
  for (const cleanup of cleanups.reverse()) await cleanup();
}
process.exitCode = failed ? 1 : 0;
