/**
 * The API token that this tab sends. It is stored only in `sessionStorage`, until the tab is closed. It is not a
 * cookie, so other sites cannot make the browser send it.
 */

import { actions, button, field, h } from "./dom.js";
import { toSentence, escapeText } from "./format.js";

const KEY = "tallykeep-token";

let dialog;
/** The callbacks that are waiting for the dialog to close. */
let waiting = [];
/** The token that the user declined to replace. */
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

/** Asks the user for a token, unless they already declined. Returns true if the token has changed. */
export async function prompt(problem) {
  const before = current() ?? "";
  if (declined === before) return false;
  open(problem);
  const isChanged = await new Promise((resolve) => waiting.push(resolve));
  if (!isChanged) declined = before;
  return isChanged;
}

function explainPrompt(problem) {
  if (!problem) return "This page sends your token with its requests to the node.";
  if (problem.status !== 401) return toSentence(problem.detail ?? problem.title);
  if (current()) return "The node rejected this page's token: it is mistyped, revoked or expired.";
  return "This node requires an API token.";
}

/** Opens the token dialog. `problem`, if given, is the error that requires a token. */
export function open(problem) {
  if (dialog) return;
  const input = h("input", {
    type: "password",
    name: "token",
    autocomplete: "off",
    spellcheck: "false",
    required: true,
  });
  const why = explainPrompt(problem);
  const close = (isChanged) => {
    dialog.close();
    dialog.remove();
    dialog = undefined;
    const callbacks = waiting;
    waiting = [];
    for (const resolve of callbacks) resolve(isChanged);
  };
  const save = (event) => {
    event.preventDefault();
    store(input.value.trim());
    close(true);
  };
  const remove = () => {
    store(undefined);
    close(true);
  };
  const oncancel = (event) => {
    event.preventDefault();
    close(false);
  };
  dialog = h(
    "dialog",
    { "aria-labelledby": "token-title", oncancel },
    h(
      "form",
      { onsubmit: save },
      h("h2", { id: "token-title" }, "Token"),
      h("p", {}, escapeText(why)),
      field("API token", input),
      h("p", { class: "note" }, 'The token is stored until you close this tab. Viewing requires the scope "read".'),
      h("p", { class: "note" }, 'An administrator can create a token with "tallykeep tokens create".'),
      actions(
        h("button", { type: "submit", class: "main" }, "Use this token"),
        current() && button("Remove the token", remove),
        button("Cancel", () => close(false)),
      ),
    ),
  );
  document.body.append(dialog);
  dialog.showModal();
  input.focus();
}
