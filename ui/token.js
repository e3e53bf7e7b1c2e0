/**
 * The API token that this tab sends. It is stored only in `sessionStorage`, until the user leaves the page. It
 * is not a cookie, so other sites cannot make the browser send it.
 */

import { actions, button, field, h, showDialog, textInput } from "./dom.js";
import { toSentence, escapeText } from "./format.js";

const KEY = "tallykeep-token";
/** Matches the start of a connection string. The group is its token. */
const CONNECTION_STRING = /^tallykeep(?:\+https)?:\/\/([^@]+)@/;

let dialog;

export function current() {
  return sessionStorage.getItem(KEY) ?? undefined;
}

/** Replaces or removes the token, which ends the session. */
export function store(token) {
  if (token) sessionStorage.setItem(KEY, token);
  else sessionStorage.removeItem(KEY);
  document.dispatchEvent(new Event("token"));
}

function explainPrompt(problem) {
  if (!problem) return "This page sends your token with its requests to the node.";
  if (problem.status !== 401) return toSentence(problem.detail ?? problem.title);
  if (current()) return "This page's token is mistyped, revoked or expired.";
  return "This node requires an API token.";
}

/** Opens the token dialog, unless it is open. `problem`, if given, is the error that requires a token. */
export function open(problem) {
  if (dialog?.open) return;
  const input = textInput("token", undefined, { type: "password", maxlength: undefined, required: true });
  const onsubmit = (event) => {
    event.preventDefault();
    const text = input.value.trim();
    store(CONNECTION_STRING.exec(text)?.[1] ?? text);
  };
  const form = h(
    "form",
    { onsubmit },
    field("API token", input),
    h("p", { class: "note" }, 'The token is stored until you leave this page. Viewing requires the scope "read".'),
    h("p", { class: "note" }, 'An administrator can create a token with "tallykeep tokens create NAME --scope read".'),
    actions(
      h("button", { type: "submit", class: "main" }, "Use this token"),
      button("Cancel", () => dialog.close()),
    ),
  );
  dialog = showDialog("Token", {}, h("p", {}, escapeText(explainPrompt(problem))), form);
}
