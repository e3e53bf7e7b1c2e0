/** The identifier view: an identifier's limits and usage under all policies, and why it is denied. */

import { listBindings, getJson, encodePath, readPages, withQuery } from "../api.js";
import { field, fill, h, searchForm, textInput } from "../dom.js";
import { safeText } from "../format.js";
import { formatRule } from "../limits.js";
import { emptyBox, loadingBox, problemBox } from "../problem.js";
import { navigate, link } from "../router.js";
import { staticTable } from "../table.js";
import { identifierCard, isDenied } from "./identifier-card.js";
import { policyPath } from "./policy-change.js";
import { exceptionHistory } from "./policy-history.js";

export const title = "Identifier";

/** Number of types that are looked up concurrently. There can be a thousand policies. */
const CONCURRENCY = 4;

const policyKey = ({ binding, type }) => JSON.stringify([binding, type]);

export function mount(container, { query: { identifier, type } }, viewSignal) {
  let search = new AbortController();
  viewSignal.addEventListener("abort", () => search.abort());
  const status = h("div", { role: "status" });
  const results = h("div", { class: "stack" });
  const submit = (values) => navigate(link(["identifier"], values), load);
  const fields = [
    field("Identifier", textInput("identifier", identifier, { required: true })),
    field("Type (optional)", textInput("type", type)),
  ];
  fill(container, searchForm("Limits and usage", "Search", submit, fields), status, results);

  function onChanged() {
    status.scrollIntoView({ block: "nearest" });
    load();
  }

  async function load() {
    search.abort();
    search = new AbortController();
    const { signal } = search;
    try {
      const { found, isTruncated } = await lookUpIdentifier(identifier, type, signal);
      // If the user entered a type, show its policy even if it is unused, so that an exception can be set.
      const isShown = ({ rule, limiter, periods, grants, denials }) =>
        rule.source === "exception" ||
        (type && rule.source === "policy") ||
        limiter.limits.some(({ count, remaining }) => count > 0 || remaining === 0) ||
        periods.length + grants.length + denials > 0;
      const shown = found.filter(isShown).sort((one, other) => isDenied(other) - isDenied(one));
      const unused = found.filter((one) => !isShown(one) && one.rule.source === "policy");
      const none = "Nothing is counted. For checks that send their own limits, enter their type.";
      results.replaceChildren(
        ...(shown.length ? shown.map((one) => identifierCard(one, status, onChanged, signal)) : [emptyBox(none)]),
        ...(isTruncated ? [emptyBox("Older periods are not shown. The command tallykeep usage lists all.")] : []),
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
}

/**
 * Looks up an identifier. `found` contains the data of a card for `type` or, without one, for each type that has a
 * policy or usage periods. `isTruncated` is true if older periods were not fetched.
 */
async function lookUpIdentifier(identifier, type, signal) {
  const get = (path, parameters = {}) => getJson(withQuery(path, parameters), { signal });
  const usage = (binding) =>
    readPages("periods", undefined, (cursor) => get("usage", { binding, type, identifier, cursor }), Infinity);
  const [{ policies }, bindings] = await Promise.all([get("admin/policies"), listBindings("RateLimiter", signal)]);
  const top = await get("admin/limiters/top", { limit: 100 });
  const used = await Promise.all(bindings.map(usage));
  const periods = bindings.flatMap((binding, index) => used[index].periods.map((one) => ({ ...one, binding })));
  const types = type ? bindings.map((binding) => ({ binding, type })) : [...policies, ...periods];
  // A policy can belong to a binding that is no longer configured.
  const waiting = [...new Set(types.filter(({ binding }) => binding !== null).map(policyKey))];

  async function lookUpType(key) {
    const [binding, type] = JSON.parse(key);
    const [rule, limiter, { grants }] = await Promise.all([
      get(policyPath({ binding, type, identifier })),
      get(`admin/limiters/${encodePath(binding, "name", `${type}:${identifier}`)}`, { identifier, type }),
      get("grants", { binding, type, identifier }),
    ]);
    // Only the list has the stored changes. Its cursor is the first identifier of a page.
    const list = () => get(`admin/policies/${encodePath(type)}/identifiers`, { binding, cursor: identifier, limit: 1 });
    const { exceptions = [] } = rule.source === "exception" ? await list() : {};
    const denials = top.limiters.find(({ id }) => id === limiter.id)?.refusedMin ?? 0;
    return { rule, limiter, grants, exceptions, denials, periods: periods.filter((one) => policyKey(one) === key) };
  }
  const found = [];
  while (waiting.length > 0) found.push(...(await Promise.all(waiting.splice(0, CONCURRENCY).map(lookUpType))));
  return { found, isTruncated: used.some(({ cursor }) => cursor) };
}

function unusedTable(rules) {
  const page = ({ identifier, type }) => link(["identifier"], { identifier, type });
  return staticTable("Policies under which nothing is counted", rules, [
    { title: "Type", cell: (rule) => h("a", { href: page(rule) }, safeText(rule.type, 512)) },
    { title: "Binding", kind: "code", cell: (rule) => rule.binding },
    { title: "Limits", kind: "code", cell: (rule) => safeText(formatRule(rule), 4096) },
  ]);
}
