/** Parses the table rows of `docs/reference/compatibility.md`, each of which documents one difference. */

/** Returns the name of each table row, as `section: case`. */
export function parseRows(page) {
  const rows = [];
  let section;
  for (const line of page.split("\n")) {
    if (line.startsWith("## ")) section = line.slice(3).trim();
    const cell = /^\| (.*?) \|/.exec(line)?.[1];
    if (cell !== undefined && cell !== "case") rows.push(`${section}: ${cell.trim()}`);
  }
  return rows;
}
