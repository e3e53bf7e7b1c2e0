/**
 * Creates all elements of the page. Strings become text nodes, never markup. A link must point into this page or to an
 * HTTP URL, never to `javascript:`.
 */

import { viewSignal } from "./lifetime.js";
import { link, navigate } from "./router.js";

const LINK = /^(#|https?:\/\/)/;

/**
 * Creates an element: `h("td", { class: "number" }, "12", node)`. Omits attributes that are undefined, null or false.
 */
export function h(tag, attributes = {}, ...children) {
  const element = document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) {
    if (value === undefined || value === null || value === false) continue;
    if (name.startsWith("on")) {
      element.addEventListener(name.slice(2), value);
    } else {
      if (name === "href" && !LINK.test(value)) throw new Error("the target of the link is not allowed");
      element.setAttribute(name, value === true ? "" : value);
    }
  }
  element.append(...toNodes(children));
  return element;
}

/** Flattens children to nodes, and removes the empty values that `condition && child` produces. */
function toNodes(children) {
  const present = children.flat().filter((child) => child !== undefined && child !== null && child !== false);
  return present.map((child) => (child instanceof Node ? child : document.createTextNode(child)));
}

/** Replaces the children of `element` unless they are unchanged, which preserves the focus and the selection. */
export function fill(element, ...children) {
  const nodes = toNodes(children);
  const old = element.childNodes;
  const same = old.length === nodes.length && nodes.every((node, index) => node.isEqualNode(old[index]));
  if (!same) element.replaceChildren(...nodes);
}

/**
 * Updates the children of `element` in place, for parts that are redrawn often. A focused element keeps the focus while
 * the values around it change. Existing elements keep their original listeners.
 */
export function patch(element, ...children) {
  const nodes = toNodes(children);
  nodes.forEach((node, index) => {
    const old = element.childNodes[index];
    if (!old) element.append(node);
    else if (old.nodeName !== node.nodeName) old.replaceWith(node);
    else if (old.nodeType === Node.TEXT_NODE) old.data = node.data;
    else if (!old.isEqualNode(node)) patchElement(old, node);
  });
  while (element.childNodes.length > nodes.length) element.lastChild.remove();
}

function patchElement(old, node) {
  for (const name of old.getAttributeNames()) {
    if (!node.hasAttribute(name)) old.removeAttribute(name);
  }
  for (const name of node.getAttributeNames()) old.setAttribute(name, node.getAttribute(name));
  patch(old, ...node.childNodes);
}

/** Renders `[name, value]` pairs as a description list. A pair can be `condition && pair`. */
export function factList(pairs, attributes = {}) {
  const each = pairs.filter(Boolean).map(([name, value]) => h("div", {}, h("dt", {}, name), h("dd", {}, value)));
  return h("dl", { class: "facts", ...attributes }, each);
}

/** Renders a tile that shows one value below its name, with an optional note. */
export function tile(name, value, note, state) {
  return h(
    "div",
    { class: "tile", "data-state": state },
    h("dt", {}, name),
    h("dd", {}, h("span", { class: "figure" }, value), note && h("span", { class: "note" }, note)),
  );
}

/** Renders a message in the colour of `state`, which is `ok`, `neutral`, `warn` or `bad`. */
export function banner(state, title, ...text) {
  return h("p", { class: "health", "data-state": state }, h("strong", {}, title), " ", ...text);
}

/** Renders a section with a heading. `id` must be unique on the page. */
export function section(id, title, content) {
  return h("section", { "aria-labelledby": id }, h("h2", { id }, title), content);
}

/** Renders a row of buttons. */
export function actions(...children) {
  return h("div", { class: "actions" }, ...children);
}

/** Opens a modal dialog, and returns it. The dialog leaves the page when it is closed, or when the view ends. */
export function showDialog(title, attributes, ...content) {
  const onclose = () => dialog.remove();
  const dialog = h("dialog", { ...attributes, "aria-label": title, onclose }, h("h2", {}, title), ...content);
  document.body.append(dialog);
  dialog.showModal();
  viewSignal().addEventListener("abort", () => dialog.close());
  return dialog;
}

/**
 * Renders a search form: `fields`, the button `verb`, and then `more`. Submitting it opens `view`, with the values as
 * URL parameters.
 */
export function searchForm(view, verb, fields, more) {
  const onsubmit = (event) => {
    event.preventDefault();
    navigate(link([view], readForm(event.target)));
  };
  const submit = h("button", { type: "submit", class: "main" }, verb);
  return h("form", { class: "toolbar", role: "search", "aria-label": "Filters", onsubmit }, ...fields, submit, more);
}

/** Returns the values that a form shows, by name. Omits empty and disabled controls. */
export const readForm = (form) => Object.fromEntries([...new FormData(form)].filter(([, value]) => value));

/** Renders a form control with its label. */
export function field(label, control) {
  return h("label", { class: "field" }, h("span", {}, label), control);
}

/** Renders a button that does not submit a form. `kind` is its CSS class. */
export function button(text, onclick, kind) {
  return h("button", { type: "button", class: kind, onclick }, text);
}

/** Renders a text input without autocompletion or spell checking. */
export function textInput(name, value, attributes) {
  return h("input", { name, value, maxlength: 512, autocomplete: "off", spellcheck: "false", ...attributes });
}

/** Renders an input for a positive integer. */
export function numberInput(name, value, attributes) {
  return h("input", { type: "number", name, value, min: 1, max: Number.MAX_SAFE_INTEGER, ...attributes });
}

/** Renders an input for a time in the user's time zone. Both timestamps are optional. */
export function timeInput(name, valueMs, minMs) {
  const local = (ms) => ms && new Date(ms - new Date(ms).getTimezoneOffset() * 60_000).toISOString().slice(0, 19);
  return h("input", { name, type: "datetime-local", step: 1, value: local(valueMs), min: local(minMs) });
}

/** Renders a drop-down list. Each option is `[value, text]`. */
export function select(attributes, options, chosen) {
  const each = options.map(([value, text]) => h("option", { value, selected: value === chosen }, text));
  return h("select", attributes, each);
}

/** Saves `blob` as a file. */
export function download(blob, name) {
  const url = URL.createObjectURL(blob);
  const anchor = document.createElement("a");
  anchor.href = url;
  anchor.download = name;
  anchor.click();
  // The browser has started the download by then.
  setTimeout(() => URL.revokeObjectURL(url), 60_000);
}

/** Announces a text to screen readers. */
export function announce(text) {
  document.getElementById("live").textContent = text;
}
