/** The view of one policy: its limits, its change history, and its exceptions. */

import { getJson, withQuery } from "../api.js";
import { factList, fill, h } from "../dom.js";
import { NONE, safeLines, safeText, timeTag } from "../format.js";
import { describeRule } from "../limits.js";
import { pagedList } from "../list.js";
import { emptyBox, loadingBox, problemBox } from "../problem.js";
import { customerLink } from "./customer.js";
import { policyPath } from "./policy-change.js";
import { policyHistory } from "./policy-history.js";

const PAGE_EXCEPTIONS = 100;

export function mountPolicy(container, { binding, type }, signal) {
  const summary = h("div", {}, loadingBox());
  const excepted = h("div", {});
  fill(container, summary, excepted, policyHistory({ binding, type }, signal));

  async function load() {
    try {
      const policy = await getJson(policyPath({ binding, type }), { signal });
      const pairs = [
        ["Type", safeText(type, 512)],
        ["Binding", h("code", {}, binding)],
        ["Limits", safeLines(describeRule(policy))],
        ["Updated", timeTag(policy.updatedTime)],
      ];
      fill(summary, factList(pairs, { class: "facts card" }));
      fill(excepted, exceptionList());
    } catch (error) {
      if (signal.aborted) return;
      // A deleted policy still has its history.
      fill(summary, error.status === 404 ? emptyBox("This type has no policy.") : problemBox(error, load));
    }
  }

  function exceptionList() {
    return pagedList({
      signal,
      async read(cursor) {
        const path = `admin/policies/${encodeURIComponent(type)}/identifiers`;
        const found = await getJson(withQuery(path, { binding, limit: PAGE_EXCEPTIONS, cursor }), { signal });
        return { rows: found.exceptions, cursor: found.cursor };
      },
      none: "This policy has no exceptions.",
      caption: "Exceptions",
      key: ({ identifier, until }) => JSON.stringify([identifier, until]),
      columns: [
        { title: "Identifier", cell: (row) => customerLink(row) },
        { title: "Change to the policy", cell: (row) => safeLines(describeRule(row)) },
        { title: "Ends", cell: (row) => (row.until ? timeTag(row.until) : NONE) },
      ],
    });
  }

  load();
}
