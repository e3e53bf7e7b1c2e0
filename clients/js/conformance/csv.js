/** Builds the expected CSV exports of tallykeep and of the original Durable Object. */

import { writeJson } from "./json.js";

const COLUMNS = ["id", "timestamp", "type", "action", "userId", "ip", "details"];

/** The ways in which tallykeep's CSV differs from the original Durable Object's. */
export const STYLES = ["line ends", "quoted cells", "quoted details", "guarded formulas", "other members"];

/**
 * Formats entries as CSV. `styles` is a subset of `STYLES`. An empty list gives the original Durable Object's format,
 * and the full list gives tallykeep's.
 */
export function csv(entries, styles) {
  const has = (style) => styles.includes(style);
  const guarded = (cell) => (has("guarded formulas") && /^'*[=+\-@\t\r]/.test(cell) ? `'${cell}` : cell);
  const quoted = (cell) => (has("quoted cells") && /[",\r\n]/.test(cell) ? `"${cell.replaceAll('"', '""')}"` : cell);
  const cellOf = (column, tree) => {
    if (tree === undefined) return "";
    if (column === "id" || column === "timestamp") return tree.descriptions[0];
    if (column !== "details") return quoted(guarded(JSON.parse(tree.text)));
    const text = writeJson(tree).replaceAll('"', '""');
    return has("quoted details") ? `"${text}"` : text;
  };
  // The `other` column holds an entry's non-standard fields as JSON. The only such field that these tests generate is
  // `requestId`.
  const otherOf = (entry) =>
    entry.get("requestId") === undefined ? "" : `"{""requestId"":${writeJson(entry.get("requestId"))}}"`;
  const line = (cells, other) => (has("other members") ? [...cells, other] : cells).join(",");
  const rows = entries.map((entry) =>
    line(
      COLUMNS.map((column) => cellOf(column, entry.get(column))),
      otherOf(entry),
    ),
  );
  const head = line(COLUMNS, "other");
  return has("line ends") ? [head, ...rows].map((line) => `${line}\r\n`).join("") : `${head}\n${rows.join("\n")}`;
}

/** Returns the `STYLES` that affect how these entries are formatted. */
export function stylesOf(entries) {
  const all = csv(entries, STYLES);
  return STYLES.filter(
    (style) =>
      csv(
        entries,
        STYLES.filter((other) => other !== style),
      ) !== all,
  );
}
