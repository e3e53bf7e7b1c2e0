/**
 * The token that this tab sends. Only `sessionStorage` keeps it, until the tab is closed. It is not a cookie, so no
 * other site can make the browser send it.
 */

import { h } from "./dom.js";
import { sentence, visible } from "./format.js";

const KEY = "tallykeep-token";

let dialog;
/** Callbacks that wait for the user's answer. */
let waiting = [];
/** The token that the user refused to replace. */
let declined;

export function current() {
  return sessionStorage.getItem(KEY) ?? undefined;
}

function store(token) {
  if (token) sessionStorage.setItem(KEY, token);
  else sessionStorage.removeItem(KEY);
  declined = undefined;
  document.dispatchEvent(new CustomEvent("token"));
}

/** Asks the user for a token, unless they have refused. Returns whether there is another one now. */
export async function ask(problem) {
  const before = current() ?? "";
  if (declined === before) return false;
  open(problem);
  const answered = await new Promise((resolve) => waiting.push(resolve));
  if (!answered) declined = before;
  return answered;
}

function reason(problem) {
  if (!problem) return "This page sends your token with its requests to the node.";
  if (problem.status !== 401) return sentence(problem.detail ?? problem.title);
  if (current()) return "The node refuses this page's token: it is mistyped, revoked or expired.";
  return "This node requires an API token.";
}

/** Shows the dialog. `problem` is the reason. */
export function open(problem) {
  if (dialog) return;
  const input = h("input", {
    type: "password",
    name: "token",
    autocomplete: "off",
    spellcheck: "false",
    required: true,
  });
  const why = reason(problem);
  const close = (answered) => {
    dialog.close();
    dialog.remove();
    dialog = undefined;
    const told = waiting;
    waiting = [];
    for (const resolve of told) resolve(answered);
  };
  const save = (event) => {
    event.preventDefault();
    store(input.value.trim());
    close(true);
  };
  const forget = () => {
    store(undefined);
    close(true);
  };
  dialog = h(
    "dialog",
    {
      "aria-labelledby": "token-title",
      oncancel: (event) => {
        event.preventDefault();
        close(false);
      },
    },
    h(
      "form",
      { onsubmit: save },
      h("h2", { id: "token-title" }, "Token"),
      h("p", {}, visible(why)),
      h("label", { class: "field" }, h("span", {}, "API token"), input),
      h(
        "p",
        { class: "muted" },
        "Kept by this tab alone, until it is closed. To look on, the scope ",
        h("code", {}, "read"),
        " is enough; an administrator makes one with ",
        h("code", {}, "tallykeep tokens create"),
        ".",
      ),
      h(
        "div",
        { class: "actions" },
        h("button", { type: "submit", class: "main" }, "Use this token"),
        current() && h("button", { type: "button", onclick: forget }, "Forget the token"),
        h("button", { type: "button", onclick: () => close(false) }, "Cancel"),
      ),
    ),
  );
  document.body.append(dialog);
  dialog.showModal();
  input.focus();
}
