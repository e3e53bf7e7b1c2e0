/** The view of one policy: its limits, its plans, its customers' terms, and its change history. */

import { getJson, withQuery } from "../api.js";
import { factList, fill, h } from "../dom.js";
import { formatCount, safeLines, safeText, timeTag } from "../format.js";
import { describeLimits, describePlan, describeTerms } from "../limits.js";
import { pagedList } from "../list.js";
import { emptyBox, loadingBox, startLoading } from "../problem.js";
import { staticTable } from "../table.js";
import { customerLink } from "./customer.js";
import { policyPath } from "./policy-change.js";
import { policyHistory } from "./policy-history.js";

const PAGE_IDENTIFIERS = 100;

export function mountPolicy(container, { binding, type }, signal) {
  const summary = h("div", { class: "stack" }, loadingBox());
  fill(container, summary, policyHistory({ binding, type }, signal));

  startLoading(summary, signal, async () => {
    const policy = await getJson(policyPath({ binding, type }), { signal }).catch((error) => {
      if (error.status !== 404) throw error;
    });
    // A deleted policy still has its history.
    if (!policy) return fill(summary, emptyBox("This type has no policy."));
    const pairs = [
      ["Type", safeText(type, 512)],
      ["Binding", h("code", {}, binding)],
      ["Limits", safeLines(describeLimits(policy))],
      ["Updated", timeTag(policy.updatedTime)],
    ];
    fill(summary, factList(pairs, { class: "facts card" }), plansTable(policy.plans), termsList(binding, type, signal));
  });
}

function termsList(binding, type, signal) {
  const path = `admin/policies/${encodeURIComponent(type)}/terms`;
  return pagedList({
    signal,
    read: (cursor) => getJson(withQuery(path, { binding, limit: PAGE_IDENTIFIERS, cursor }), { signal }),
    field: "identifiers",
    none: "No customer has terms under this policy.",
    caption: "Customers with terms",
    key: ({ identifier }) => identifier,
    columns: [
      { title: "Identifier", cell: customerLink },
      { title: "Terms", cell: (row) => safeLines(describeTerms(row)) },
    ],
  });
}

function plansTable(plans) {
  if (plans.length === 0) return emptyBox('This policy has no plans. To create one, see "tallykeep plans put --help".');
  return staticTable("Plans", plans, [
    { title: "Plan", cell: ({ name }) => safeText(name) },
    { title: "Changes to the limits", cell: (plan) => safeLines(describePlan(plan)) },
    { title: "Customers, current or pending", kind: "number", cell: ({ identifiers }) => formatCount(identifiers) },
  ]);
}
