/** A table for a list that the node returns in pages. */

import { readPages } from "./api.js";
import { button, fill, h } from "./dom.js";
import { emptyBox, loadingBox, problemBox } from "./problem.js";
import { Table } from "./table.js";

/**
 * Returns an element with the first rows, and a button that loads more. `read(cursor)` fetches `{ rows, cursor }`,
 * `order` compares two rows, and `none` is the text for an empty list. The other options are passed to `Table`.
 */
export function pagedList({ read, order, none, signal, ...options }) {
  const table = new Table(options);
  const results = h("div", {}, loadingBox());
  const more = button("Load more", load);
  const note = h("span", { class: "muted" }, "The list is not complete yet.");
  const rest = h("div", { class: "actions", hidden: true }, more, note);
  let rows = [];
  let cursor;

  async function load() {
    more.disabled = true;
    try {
      const found = await readPages("rows", cursor, read);
      rows = [...rows, ...found.rows];
      if (order) rows.sort(order);
      cursor = found.cursor;
      table.update(rows);
      fill(results, rows.length ? table.element : emptyBox(cursor ? "Nothing so far." : none));
      rest.hidden = !cursor;
    } catch (error) {
      if (!signal.aborted) fill(results, problemBox(error, load));
    } finally {
      more.disabled = false;
    }
  }

  load();
  return h("div", { class: "list" }, results, rest);
}
