/** Summarizes a run as a Markdown table, in the row order of `docs/reference/compatibility.md`. */

const number = (value) => value.toLocaleString("en-US");

export function summary(report, order, seed) {
  const { calls, equal, rows, unexplained } = report;
  const lines = [
    `Seed ${seed}: ${number(calls)} calls were sent to both sides. ${number(equal)} responses were equivalent,`,
    `${number(calls - equal - unexplained.length)} differed as documented, and ${number(unexplained.length)} differed unexpectedly.`,
    "",
    "| table | case | responses |",
    "|---|---|---|",
  ];
  const benign = report.benignRows;
  for (const [row, count] of [...rows].sort(([a], [b]) => order.indexOf(a) - order.indexOf(b))) {
    const [section, name] = row.split(/: (.*)/s);
    lines.push(`| ${section} | ${name} | ${number(count)}${benign.has(row) ? " *" : ""} |`);
  }
  lines.push("", "\\* Responses with only these differences count as equivalent.");
  return lines.join("\n");
}
