/** Tables whose rows are updated in place. */

import { fill, h } from "./dom.js";
import { formatCount } from "./format.js";

/**
 * A table that reuses row elements by key and leaves unchanged cells alone, which preserves the focus. On a phone, a
 * row becomes a block, and `data-title` labels each cell. Explicit roles keep it a table for screen readers.
 */
export class Table {
  #columns;
  #key;
  #body;
  #rows = new Map();

  /**
   * Creates an empty table. Each column is `{ title, cell(row), kind, control }`, where `control` is an element for
   * its heading. `key(row)` returns a unique value, and `caption` describes the rows. If `kind` is `lines`, each row
   * takes one line.
   */
  constructor({ caption, columns, key, kind }) {
    this.#columns = columns;
    this.#key = key;
    this.#body = h("tbody", { role: "rowgroup" });
    const heads = columns.map(({ title, kind, control }) =>
      h("th", { scope: "col", role: "columnheader", class: kind === "number" && kind }, title, control),
    );
    this.element = h(
      "table",
      { role: "table", class: kind },
      h("caption", {}, caption),
      h("thead", { role: "rowgroup" }, h("tr", { role: "row" }, heads)),
      this.#body,
    );
  }

  update(rows) {
    const seen = new Map();
    for (const row of rows) {
      const key = this.#key(row);
      const element = this.#rows.get(key) ?? this.#createRow();
      this.#columns.forEach((column, index) => fill(element.children[index], column.cell(row)));
      seen.set(key, element);
    }
    this.#rows = seen;
    const wanted = [...seen.values()];
    wanted.forEach((element, index) => {
      if (this.#body.children[index] !== element) this.#body.insertBefore(element, this.#body.children[index] ?? null);
    });
    while (this.#body.children.length > wanted.length) this.#body.lastChild.remove();
  }

  #createRow() {
    const cells = this.#columns.map(({ title, kind }) => h("td", { role: "cell", class: kind, "data-title": title }));
    return h("tr", { role: "row" }, cells);
  }
}

/** Renders a table from the given rows. */
export function staticTable(caption, rows, columns) {
  const table = new Table({ caption, columns, key: (row) => row });
  table.update(rows);
  return table.element;
}

export function numberColumn(title, key = title.toLowerCase()) {
  return { title, kind: "number", cell: (row) => formatCount(row[key]) };
}

const CREDIT_TITLES = ["Opening", "Granted", "Returned", "Used", "Expired", "Revoked", "Closing"];
/** The columns for the movements of credits. */
export const CREDIT_COLUMNS = CREDIT_TITLES.map((title) => numberColumn(title));
