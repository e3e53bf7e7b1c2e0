/** The view of one policy: its limits, its change history, and its exceptions. */

import { getJson, withQuery } from "../api.js";
import { factList, fill, h } from "../dom.js";
import { NONE, safeText, timeTag } from "../format.js";
import { formatRule } from "../limits.js";
import { pagedList } from "../list.js";
import { emptyBox, loadingBox, problemBox } from "../problem.js";
import { link } from "../router.js";
import { policyPath } from "./policy-change.js";
import { policyHistory } from "./policy-history.js";

const PAGE_EXCEPTIONS = 100;

export function mountPolicy(container, { binding, type }, signal) {
  const summary = h("div", {}, loadingBox());
  const excepted = h("div", {});
  const back = h("p", {}, h("a", { href: link(["policies"]) }, "← all policies"));
  fill(container, back, summary, policyHistory({ binding, type }, signal), excepted);

  async function load() {
    try {
      const policy = await getJson(policyPath({ binding, type }), { signal });
      const pairs = [
        ["Type", safeText(type, 512)],
        ["Binding", h("code", {}, binding)],
        ["Limits", h("code", {}, safeText(formatRule(policy), 4096))],
        ["Updated", timeTag(policy.updatedTime)],
      ];
      fill(summary, factList(pairs, { class: "facts card" }));
      fill(excepted, exceptionList());
    } catch (error) {
      if (signal.aborted) return;
      // A deleted policy still has its history.
      fill(summary, error.status === 404 ? emptyBox("This type has no policy now.") : problemBox(error, load));
    }
  }

  function exceptionList() {
    const page = (identifier) => link(["identifier"], { identifier, type });
    return pagedList({
      signal,
      async read(cursor) {
        const path = `admin/policies/${encodeURIComponent(type)}/identifiers`;
        const found = await getJson(withQuery(path, { binding, limit: PAGE_EXCEPTIONS, cursor }), { signal });
        return { rows: found.exceptions, cursor: found.cursor };
      },
      none: "No exception applies now.",
      caption: "Exceptions that apply now",
      key: ({ identifier, until }) => JSON.stringify([identifier, until]),
      columns: [
        { title: "Identifier", cell: (row) => h("a", { href: page(row.identifier) }, safeText(row.identifier)) },
        { title: "Change to the policy", cell: (row) => h("code", {}, safeText(formatRule(row), 4096)) },
        { title: "Ends", cell: (row) => (row.until ? timeTag(row.until) : NONE) },
      ],
    });
  }

  load();
}
