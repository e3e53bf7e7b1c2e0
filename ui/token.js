/**
 * The API token that this tab sends. It is stored only in `sessionStorage`, until the tab is closed. It is not a
 * cookie, so other sites cannot make the browser send it.
 */

import { actions, button, field, h, showDialog, textInput } from "./dom.js";
import { toSentence, escapeText } from "./format.js";

const KEY = "tallykeep-token";

/** The outcome of the dialog, while it is open. */
let outcome;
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
  const isChanged = await open(problem);
  if (!isChanged) declined = before;
  return isChanged;
}

function explainPrompt(problem) {
  if (!problem) return "This page sends your token with its requests to the node.";
  if (problem.status !== 401) return toSentence(problem.detail ?? problem.title);
  if (current()) return "The node rejected this page's token: it is mistyped, revoked or expired.";
  return "This node requires an API token.";
}

/**
 * Opens the token dialog, unless it is open. `problem`, if given, is the error that requires a token. Resolves when the
 * dialog closes, to true if the token has changed.
 */
export function open(problem) {
  outcome ??= ask(problem).finally(() => (outcome = undefined));
  return outcome;
}

async function ask(problem) {
  const input = textInput("token", undefined, { type: "password", maxlength: undefined, required: true });
  const replace = (event, token) => {
    event.preventDefault();
    store(token);
    dialog.close("changed");
  };
  const form = h(
    "form",
    { onsubmit: (event) => replace(event, input.value.trim()) },
    field("API token", input),
    h("p", { class: "note" }, 'The token is stored until you close this tab. Viewing requires the scope "read".'),
    h("p", { class: "note" }, 'An administrator can create a token with "tallykeep tokens create NAME --scope read".'),
    actions(
      h("button", { type: "submit", class: "main" }, "Use this token"),
      current() && button("Remove the token", (event) => replace(event, undefined)),
      button("Cancel", () => dialog.close()),
    ),
  );
  const dialog = showDialog("Token", {}, h("p", {}, escapeText(explainPrompt(problem))), form);
  await new Promise((resolve) => dialog.addEventListener("close", resolve));
  return dialog.returnValue === "changed";
}
