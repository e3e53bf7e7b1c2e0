/** The policies view, which lists all stored policies. */

import { listBindings, getJson } from "../api.js";
import { actions, button, fill, h } from "../dom.js";
import { NONE, formatCount, safeLines, safeText, timeTag } from "../format.js";
import { describeLimits } from "../limits.js";
import { startLoading } from "../load.js";
import { emptyBox, loadingBox } from "../problem.js";
import { link } from "../router.js";
import { Table } from "../table.js";
import { mountPolicy } from "./policy.js";
import { deletePolicy, editPolicy } from "./policy-change.js";

const policyKey = ({ binding, type }) => JSON.stringify([binding, type]);

/** Renders a link to a policy's page, or plain text if the policy's binding is no longer configured. */
const policyLink = ({ binding, type }, text) =>
  binding === null ? text : h("a", { href: link(["policies", binding, type]) }, text);

export function mount(container, { rest: [binding, type] }, viewSignal) {
  if (type !== undefined) return mountPolicy(container, { binding, type }, viewSignal);
  let policies = [];
  let bindings = [];

  const table = new Table({
    caption: "Policies for checks that specify no limits",
    key: policyKey,
    kind: "policies",
    columns: [
      { title: "Type", cell: (row) => policyLink(row, safeText(row.type, 512)) },
      { title: "Binding", kind: "code", cell: (row) => row.binding ?? NONE },
      { title: "Limits", cell: (row) => safeLines(describeLimits(row)) },
      { title: "Plans", cell: (row) => safeText(row.plans.map(({ name }) => name).join(", ") || undefined) },
      { title: "With terms", kind: "number", cell: (row) => policyLink(row, formatCount(row.identifiers)) },
      { title: "Updated", cell: (row) => timeTag(row.updatedTime) },
      { title: "Actions", cell: (row) => row.binding !== null && policyActions(row) },
    ],
  });
  const results = h("div", {}, loadingBox());
  const create = button("New policy…", () => editPolicy({ revision: 0 }, bindings), "main");
  fill(container, actions(create), results);

  /** Renders a row's buttons. They outlive changes to the policy, so they look up its current version on each click. */
  function policyActions(row) {
    const current = () => policies.find((one) => policyKey(one) === policyKey(row));
    return actions(
      button("Change…", () => editPolicy(current())),
      button("Delete…", () => deletePolicy(current()), "danger"),
    );
  }

  startLoading(results, viewSignal, async (signal) => {
    [{ policies }, bindings] = await Promise.all([
      getJson("admin/policies", { signal }),
      listBindings("RateLimiter", signal),
    ]);
    table.update(policies);
    fill(results, policies.length ? table.element : emptyBox("There are no policies yet."));
  });
}
