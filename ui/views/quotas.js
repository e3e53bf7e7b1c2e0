/** The identifiers that have used most of a metered limit in the current period. */

import { listBindings, getJson, withQuery } from "../api.js";
import { field, fill, h, searchForm, select } from "../dom.js";
import { formatCount, safeText, usageBar, timeTag } from "../format.js";
import { pagedList } from "../list.js";
import { loadingBox, problemBox } from "../problem.js";
import { navigate, link } from "../router.js";

export const title = "Near a limit";

const PERCENTS = ["50", "80", "90", "100"];

export function mount(container, { query }, signal) {
  const { percent = "80" } = query;

  async function load() {
    try {
      const bindings = await listBindings("RateLimiter", signal);
      const { binding = bindings[0] } = query;
      fill(container, filterForm(bindings, binding), usageList(binding));
    } catch (error) {
      if (!signal.aborted) fill(container, problemBox(error, load));
    }
  }

  function filterForm(bindings, binding) {
    const submit = (values) => navigate(link(["quotas"], values), load);
    const names = bindings.map((name) => [name, name]);
    const percents = PERCENTS.map((one) => [one, `${one}% or more`]);
    return searchForm(title, "Show", submit, [
      field("Binding", select({ name: "binding" }, names, binding)),
      field("Used", select({ name: "percent" }, percents, percent)),
    ]);
  }

  function usageList(binding) {
    const usedShare = ({ total, quota }) => total / Math.max(quota, 1);
    const page = ({ identifier, type }) => link(["identifier"], { identifier, type });
    return pagedList({
      signal,
      async read(cursor) {
        const path = withQuery("usage", { binding, status: "open", minPercent: percent, cursor });
        const found = await getJson(path, { signal });
        return { rows: found.periods, cursor: found.cursor };
      },
      order: (one, other) => usedShare(other) - usedShare(one),
      none: `No identifier has used ${percent}% of a metered limit in the current period.`,
      caption: "Metered limits in the current period, highest usage first",
      key: (row) => JSON.stringify([row.type, row.identifier, row.limit, row.startTime, row.endTime]),
      columns: [
        { title: "Identifier", cell: (row) => h("a", { href: page(row) }, safeText(row.identifier)) },
        { title: "Type", cell: (row) => safeText(row.type) },
        { title: "Limit", cell: (row) => safeText(row.limit) },
        { title: "Used", kind: "number", cell: (row) => `${formatCount(row.total)} of ${formatCount(row.quota)}` },
        { title: "Share", cell: (row) => usageBar(row.total, row.quota) },
        { title: "Credits", kind: "number", cell: (row) => formatCount(row.credits?.closing) },
        { title: "Period ends", cell: (row) => timeTag(row.endTime) },
      ],
    });
  }

  fill(container, loadingBox());
  load();
}
