/** The customers' usage of metered limits in the current period. */

import { getJson, withQuery } from "../api.js";
import { field, fill, readForm, searchForm, select } from "../dom.js";
import { formatCount, safeText, timeTag, usageBar } from "../format.js";
import { bindingSelect, pagedList } from "../list.js";
import { customerLink } from "./customer.js";

const PERCENTS = [["", "Any amount"], ...["50", "80", "90", "100"].map((one) => [one, `${one}% or more`])];

/** A prepaid limit has no allowance of which a share could be used, so its rows come last. */
const usedShare = ({ total, allowance }) => (allowance > 0 ? total / allowance : -1);

export function mount(container, { query }, signal) {
  const form = searchForm("usage", "Filter", [
    field("Allowance used", select({ name: "percent" }, PERCENTS, query.percent)),
    field("Binding", bindingSelect("RateLimiter", [["", "Default"]], query.binding, signal)),
  ]);
  const { binding, percent } = readForm(form);
  const list = pagedList({
    signal,
    async read(cursor) {
      const page = await getJson(withQuery("usage", { binding, status: "open", minPercent: percent, cursor }), {
        signal,
      });
      // For the node, an allowance of 0 has reached every percentage, however many credits remain.
      return { ...page, periods: page.periods.filter((row) => !percent || row.allowance > 0 || !row.credits?.closing) };
    },
    field: "periods",
    order: (one, other) => usedShare(other) - usedShare(one),
    none: "No metered usage matches in the current period. Search for a customer to see all of their limits.",
    caption: "Metered usage in the current period",
    key: (row) => JSON.stringify([row.type, row.identifier, row.limit, row.startTime, row.endTime]),
    columns: [
      { title: "Identifier", cell: customerLink },
      { title: "Type", cell: (row) => safeText(row.type) },
      { title: "Limit", cell: (row) => safeText(row.limit) },
      { title: "Billed", kind: "wide", cell: (row) => usageBar(row.total, row.allowance, row.credits?.closing) },
      { title: "Credits", kind: "number", cell: (row) => formatCount(row.credits?.closing) },
      { title: "Period ends", cell: (row) => timeTag(row.endTime) },
    ],
  });
  fill(container, form, list);
}
