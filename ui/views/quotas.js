/** Who has used most of a metered limit in the current period. */

import { bindingNames, getJson, withQuery } from "../api.js";
import { field, fill, h, select } from "../dom.js";
import { count, foreign, share, time } from "../format.js";
import { pagedList } from "../list.js";
import { loadingBox, problemBox } from "../problem.js";
import { go, link } from "../router.js";

export const title = "Near a quota";

const PERCENTS = ["50", "80", "90", "100"];

export function mount(container, { query }) {
  const ended = new AbortController();
  const { signal } = ended;
  const { percent = "80" } = query;

  async function load() {
    try {
      const bindings = await bindingNames("RateLimiter", signal);
      const { binding = bindings[0] } = query;
      fill(container, form(bindings, binding), list(binding));
    } catch (error) {
      if (!signal.aborted) fill(container, problemBox(error, load));
    }
  }

  function form(bindings, binding) {
    const submit = (event) => {
      event.preventDefault();
      go(link(["quotas"], Object.fromEntries(new FormData(event.target))), load);
    };
    const names = bindings.map((name) => [name, name]);
    const percents = PERCENTS.map((one) => [one, `${one}% or more`]);
    return h(
      "form",
      { class: "toolbar", role: "search", "aria-label": title, onsubmit: submit },
      field("Binding", select({ name: "binding" }, names, binding)),
      field("Used", select({ name: "percent" }, percents, percent)),
      h("button", { type: "submit", class: "main" }, "Show"),
    );
  }

  function list(binding) {
    const part = ({ total, quota }) => total / Math.max(quota, 1);
    const page = ({ identifier, type }) => link(["identifier"], { identifier, type });
    return pagedList({
      signal,
      async read(cursor) {
        const path = withQuery("usage", { binding, status: "open", minPercent: percent, cursor });
        const found = await getJson(path, { signal });
        return { rows: found.periods, cursor: found.cursor };
      },
      order: (one, other) => part(other) - part(one),
      none: `Nobody has used ${percent}% of a metered limit in the current period.`,
      caption: "Metered limits in the current period, the fullest first",
      key: (row) => JSON.stringify([row.type, row.identifier, row.limit, row.startTime, row.endTime]),
      columns: [
        { title: "Identifier", cell: (row) => h("a", { href: page(row) }, foreign(row.identifier)) },
        { title: "Type", cell: (row) => foreign(row.type) },
        { title: "Limit", cell: (row) => foreign(row.limit) },
        { title: "Used", kind: "number", cell: (row) => `${count(row.total)} of ${count(row.quota)}` },
        { title: "Share", cell: (row) => share(row.total, row.quota) },
        { title: "Period ends", cell: (row) => time(row.endTime) },
      ],
    });
  }

  fill(container, loadingBox());
  load();
  return { unmount: () => ended.abort() };
}
