/** The policies view, which lists all stored policies. */

import { listBindings, getJson } from "../api.js";
import { actions, button, fill, h } from "../dom.js";
import { NONE, formatCount, safeText, timeTag } from "../format.js";
import { formatLimits } from "../limits.js";
import { emptyBox, loadingBox, problemBox } from "../problem.js";
import { listen, recorded } from "../recorder.js";
import { link } from "../router.js";
import { Table } from "../table.js";
import { mountPolicy } from "./policy.js";
import { deletePolicy, editPolicy } from "./policy-change.js";

export const title = "Policies";

const policyKey = ({ binding, type }) => JSON.stringify([binding, type]);

/** Renders a link to a policy's page, or plain text if the policy's binding is no longer configured. */
const policyLink = ({ binding, type }, text) =>
  binding === null ? text : h("a", { href: link(["policies", binding, type]) }, text);

export function mount(container, { rest: [binding, type] }, signal) {
  if (type !== undefined) return mountPolicy(container, { binding, type }, signal);
  let policies = [];
  let bindings = [];

  const status = h("span", { role: "status" });
  const table = new Table({
    caption: "Stored limits, for checks without limits of their own",
    key: policyKey,
    kind: "policies",
    columns: [
      { title: "Type", cell: (row) => policyLink(row, safeText(row.type, 512)) },
      { title: "Binding", kind: "code", cell: (row) => row.binding ?? NONE },
      { title: "Limits", kind: "code", cell: (row) => safeText(formatLimits(row.limits), 4096) },
      { title: "Shadow", cell: (row) => (row.shadow ? "yes" : "no") },
      { title: "Exceptions", kind: "number", cell: (row) => policyLink(row, formatCount(row.exceptions)) },
      { title: "Revision", kind: "number", cell: (row) => formatCount(row.revision) },
      { title: "Updated", cell: (row) => timeTag(row.updatedTime) },
      { title: "Actions", cell: (row) => row.binding !== null && policyActions(row) },
    ],
  });
  const results = h("div", {}, loadingBox());
  const reservations = h("p", { class: "muted" });
  const create = button("New policy…", () => editPolicy({ revision: 0 }, bindings, status, load));
  fill(container, actions(create, status), results, reservations);

  /** Renders a row's buttons. They outlive changes to the policy, so they look up its current version on each click. */
  function policyActions(row) {
    const current = () => policies.find((one) => policyKey(one) === policyKey(row));
    return actions(
      button("Change…", () => editPolicy(current(), bindings, status, load)),
      button("Delete…", () => deletePolicy(current(), status, load), "danger"),
    );
  }

  async function load() {
    try {
      [{ policies }, bindings] = await Promise.all([
        getJson("admin/policies", { signal }),
        listBindings("RateLimiter", signal),
      ]);
      table.update(policies);
      fill(results, policies.length ? table.element : emptyBox("No policy is stored: each check has its own limits."));
    } catch (error) {
      if (!signal.aborted) fill(results, problemBox(error, load));
    }
  }

  load();
  listen(() => {
    const open = recorded.latest?.sum("tallykeep_reservations");
    fill(reservations, `Reservations that are not settled: ${formatCount(open)}.`);
  }, signal);
}
