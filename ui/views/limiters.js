/** The limiters with the most denied checks on this node. */

import { getJson } from "../api.js";
import { fill, h } from "../dom.js";
import { formatCount, safeText, formatDuration } from "../format.js";
import { poll } from "../poll.js";
import { emptyBox, loadingBox, problemBox } from "../problem.js";
import { link } from "../router.js";
import { Table } from "../table.js";
import { otherPageLinks } from "../watch.js";

export const title = "Top limiters";

const INTERVAL_MS = 2_000;
const LIMITERS = 20;

/**
 * Returns the link to the page of a limiter's identifier. The type comes from the limiter's name, `type:identifier`.
 */
function identifierLink({ name, identifier }) {
  const type = name?.endsWith(`:${identifier}`) ? name.slice(0, -identifier.length - 1) : undefined;
  return link(["identifier"], { identifier, type });
}

export function mount(container, _route, signal) {
  let most = 1;
  const table = new Table({
    caption: "Limiters by denials",
    key: (row) => JSON.stringify([row.binding, row.id, row.identifier]),
    columns: [
      {
        title: "Limiter",
        cell: (row) => h("a", { href: link(["objects", row.binding, "id", row.id]) }, safeText(row.name ?? row.id)),
      },
      { title: "Identifier", cell: (row) => h("a", { href: identifierLink(row) }, safeText(row.identifier)) },
      { title: "Binding", kind: "code", cell: (row) => row.binding },
      { title: "Denied", kind: "number", cell: (row) => formatCount(row.refused) },
      {
        title: "Share",
        cell: (row) => h("meter", { min: 0, max: most, value: row.refused, "aria-label": `${row.refused} denials` }),
      },
    ],
  });
  const scope = h("p", { class: "muted" });
  const results = h("div", {}, loadingBox());
  fill(container, scope, results);

  async function load() {
    try {
      const { limiters, sinceTime } = await getJson(`admin/limiters/top?limit=${LIMITERS}`, { signal });
      most = Math.max(1, ...limiters.map(({ refused }) => refused));
      table.update(limiters);
      fill(
        scope,
        `Approximate number of checks that this node denied in the last ${formatDuration(Date.now() - sinceTime)}. `,
        ...otherPageLinks(),
      );
      fill(results, limiters.length ? table.element : emptyBox("This node has denied no checks."));
    } catch (error) {
      if (!signal.aborted) fill(results, problemBox(error));
    }
  }
  poll(INTERVAL_MS, load, signal);
}
