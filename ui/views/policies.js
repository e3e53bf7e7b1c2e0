/** The stored policies. */

import { bindingNames, getJson } from "../api.js";
import { fill, h } from "../dom.js";
import { NONE, count, foreign, time } from "../format.js";
import { formatLimits } from "../limits.js";
import { emptyBox, loadingBox, problemBox } from "../problem.js";
import { listen, recorded } from "../recorder.js";
import { link } from "../router.js";
import { Table } from "../table.js";
import { mountPolicy } from "./policy.js";
import { askDelete, askPolicy } from "./policy-change.js";

export const title = "Policies";

const keyOf = ({ binding, type }) => JSON.stringify([binding, type]);

/** A link to a policy's page. A policy can be of a binding that the configuration no longer has. */
const linked = ({ binding, type }, text) =>
  binding === null ? text : h("a", { href: link(["policies", binding, type]) }, text);

export function mount(container, { rest: [binding, type] }) {
  if (type !== undefined) return mountPolicy(container, { binding, type });
  const ended = new AbortController();
  const { signal } = ended;
  let policies = [];
  let bindings = [];

  const said = h("span", { role: "status" });
  const button = (text, onclick, kind) => h("button", { type: "button", class: kind, onclick }, text);
  const table = new Table({
    caption: "Stored limits, for checks without limits of their own",
    key: keyOf,
    kind: "policies",
    columns: [
      { title: "Type", cell: (row) => linked(row, foreign(row.type, 512)) },
      { title: "Binding", kind: "code", cell: (row) => row.binding ?? NONE },
      { title: "Limits", kind: "code", cell: (row) => foreign(formatLimits(row.limits), 4096) },
      { title: "Shadow", cell: (row) => (row.shadow ? "yes" : "no") },
      { title: "Exceptions", kind: "number", cell: (row) => linked(row, count(row.exceptions)) },
      { title: "Revision", kind: "number", cell: (row) => count(row.revision) },
      { title: "Updated", cell: (row) => time(row.updatedTime) },
      { title: "Actions", cell: (row) => row.binding !== null && policyActions(row) },
    ],
  });
  const results = h("div", {}, loadingBox());
  const reservations = h("p", { class: "muted" });
  const create = button("New policy…", () => askPolicy({ revision: 0 }, bindings, said, load));
  fill(container, h("div", { class: "actions" }, create, said), results, reservations);

  /** The buttons stay when the policy changes, so they look it up. */
  function policyActions(row) {
    const current = () => policies.find((one) => keyOf(one) === keyOf(row));
    return h(
      "div",
      { class: "actions" },
      button("Change…", () => askPolicy(current(), bindings, said, load)),
      button("Delete…", () => askDelete(current(), said, load), "danger"),
    );
  }

  async function load() {
    try {
      [{ policies }, bindings] = await Promise.all([
        getJson("admin/policies", { signal }),
        bindingNames("RateLimiter", signal),
      ]);
      table.update(policies);
      fill(results, policies.length ? table.element : emptyBox("No policy is stored: each check has its own limits."));
    } catch (error) {
      if (!signal.aborted) fill(results, problemBox(error, load));
    }
  }

  load();
  const stop = listen(() => {
    const open = recorded.latest?.sum("tallykeep_reservations");
    fill(reservations, `Reservations that are not settled: ${count(open)}.`);
  });
  return {
    unmount() {
      ended.abort();
      stop();
    },
  };
}
