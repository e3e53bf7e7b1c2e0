/** The filter for audit entries: its form, and the conversion of its values to a query. */

import { access, encodePath, listBindings, withQuery } from "../api.js";
import { nowMs } from "../clock.js";
import { button, field, h, searchForm, select, textInput } from "../dom.js";
import { formatDuration } from "../format.js";
import { parsePeriod } from "../input.js";
import { bindingSelect } from "../list.js";
import { link } from "../router.js";

export const ADMIN_LOG = "tallykeep.system";
export const USAGE_LOG = "tallykeep.usage";
export const DENIAL_LOG = "tallykeep.denials";
const LOGS = [
  ["", "Default audit log"],
  [ADMIN_LOG, "Admin audit log"],
  [USAGE_LOG, "Usage log"],
  [DENIAL_LOG, "Denials"],
];
const ORDERS = Object.entries({ "": "Newest first", asc: "Oldest first" });
const CASES = Object.entries({ "": "Match case", ignore: "Ignore case" });
const RANGE_DEFAULT_MS = 86_400_000;
const RANGES = [
  ["900000", "Last 15 minutes"],
  ["3600000", "Last hour"],
  ["", "Last 24 hours"],
  ["604800000", "Last 7 days"],
  ["all", "All time"],
  ["custom", "Custom range"],
];
/** The fields that a search can filter by, with their labels. */
export const FIELDS = [
  ["type", "Type"],
  ["action", "Action"],
  ["userId", "User"],
  ["ip", "IP address"],
  ["tenant", "Tenant"],
  ["writtenBy", "Written by token"],
];
const PREFIXES = [
  ["typePrefix", "Type begins with"],
  ["actionPrefix", "Action begins with"],
];
const EXCLUSIONS = [
  ["exclude.type", "Except type"],
  ["exclude.action", "Except action"],
  ["exclude.userId", "Except user"],
  ["exclude.ip", "Except address"],
  ["exclude.tenant", "Except tenant"],
  ["exclude.writtenBy", "Except writer"],
];
/** The parameters that make no sense with a tenant's token. */
const TENANT_PARAMETERS = ["tenant", "exclude.tenant"];

const ALTERNATIVES = 'A comma is part of a value. To search for several, put each in quotes: "login", "logout".';
const QUOTED = /^"(?:[^"\\]|\\.)*"\s*$/;

/** Whether the form shows all filters. It keeps that state from one search to the next. */
let isUnfolded = false;

/** Returns `query` without the parameters that the node would refuse for this token. */
export function restrictQuery(query) {
  if (!access.isAuditOnly) return query;
  const isAllowed = access.logs.length > 0 ? access.logs.includes(query.binding) : query.binding !== ADMIN_LOG;
  const kept = Object.entries(query).filter(isOffered);
  return { ...Object.fromEntries(kept), binding: isAllowed ? query.binding : access.logs[0] };
}

const isOffered = ([name]) => !(access.tenant && TENANT_PARAMETERS.includes(name));

/** Returns the path of a route, such as `query`, for a log: a binding, `ADMIN_LOG`, or undefined for the default. */
export async function logPath(log, route, parameters = {}) {
  if (log !== ADMIN_LOG) return withQuery(route, { ...parameters, binding: log });
  const [binding] = await listBindings("AuditLogger");
  return withQuery(`do/${encodePath(binding, "name", log, route)}`, parameters);
}

/** Splits a list at the commas that are outside double quotes. */
const splitList = (text = "") => text.match(/(?=[^\s,])(?:"(?:[^"\\]|\\.)*"|[^,])+/g) ?? [];

/** Parses an item of a list, which may be a JSON string. */
function unquote(text) {
  try {
    return text.trim().startsWith('"') ? JSON.parse(text) : text.trim();
  } catch {
    return text.trim();
  }
}

/** Formats an item of a list, in quotes if `unquote` or `parseDetails` would otherwise misread it. */
const quote = (text) => (/^[^\s,"=]([^,"=\n]*[^\s,"=])?$/.test(text) ? text : JSON.stringify(text));

/** Parses a list of items that are separated by commas. */
export const parseList = (text) => splitList(text).map(unquote);

/** Parses the values of a filter. A name can contain commas, so the text is one value unless each item is in quotes. */
function parseValues(text) {
  const items = splitList(text);
  return items.length > 0 && items.every((item) => QUOTED.test(item)) ? items.map(unquote) : [text];
}

/** Parses `path=values, …`. Only a comma that is followed by a path ends the values. */
function parseDetails(text = "") {
  const conditions = [];
  for (const item of text.match(/(?:"(?:[^"\\]|\\.)*"|[^,])+/g) ?? []) {
    const [, path, rest] = /^(?:\s*("(?:[^"\\]|\\.)*"|[^="]+)=)?(.*)$/s.exec(item);
    if (path === undefined && conditions.length > 0) conditions.at(-1).text += `,${item}`;
    else conditions.push({ path: unquote(path ?? ""), text: rest });
  }
  const details = Object.create(null);
  for (const { path, text } of conditions) details[path] = [...(details[path] ?? []), ...parseValues(text.trim())];
  return details;
}

const formatValues = (texts) =>
  texts.length > 1 ? texts.map((text) => JSON.stringify(text)).join(", ") : quote(texts[0]);

/** Returns a link to the view `query`, narrowed to one value of a field of `FIELDS`. */
export const fieldLink = (query, name, text) => link(["audit"], { ...query, [name]: quote(text) });

/** Returns a link to the view `query`, for the whole seconds from `startTime` to `endTime`. */
export function timeLink(query, startTime, endTime) {
  const [from, to] = [startTime, endTime].map((ms) => new Date(Math.max(ms, 0)).toISOString().slice(0, -5));
  return link(["audit"], { ...query, range: "custom", from, to });
}

/** Returns advice if a filter in `query` is probably misspelled, or in the wrong box. */
export function suggestField(query) {
  if (query.type?.includes("*") || query.action?.includes("*")) {
    return 'There are no wildcards: use "begins with" under More filters.';
  }
  const boxes = [...FIELDS, ...PREFIXES].flatMap(([name]) => parseBox(name, query[name]));
  const values = [...boxes, ...Object.values(parseDetails(query.details)).flat()];
  if (values.some((value) => value.includes(","))) return ALTERNATIVES;
  const [name, label] = FIELDS.find(([name]) => name in parseDetails(query.details)) ?? [];
  return (
    name && `Details finds ${name} in details and as a renamed field, and the box ${label} finds the standard field.`
  );
}

/** Returns a link to the view `query`, narrowed to one value at a path. */
export function valueLink(query, { path, text }) {
  // A path must not begin like one of jq or like a JSON Pointer, but a field's name may.
  const all = Object.entries({ ...parseDetails(query.details), [path.replace(/^[./]/, "details.$&")]: [text] });
  const details = all.map(([path, texts]) => `${quote(path)}=${formatValues(texts)}`).join(", ");
  return link(["audit"], { ...query, details });
}

/** Returns a link to the view `query`, with or without a column for `path`. */
export function columnLink(query, path, isShown) {
  const paths = new Set(parseList(query.columns));
  if (isShown) paths.add(path);
  else paths.delete(path);
  return link(["audit"], { ...query, columns: [...paths].map(quote).join(", ") });
}

/** Parses the values in the box `name`. A customer's id can begin or end with a space, so it is not trimmed. */
export function parseBox(name, text = "") {
  const exact = /userId|tenant/.test(name) ? text : text.trim();
  return exact === "" ? [] : parseValues(exact);
}

/** Converts the form's values to the filters of `/query`. */
export function toFilter({ range = RANGE_DEFAULT_MS, from, to, text, case: textCase, details, ...lists }) {
  const filter = { contains: text, details: details && parseDetails(details) };
  if (text && textCase === "ignore") filter.ignoreCase = true;
  for (const [name] of [...FIELDS, ...PREFIXES]) {
    const values = parseBox(name, lists[name]);
    if (values.length > 0) filter[name] = values;
  }
  for (const [name] of FIELDS) {
    const values = parseBox(name, lists[`exclude.${name}`]);
    if (values.length > 0) filter.exclude = { ...filter.exclude, [name]: values };
  }
  if (lists["exclude.details"]) filter.exclude = { ...filter.exclude, details: parseDetails(lists["exclude.details"]) };
  if (Number(range) > 0) return { ...filter, startTime: Math.max(0, nowMs() - Number(range)) };
  return { ...filter, ...parsePeriod(from, to) };
}

/** Converts the filters of `/query` to the parameters of `/export`. */
export function toExportParameters({ details, exclude, ...filter }) {
  const excluded = Object.entries(exclude ? toExportParameters(exclude) : {});
  const exclusions = Object.fromEntries(excluded.map(([name, values]) => [`exclude.${name}`, values]));
  return { ...filter, details: JSON.stringify(details), ...exclusions };
}

function logSelect(chosen, signal) {
  if (!access.isAuditOnly) return bindingSelect("AuditLogger", LOGS, chosen, signal);
  const names = access.logs.length > 0 ? access.logs : [chosen ?? ""];
  const options = names.map((name) => [name, name || "Default audit log"]);
  return select({ name: "binding" }, options, chosen);
}

/** Renders the rare filters, and a button that unfolds them. A filter that is in use is always visible. */
function foldFilters(fields) {
  const note = h("p", { class: "note" }, `${ALTERNATIVES} Click a value to filter by it, or a time to open its entry.`);
  const toggle = button("More filters", () => setUnfolded(!isUnfolded));
  const isInUse = ({ control }) => (control.options ? control.selectedIndex > 0 : control.value !== "");
  function setUnfolded(value) {
    isUnfolded = value;
    toggle.setAttribute("aria-expanded", String(isUnfolded));
    note.hidden = !isUnfolded;
    for (const one of fields) one.hidden = !isUnfolded && !isInUse(one);
  }
  setUnfolded(isUnfolded);
  return [toggle, h("div", { class: "rare" }, fields, note)];
}

/** Renders the form for the URL parameters `query`. */
export function filterForm(query, signal) {
  // The browser's own input would insist on a time.
  const [from, to] = ["from", "to"].map((name) => textInput(name, query[name], { placeholder: "YYYY-MM-DD [hh:mm]" }));
  const chosen = query.from || query.to ? "custom" : (query.range ?? "");
  const isOther = Number(chosen) > 0 && !RANGES.some(([value]) => value === chosen);
  const ranges = isOther ? [...RANGES, [chosen, `Last ${formatDuration(Number(chosen))}`]] : RANGES;
  const range = select({ name: "range", oninput: chooseRange }, ranges, chosen);
  function chooseRange() {
    from.disabled = to.disabled = range.value !== "custom";
  }
  chooseRange();
  const textField = ([name, label, attributes]) => field(label, textInput(name, query[name], attributes));
  const paths = { placeholder: "order.id=17", pattern: ".+=.*" };
  const common = [
    ...FIELDS.slice(0, 3).map(textField),
    // An input named `contains` would hide that method of its form.
    textField(["text", "Contains text"]),
    field("Time", range),
    field("From (UTC)", from),
    field("To (UTC)", to),
  ];
  const rare = [
    field("Log", logSelect(query.binding, signal)),
    ...[...PREFIXES, ...FIELDS.slice(3), ...EXCLUSIONS].filter(isOffered).map(textField),
    textField(["details", "Details", paths]),
    textField(["exclude.details", "Except details", paths]),
    textField(["columns", "Columns", { placeholder: "order.id, status" }]),
    field("Case", select({ name: "case" }, CASES, query.case)),
    field("Order", select({ name: "order" }, ORDERS, query.order)),
  ];
  return searchForm("audit", "Search", common, foldFilters(rare));
}
