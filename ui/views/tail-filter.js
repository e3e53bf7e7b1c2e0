/** The filter of the live request view: its form, and the conversion of its URL parameters. */

import { field, h, searchForm, textInput } from "../dom.js";

/**
 * The binding value that selects all requests, including those from operators, probes and this page, which have no
 * binding.
 */
const EVERYTHING = "*";

/** Converts the page's URL parameters to the parameters of `/admin/tail`. */
export function toParameters({ binding, name, status }) {
  return { binding: binding === EVERYTHING ? undefined : binding, name, status: status?.replace(/\s/g, "") };
}

/** Returns true unless the request has no binding and the filter selects only client requests. */
export function matchesFilter(request, { binding }) {
  return binding === EVERYTHING || request.binding !== null;
}

/** Replaces the options of the binding list, and keeps the selection. */
export function setBindings(chooser, bindings, chosen = chooser.value) {
  const isListed = ["", EVERYTHING, ...bindings].includes(chosen);
  const options = [
    ["", "all requests of clients"],
    ...[...bindings, ...(isListed ? [] : [chosen])].map((name) => [name, name]),
    [EVERYTHING, "all, with operators' and this page's"],
  ];
  chooser.replaceChildren(...options.map(([value, text]) => h("option", { value }, text)));
  chooser.value = chosen;
}

/** Renders the filter form, which calls `follow(parameters)` with its values. */
export function filterForm(parameters, bindings, follow) {
  const chooser = h("select", { name: "binding" });
  setBindings(chooser, bindings, parameters.binding ?? "");
  const text = (name, placeholder) => textInput(name, parameters[name], { placeholder, maxlength: 1024 });
  return searchForm("Requests", "Filter", follow, [
    field("Binding", chooser),
    field("Object's name", text("name", "wix:*")),
    field("Status", text("status", "429, 5xx")),
  ]);
}
