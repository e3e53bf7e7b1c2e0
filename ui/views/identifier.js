/** One identifier under all policies: its limits, what it has used, and why it is refused. */

import { bindingNames, getJson, pathOfNames, readPages, withQuery } from "../api.js";
import { field, fill, h } from "../dom.js";
import { foreign } from "../format.js";
import { formatRule } from "../limits.js";
import { emptyBox, loadingBox, problemBox } from "../problem.js";
import { go, link } from "../router.js";
import { Table } from "../table.js";
import { card, isRefused } from "./identifier-card.js";
import { pathOf } from "./policy-change.js";
import { exceptionHistory } from "./policy-history.js";

export const title = "Identifier";

/** How many types are looked up at once. There can be a thousand policies. */
const AT_ONCE = 4;

const keyOf = ({ binding, type }) => JSON.stringify([binding, type]);

export function mount(container, { query: { identifier, type } }) {
  let search = new AbortController();
  const said = h("div", { role: "status" });
  const results = h("div", { class: "stack" });
  const input = (name, value, required) =>
    h("input", { name, value, required, maxlength: 512, autocomplete: "off", spellcheck: "false" });
  const submit = (event) => {
    event.preventDefault();
    go(link(["identifier"], Object.fromEntries(new FormData(event.target))), load);
  };
  const form = h(
    "form",
    { class: "toolbar", role: "search", "aria-label": "Limits and usage", onsubmit: submit },
    field("Identifier", input("identifier", identifier, true)),
    field("Type (optional)", input("type", type)),
    h("button", { type: "submit", class: "main" }, "Search"),
  );
  fill(container, form, said, results);

  function changed() {
    said.scrollIntoView({ block: "nearest" });
    load();
  }

  async function load() {
    search.abort();
    search = new AbortController();
    const { signal } = search;
    try {
      const { found, isCut } = await lookUp(identifier, type, signal);
      // With a type, its policy is shown even if it is unused, so that an exception can be set.
      const isShown = ({ rule, limiter, periods }) =>
        rule.source === "exception" ||
        (type && rule.source === "policy") ||
        limiter.limits.some(({ count, remaining }) => count > 0 || remaining === 0) ||
        periods.length > 0;
      const shown = found.filter(isShown).sort((one, other) => isRefused(other) - isRefused(one));
      const unused = found.filter((one) => !isShown(one) && one.rule.source === "policy");
      const none = "Nothing is counted. For checks that send their own limits, enter their type.";
      results.replaceChildren(
        ...(shown.length ? shown.map((one) => card(one, said, changed, signal)) : [emptyBox(none)]),
        ...(isCut ? [emptyBox("Older periods are not shown. The command tallykeep usage lists all.")] : []),
        ...(unused.length ? [unusedTable(unused.map(({ rule }) => rule))] : []),
        exceptionHistory(identifier, signal),
      );
    } catch (error) {
      if (!signal.aborted) results.replaceChildren(problemBox(error, load));
    }
  }

  if (identifier) {
    fill(results, loadingBox());
    load();
  } else {
    fill(results, emptyBox("Enter the identifier of a user, a key or an address, as checks send it."));
  }
  return { unmount: () => search.abort() };
}

/**
 * `found` has `{ rule, limiter, periods }` for `type`, or else for each type that has a policy or periods.
 * `isCut` says that older periods were not read.
 */
async function lookUp(identifier, type, signal) {
  const get = (path, parameters = {}) => getJson(withQuery(path, parameters), { signal });
  const usage = (binding) =>
    readPages("periods", undefined, (cursor) => get("usage", { binding, type, identifier, cursor }), Infinity);
  const [{ policies }, bindings] = await Promise.all([get("admin/policies"), bindingNames("RateLimiter", signal)]);
  const used = await Promise.all(bindings.map(usage));
  const periods = bindings.flatMap((binding, place) => used[place].periods.map((one) => ({ ...one, binding })));
  const places = type ? bindings.map((binding) => ({ binding, type })) : [...policies, ...periods];
  // A policy can be of a binding that the configuration no longer has.
  const waiting = [...new Set(places.filter(({ binding }) => binding !== null).map(keyOf))];

  async function look(key) {
    const [binding, type] = JSON.parse(key);
    const [rule, limiter] = await Promise.all([
      get(pathOf({ binding, type, identifier })),
      get(`admin/limiters/${pathOfNames(binding, "name", `${type}:${identifier}`)}`, { identifier, type }),
    ]);
    return { rule, limiter, periods: periods.filter((one) => keyOf(one) === key) };
  }
  const found = [];
  while (waiting.length > 0) found.push(...(await Promise.all(waiting.splice(0, AT_ONCE).map(look))));
  return { found, isCut: used.some(({ cursor }) => cursor) };
}

function unusedTable(rules) {
  const page = ({ identifier, type }) => link(["identifier"], { identifier, type });
  const table = new Table({
    caption: "Policies under which nothing is counted",
    key: keyOf,
    columns: [
      { title: "Type", cell: (rule) => h("a", { href: page(rule) }, foreign(rule.type, 512)) },
      { title: "Binding", kind: "code", cell: (rule) => rule.binding },
      { title: "Limits", kind: "code", cell: (rule) => foreign(formatRule(rule), 4096) },
    ],
  });
  table.update(rules);
  return table.element;
}
