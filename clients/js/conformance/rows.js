/** The rows of `docs/reference/compatibility.md`. */

/** The names of all rows: `section: case`. */
export function rowsOf(page) {
  const rows = [];
  let section;
  for (const line of page.split("\n")) {
    if (line.startsWith("## ")) section = line.slice(3).trim();
    const cell = /^\| (.*?) \|/.exec(line)?.[1];
    if (cell !== undefined && cell !== "case") rows.push(`${section}: ${cell.trim()}`);
  }
  return rows;
}
