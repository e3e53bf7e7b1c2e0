/** The filter for audit entries: its form, and the conversion of its URL parameters to a query. */

import { encodePath, listBindings, withQuery } from "../api.js";
import { field, h, searchForm, select, textInput } from "../dom.js";
import { parseExact } from "../exact.js";
import { bindingSelect } from "../list.js";

export const ADMIN_LOG = "tallykeep.system";
export const USAGE_LOG = "tallykeep.usage";
const LOGS = Object.entries({ "": "Default audit log", [ADMIN_LOG]: "Admin audit log", [USAGE_LOG]: "Usage log" });
const ORDERS = Object.entries({ "": "Newest first", asc: "Oldest first" });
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

/** Returns the path of a route, such as `query`, for a log: a binding, `ADMIN_LOG`, or undefined for the default. */
export async function logPath(log, route, parameters = {}) {
  if (log !== ADMIN_LOG) return withQuery(route, { ...parameters, binding: log });
  const [binding] = await listBindings("AuditLogger");
  return withQuery(`do/${encodePath(binding, "name", log, route)}`, parameters);
}

/** Splits a list at the commas that are outside double quotes. */
const splitList = (text = "") => text.match(/(?=[^\s,])(?:"(?:[^"\\]|\\.)*"|[^,])+/g) ?? [];

/** Returns the values that a text matches. As on the command line, `17` is a string or a number, and `"17"` a string. */
function parseValues(text) {
  try {
    const type = typeof JSON.parse(text);
    if (type !== "object") return type === "string" ? [JSON.parse(text)] : [text.trim(), parseExact(text)];
  } catch {
    // Most values are not JSON.
  }
  return [text.trim()];
}

/** Parses `path=value, …`. A value without a path is an alternative for the preceding path. */
function parseDetails(text) {
  const details = Object.create(null);
  let path = "";
  for (const item of splitList(text)) {
    const [, name = path, value] = /^(?:([^="]+)=)?(.*)$/s.exec(item);
    path = name.trim();
    details[path] = [...(details[path] ?? []), ...parseValues(value)];
  }
  return details;
}

/** Converts the page's URL parameters to the filters of `/query`. */
export function toFilter({ range = RANGE_DEFAULT_MS, from, to, text, details, ...lists }) {
  const filter = { contains: text, details: details && parseDetails(details) };
  for (const [name] of FIELDS) {
    const values = splitList(lists[name]).map((item) => parseValues(item)[0]);
    if (values.length > 0) filter[name] = values;
  }
  if (Number(range) > 0) filter.startTime = Date.now() - Number(range);
  if (from) filter.startTime = Date.parse(from);
  // The range includes the whole last second, or the whole last day if only a date is given.
  if (to) filter.endTime = Date.parse(to) + (to.includes("T") ? 999 : 86_399_999);
  return filter;
}

export function filterForm(query, signal) {
  const [from, to] = ["from", "to"].map((name) =>
    h("input", { name, type: "datetime-local", step: 1, value: query[name] }),
  );
  const range = select({ name: "range", onchange: chooseRange }, RANGES, query.range ?? "");
  function chooseRange() {
    from.disabled = to.disabled = range.value !== "custom";
  }
  chooseRange();
  return searchForm("audit", "Search", [
    ...FIELDS.map(([name, label]) => field(label, textInput(name, query[name]))),
    // An input named `contains` would hide that method of its form.
    field("Contains text", textInput("text", query.text)),
    field("Details", textInput("details", query.details, { placeholder: "order.id=17", pattern: ".+=.*" })),
    field("Log", bindingSelect("AuditLogger", LOGS, query.binding, signal)),
    field("Order", select({ name: "order" }, ORDERS, query.order)),
    field("Time", range),
    field("From", from),
    field("To", to),
    h(
      "p",
      { class: "note" },
      "Separate alternatives with commas. Put a value in double quotes if it contains a comma.",
    ),
  ]);
}
