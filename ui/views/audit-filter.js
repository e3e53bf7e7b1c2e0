/** The filter for audit entries: its form, and the conversion of its URL parameters to a query. */

import { field, h, searchForm, select, textInput } from "../dom.js";

const RANGES = [
  ["900000", "last 15 minutes"],
  ["3600000", "last hour"],
  ["86400000", "last day"],
  ["604800000", "last 7 days"],
  ["", "all"],
  ["custom", "from … to …"],
];
const RANGE_DEFAULT = "86400000";
/** The fields that a search can filter by, with their labels. */
export const FIELDS = [
  ["type", "Type"],
  ["action", "Action"],
  ["userId", "User"],
  ["ip", "IP"],
  ["tenant", "Tenant"],
];

/** Returns the last millisecond of the given second, or of the given day if the text is only a date. */
const lastMs = (text) => Date.parse(text) + (text.includes("T") ? 999 : 86_399_999);

/** Converts the page's URL parameters to the fields of `/query` and the parameters of `/export`. */
export function toQuery(parameters) {
  const query = {};
  for (const [name] of FIELDS) {
    if (parameters[name]) query[name] = parameters[name];
  }
  const range = parameters.range ?? RANGE_DEFAULT;
  if (range === "custom") {
    if (parameters.from) query.startTime = Date.parse(parameters.from);
    if (parameters.to) query.endTime = lastMs(parameters.to);
  } else if (Number(range) > 0) {
    query.startTime = Date.now() - Number(range);
  }
  return query;
}

/** Renders the filter form, which calls `search(parameters)` with its values. */
export function filterForm(parameters, search) {
  const range = parameters.range ?? RANGE_DEFAULT;
  const texts = FIELDS.map(([name, label]) => field(label, textInput(name, parameters[name])));
  const timeField = (name, label) => {
    const shown = field(label, h("input", { name, type: "datetime-local", step: "1", value: parameters[name] ?? "" }));
    shown.hidden = range !== "custom";
    return shown;
  };
  const custom = [timeField("from", "From"), timeField("to", "To")];
  const choose = (event) => custom.forEach((shown) => (shown.hidden = event.target.value !== "custom"));
  const submit = (values) => {
    if (values.range !== "custom") values.from = values.to = "";
    // The default range is omitted from the URL. The range "all" has an empty value, so it must be spelled out.
    values.range = values.range === RANGE_DEFAULT ? "" : values.range || "all";
    search(values);
  };
  const time = field("Time", select({ name: "range", onchange: choose }, RANGES, range === "all" ? "" : range));
  return searchForm("Audit entries", "Search", submit, texts, time, custom);
}
