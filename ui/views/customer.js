/** The result of a search for a customer: the limits and usage of one identifier, in all of its limiters. */

import { encodePath, getJson, listBindings, readPages, withQuery } from "../api.js";
import { banner, field, fill, h, searchForm, textInput } from "../dom.js";
import { safeLines, safeText } from "../format.js";
import { describeLimits, listTerms } from "../limits.js";
import { startLoading } from "../load.js";
import { emptyBox, loadingBox } from "../problem.js";
import { link } from "../router.js";
import { staticTable } from "../table.js";
import { isDenied } from "./customer-card.js";
import { denialsNote, timeline } from "./customer-history.js";
import { liveCard } from "./customer-refresh.js";
import { reservationList } from "./customer-reservations.js";
import { readTerms } from "./policy-change.js";

/** Number of limiters that are looked up concurrently. There can be a thousand policies. */
const CONCURRENCY = 4;
/** No route lists the types that have neither a policy nor blocks, so they are taken from the names of a sample of limiters. */
const SAMPLE_LIMITERS = 1_000;
const SAMPLE_TYPES_MAX = 20;

/** Renders a link to a customer. The optional fields identify a type or a limiter that the search might not find. */
export function customerLink({ identifier, type, binding, name, id }) {
  return h("a", { href: link(["customer"], { identifier, type, binding, name, id }) }, safeText(identifier));
}

export function mount(container, { query }, viewSignal) {
  const { identifier, type } = query;
  if (!identifier) return fill(container, emptyBox("Search for the identifier that the customer's checks contain."));
  const results = h("div", { class: "stack" }, loadingBox());
  const entries = (filter, text) =>
    h("a", { href: link(["audit"], { [filter]: JSON.stringify(identifier), range: "all" }) }, text);
  const audit = h(
    "p",
    { class: "muted" },
    "Show the audit entries of this ",
    entries("userId", "user"),
    " or ",
    entries("tenant", "tenant"),
  );
  fill(container, audit, results);

  const isUsed = ({ rule, limiter, periods, credits, denials }) =>
    listTerms(rule).length > 0 ||
    limiter.limits.some(({ count }) => count > 0) ||
    periods.length + credits.length + denials.length > 0;

  startLoading(results, viewSignal, async (signal) => {
    const [bindings, { denials, unreachableNodes, denialsLeftOut }, types] = await Promise.all([
      listBindings("RateLimiter", signal),
      getJson(withQuery("admin/denials", { identifier }), { signal }),
      getJson("admin/policies", { signal }),
    ]);
    const searches = await Promise.all(
      bindings.map((binding) => searchBinding(binding, query, types, denials, signal)),
    );
    const found = searches.flatMap(({ found }) => found);
    // The requested type is shown even if it is unused, so that terms can be set: in the bindings that know it, or else
    // in the first.
    const ofType = found.filter(({ rule }) => type && rule.type === type);
    const known = ofType.filter((one) => one.policy || isUsed(one));
    const requested = known.length > 0 ? known : ofType.slice(0, 1);
    const isShown = (one) => isUsed(one) || requested.includes(one);
    const shown = found.filter(isShown).sort((one, other) => isDenied(other) - isDenied(one));
    const unused = found.filter((one) => !isShown(one) && one.policy);
    const usedBindings = [...new Set(shown.map(({ rule }) => rule.binding))];
    const trimmed = identifier.trim();
    const hint = trimmed !== identifier && [
      "It has spaces around it. Did you mean ",
      customerLink({ identifier: trimmed }),
      "?",
    ];
    // Cards that look unchanged must be replaced too, because their buttons hold the data that was loaded.
    results.replaceChildren();
    fill(
      results,
      unreachableNodes.length > 0 &&
        banner("warn", "Denials may be missing.", `These nodes did not respond: ${unreachableNodes.join(", ")}.`),
      shown.map((one) => liveCard(one, signal)),
      denials.length + denialsLeftOut > 0 && denialsNote(identifier, denialsLeftOut),
      usedBindings.map((binding) => reservationList(binding, identifier, signal)),
      shown.length === 0 &&
        emptyBox("No usage was found. The identifier must match exactly, including its case.", hint),
      searches.some((one) => one.isTruncated) && emptyBox('To list older periods, run "tallykeep usage".'),
      typeForm(query),
      timeline(identifier, signal),
      unused.length > 0 && unusedTable(unused.map(({ rule }) => rule)),
    );
  });
}

/**
 * Looks up an identifier in one binding. `found` contains the data of a card for each limiter that may count it.
 * `isTruncated` is true if older periods were not fetched.
 */
async function searchBinding(binding, query, typeList, allDenials, signal) {
  const { identifier } = query;
  const get = (path, parameters = {}) => getJson(withQuery(path, parameters), { signal });
  const readUsage = (type) =>
    readPages("periods", undefined, (cursor) => get("usage", { binding, type, identifier, cursor }), Infinity);
  const [sample, usage] = await Promise.all([get("admin/objects", { binding, limit: SAMPLE_LIMITERS }), readUsage()]);
  const denied = allDenials.filter((one) => one.binding === binding);
  const listTypes = ({ policies, typesWithoutPolicy = [] }) =>
    [...policies, ...typesWithoutPolicy].filter((one) => one.binding === binding);
  const known = [query, ...listTypes(typeList), ...usage.periods].map(({ type }) => type);
  const sampled = [...new Set(sample.objects.map(({ name }) => name?.match(/^([^:]+):/)?.[1]))];
  const types = new Set([...known, ...sampled.slice(0, sample.cursor ? SAMPLE_TYPES_MAX : 0)].filter(Boolean));
  const waiting = [
    ...[...types].map((type) => ({ name: `${type}:${identifier}` })),
    ...sample.objects.filter(({ name }) => name?.endsWith(`:${identifier}`)),
    ...denied,
    ...(query.binding === binding && (query.name || query.id) ? [query] : []),
    sample.objects.find(({ name }) => name === identifier) ?? { name: identifier },
  ];
  // A path cannot contain the names `.` and `..`, so such a limiter is found only by its id.
  const toPath = ({ name, id }) =>
    name && !/^\.\.?$/.test(name) ? encodePath("name", name) : id && encodePath("id", id);
  const paths = [...new Set(waiting.map(toPath).filter(Boolean))];

  async function lookUp(path, typeList) {
    const limiter = await get(`admin/limiters/${encodePath(binding)}/${path}`, { identifier });
    const { type } = limiter;
    const policy = typeList.policies.find((one) => one.binding === binding && one.type === type);
    const customer = { binding, type, identifier };
    const periods = usage.periods.filter((one) => one.type === type);
    const hasTerms = listTypes(typeList).some((one) => one.type === type && one.identifiers !== 0);
    const canHaveCredits = !policy || policy.limits.some(({ metered }) => metered) || periods.length > 0;
    const [terms, credits] = await Promise.all([
      hasTerms && readTerms(customer, signal),
      type && canHaveCredits ? get("grants", customer).then(({ grants }) => grants) : [],
    ]);
    const denials = denied.filter(({ id }) => id === limiter.id);
    const rule = { ...customer, limits: policy?.limits, ...terms };
    const readState = async () => lookUp(path, await get("admin/policies"));
    const readPeriods = async () => (type ? (await readUsage(type)).periods : []);
    return { rule, policy, limiter, credits, denials, periods, readState, readPeriods };
  }
  // A limiter can be found both by its name and by its id.
  const found = new Map();
  while (paths.length > 0) {
    const lookups = paths.splice(0, CONCURRENCY).map((path) => lookUp(path, typeList));
    for (const one of await Promise.all(lookups)) found.set(one.limiter.id, one);
  }
  return { found: [...found.values()], isTruncated: Boolean(usage.cursor) };
}

function typeForm({ identifier, type }) {
  const fields = [textInput("identifier", identifier, { type: "hidden" }), field("Type", textInput("type", type))];
  return emptyBox(
    "The search can miss a rarely used type that has no policy.",
    searchForm("customer", "Look up", fields),
  );
}

function unusedTable(rules) {
  const page = ({ identifier, type }) => link(["customer"], { identifier, type });
  return staticTable("Policies without usage", rules, [
    { title: "Type", cell: (rule) => h("a", { href: page(rule) }, safeText(rule.type, 512)) },
    { title: "Binding", kind: "code", cell: (rule) => rule.binding },
    { title: "Limits", cell: (rule) => safeLines(describeLimits(rule)) },
  ]);
}
