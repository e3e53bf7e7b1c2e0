/** The stored policies, and what applies to one identifier. */

import { getJson } from "../api.js";
import { facts, field, fill, h, select } from "../dom.js";
import { NONE, count, foreign, sentence, time, visible } from "../format.js";
import { formatLimits } from "../limits.js";
import { emptyBox, loadingBox, problemBox } from "../problem.js";
import { listen, recorded } from "../recorder.js";
import { go, link } from "../router.js";
import { Table } from "../table.js";
import { askDelete, askException, askNoException, askPolicy, pathOf } from "./policy-change.js";

export const title = "Policies";

const keyOf = ({ binding, type }) => JSON.stringify([binding, type]);

export function mount(container, { rest: [binding, type], query: { identifier } }) {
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
      { title: "Type", cell: (row) => foreign(row.type, 512) },
      { title: "Binding", kind: "code", cell: (row) => row.binding ?? NONE },
      { title: "Limits", kind: "code", cell: (row) => foreign(formatLimits(row.limits), 4096) },
      { title: "Shadow", cell: (row) => (row.shadow ? "yes" : "no") },
      { title: "Exceptions", kind: "number", cell: (row) => count(row.exceptions) },
      { title: "Revision", kind: "number", cell: (row) => count(row.revision) },
      { title: "Updated", cell: (row) => time(row.updatedTime) },
      { title: "Actions", cell: (row) => row.binding !== null && policyActions(row) },
    ],
  });
  const form = h("form", {
    class: "toolbar",
    role: "search",
    "aria-label": "What applies, and why",
    onsubmit: explain,
  });
  const rule = h("div", {});
  const results = h("div", {}, loadingBox());
  const reservations = h("p", { class: "muted" });
  const create = button("New policy…", () => askPolicy({ revision: 0 }, bindings, said, load));
  fill(container, form, rule, h("div", { class: "actions" }, create, said), results, reservations);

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

  function explain(event) {
    event.preventDefault();
    const { policy, identifier } = Object.fromEntries(new FormData(form));
    go(link(["policies", ...JSON.parse(policy)], { identifier }), load);
  }

  function fillForm() {
    // A policy can be of a binding that the configuration no longer has.
    const known = policies.filter((one) => one.binding !== null);
    const options = known.map((one) => [keyOf(one), `${visible(one.type)} (${one.binding})`]);
    form.hidden = known.length === 0;
    fill(
      form,
      field("Policy", select({ name: "policy" }, options, keyOf({ binding, type }))),
      field(
        "Identifier",
        h("input", {
          name: "identifier",
          value: identifier,
          required: true,
          maxlength: 512,
          autocomplete: "off",
          spellcheck: "false",
        }),
      ),
      h("button", { type: "submit", class: "main" }, "Explain"),
    );
  }

  function ruleCard(found) {
    const { source, explanation, limits, unlimited, blocked, until, revision } = found;
    const isExcepted = source === "exception";
    return h(
      "div",
      // Its buttons are for this revision, so another one gets another card, even if it looks the same.
      { class: "card stack", "data-revision": revision },
      facts([
        ["Identifier", foreign(found.identifier, 512)],
        ["Type", foreign(found.type, 512)],
        [
          "Applies",
          limits
            ? h("code", {}, foreign(formatLimits(limits), 4096))
            : unlimited
              ? "no limit"
              : blocked
                ? "blocked"
                : NONE,
        ],
        ["Until", until ? time(until) : NONE],
        ["Why", h("bdi", {}, sentence(visible(explanation)))],
      ]),
      h(
        "div",
        { class: "actions" },
        source !== "none" &&
          button(isExcepted ? "Change the exception…" : "Set an exception…", () => askException(found, said, load)),
        isExcepted && button("Remove the exception…", () => askNoException(found, said, load), "danger"),
      ),
    );
  }

  /** Fills `element` with what `look` finds, or with why it failed. */
  async function show(element, look) {
    try {
      fill(element, await look());
    } catch (error) {
      if (!signal.aborted) fill(element, problemBox(error, load));
    }
  }

  function load() {
    show(results, async () => {
      const answers = await Promise.all(["admin/policies", "admin/bindings"].map((path) => getJson(path, { signal })));
      policies = answers[0].policies;
      bindings = answers[1].bindings.filter((one) => one.class === "RateLimiter").map(({ name }) => name);
      table.update(policies);
      fillForm();
      return policies.length ? table.element : emptyBox("No policy is stored: each check has its own limits.");
    });
    if (identifier) show(rule, async () => ruleCard(await getJson(pathOf({ binding, type, identifier }), { signal })));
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
