/** The view of one policy: its limits, its plans, its customers' terms, and its change history. */

import { getJson, withQuery } from "../api.js";
import { actions, button, factList, fill, h } from "../dom.js";
import { formatCount, safeLines, safeText, timeTag } from "../format.js";
import { describeLimits, describePlan, describeTerms } from "../limits.js";
import { pagedList } from "../list.js";
import { startLoading } from "../load.js";
import { emptyBox, loadingBox } from "../problem.js";
import { staticTable } from "../table.js";
import { customerLink } from "./customer.js";
import { deletePlan, editPlan } from "./plan-change.js";
import { deletePolicy, editPolicy, policyPath } from "./policy-change.js";
import { policyHistory } from "./policy-history.js";

const PAGE_IDENTIFIERS = 100;

export function mountPolicy(container, { binding, type }, signal) {
  const summary = h("div", { class: "stack" }, loadingBox());
  /** A deleted policy still has its history, from which it can be restored. */
  const missing = { binding, type, revision: 0, limits: [], plans: [] };
  let policy = missing;
  const restore = (name, limits) => (name ? editPlan(policy, { name, limits }) : editPolicy({ ...policy, limits }));
  fill(container, summary, policyHistory({ binding, type }, restore, signal));

  startLoading(summary, signal, async (signal) => {
    policy = await getJson(withQuery(policyPath({ type }), { binding }), { signal }).catch((error) => {
      if (error.status !== 404) throw error;
      return missing;
    });
    if (policy === missing) return fill(summary, emptyBox("This type has no policy."));
    const pairs = [
      ["Type", safeText(type, 512)],
      ["Binding", h("code", {}, binding)],
      ["Limits", safeLines(describeLimits(policy))],
      ["Updated", timeTag(policy.updatedTime)],
    ];
    const buttons = actions(
      button("Change…", () => editPolicy(policy), "main"),
      button("New plan…", () => editPlan(policy, { limits: {} })),
      button("Delete…", () => deletePolicy(policy), "danger"),
    );
    const facts = factList(pairs, { class: "facts card" });
    summary.replaceChildren(buttons, facts, plansTable(policy), termsList(binding, type, signal));
  });
}

function termsList(binding, type, signal) {
  const path = policyPath({ type }, "terms");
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

function plansTable(policy) {
  if (policy.plans.length === 0) return emptyBox("This policy has no plans.");
  const planActions = (plan) =>
    actions(
      button("Change…", () => editPlan(policy, plan)),
      button("Delete…", () => deletePlan(policy, plan), "danger"),
    );
  return staticTable("Plans", policy.plans, [
    { title: "Plan", cell: ({ name }) => safeText(name) },
    { title: "Changes to the limits", cell: (plan) => safeLines(describePlan(plan)) },
    { title: "Customers, current or pending", kind: "number", cell: ({ identifiers }) => formatCount(identifiers) },
    { title: "Actions", cell: planActions },
  ]);
}
