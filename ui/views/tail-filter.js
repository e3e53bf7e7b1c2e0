/** The filter of a tail: its form, and its values in the address and at the node. */

import { field, h } from "../dom.js";

/** Selects all requests, including those without a binding, which operators, probes and this page send. */
const EVERYTHING = "*";

/** Converts the parameters of an address to those of `/admin/tail`. */
export function toParameters({ binding, name, status }) {
  return { binding: binding === EVERYTHING ? undefined : binding, name, status: status?.replace(/\s/g, "") };
}

/** Whether a request matches the filter. */
export function isWanted(request, { binding }) {
  return binding === EVERYTHING || request.binding !== null;
}

/** Fills the list of bindings, and keeps the selected one. */
export function offer(chooser, bindings, chosen = chooser.value) {
  const isListed = ["", EVERYTHING, ...bindings].includes(chosen);
  const options = [
    ["", "all requests of clients"],
    ...[...bindings, ...(isListed ? [] : [chosen])].map((name) => [name, name]),
    [EVERYTHING, "all, with operators' and this page's"],
  ];
  chooser.replaceChildren(...options.map(([value, text]) => h("option", { value }, text)));
  chooser.value = chosen;
}

/** The form. It calls `follow(parameters)` with its values. */
export function filterForm(parameters, bindings, follow) {
  const chooser = h("select", { name: "binding" });
  offer(chooser, bindings, parameters.binding ?? "");
  const text = (name, placeholder) =>
    h("input", {
      name,
      placeholder,
      value: parameters[name] ?? "",
      maxlength: 1024,
      autocomplete: "off",
      spellcheck: "false",
    });
  const submit = (event) => {
    event.preventDefault();
    follow(Object.fromEntries(new FormData(event.target)));
  };
  return h(
    "form",
    { class: "toolbar", role: "search", "aria-label": "Requests", onsubmit: submit },
    field("Binding", chooser),
    field("Object's name", text("name", "wix:*")),
    field("Status", text("status", "429, 5xx")),
    h("button", { type: "submit", class: "main" }, "Filter"),
  );
}
