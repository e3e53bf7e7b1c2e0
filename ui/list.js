/** Elements that show a list from the node. */

import { listBindings, readPages } from "./api.js";
import { button, fill, h, select } from "./dom.js";
import { emptyBox, loadingBox, startLoading } from "./problem.js";
import { Table } from "./table.js";

/**
 * Returns an element with the first rows, and a button that loads more. `read(cursor)` fetches a page, with its rows in
 * `field`. `order` compares two rows, and `none` is the text for an empty list. `Table` gets the other options.
 */
export function pagedList({ read, field = "rows", order, none, signal, ...options }) {
  const table = new Table(options);
  const results = h("div", {}, loadingBox());
  const more = button("Load more", () => load());
  const note = h(
    "span",
    { class: "muted" },
    "The list is not complete yet.",
    order && " Only the loaded rows are sorted.",
  );
  const rest = h("div", { class: "actions", hidden: true }, more, note);
  let rows = [];
  let cursor;

  const load = startLoading(results, signal, async () => {
    more.disabled = true;
    const found = await readPages(field, cursor, read).finally(() => (more.disabled = false));
    rows = [...rows, ...found[field]];
    if (order) rows.sort(order);
    cursor = found.cursor;
    table.update(rows);
    fill(results, rows.length ? table.element : emptyBox(cursor ? "No results have been found yet." : none));
    rest.hidden = !cursor;
  });
  return h("div", { class: "list" }, results, rest);
}

/** Renders a drop-down list with the options `first`, followed by the bindings of a class once they are loaded. */
export function bindingSelect(className, first, chosen, signal) {
  const element = select({ name: "binding" }, first, chosen);
  const add = (name) => {
    if ([...element.options].some(({ value }) => value === name)) return;
    element.append(h("option", { selected: name === chosen }, name));
  };
  if (chosen) add(chosen);
  // A restricted token cannot list the bindings, but can still use the view.
  listBindings(className, signal).then(
    (names) => names.forEach(add),
    () => {},
  );
  return element;
}
