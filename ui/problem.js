/** Renders errors with advice, and placeholders for empty or loading content. */

import { actions, button, h } from "./dom.js";
import { toSentence, escapeText, utcSecond } from "./format.js";
import * as token from "./token.js";

const ADVICE = {
  unreachable: "The node may be shutting down, or the network may be down.",
  no_leader:
    "Without a leader that reaches a majority of the nodes, nothing can be read or written. Start the nodes that are down, or use another node.",
  not_yet_supported: 'Nothing was changed. Run "tallykeep status" to see what the upgrade waits for.',
  signed_out: "Reload the page to sign in again.",
  overloaded: "The node is overloaded. Try again in a moment, or use another node.",
  insufficient_storage: "Too many nodes are low on disk space. Free space on them; writes then resume automatically.",
  revision_changed: "Cancel this dialog to see the current version.",
  unknown_outcome: "The change may have been applied. Check the current state before you try again.",
};

/** The page's words for the fields that the node's messages name. */
const FIELD_NAMES = {
  alertPercents: "alerts at (%)",
  alertRemaining: "alerts at (remaining)",
  anchorDay: "first day",
  anchorTime: "anchor time",
  billingPeriod: "billing period",
  expiresTime: "expiry",
  "pendingPlan.time": "start of the pending plan",
  removeCaps: "“Remove” under Terms",
  removeOverrides: "“Remove” under Terms",
  timeZone: "time zone",
  windowMs: "window in milliseconds",
};

/** Replaces the API's field names and timestamps in a message. Names in quotes are the user's, and are kept. */
function reword(message) {
  const toName = (word) => (Object.hasOwn(FIELD_NAMES, word) ? FIELD_NAMES[word] : word);
  const named = message.replace(/"[^"]*"|“[^”]*”|pendingPlan\.time|\w+/g, toName);
  const numbered = named.replace(/^limits\[(\d+)\](\.|: )/, (_, index) => `limit ${Number(index) + 1}: `);
  return numbered.replace(/(?<=in the future, but got )\d+/, (ms) => utcSecond(Number(ms)));
}

function adviceFor({ status, code }) {
  if (ADVICE[code]) return ADVICE[code];
  if (status === 401) return "Enter a token that this node accepts.";
  if (status === 403) return "Your token does not permit this. An administrator can create one that does.";
  if (status === 503) return "Try again in a moment, or use another node.";
  if (status >= 500) return "The node's log has details.";
  return undefined;
}

/**
 * Renders an error with advice, followed by the element `extra`. If `onRetry` is given, adds a button that calls it.
 */
export function problemBox(error, onRetry, extra) {
  const wantsToken = error.status === 401 || error.status === 403;
  const tokenLabel = error.status === 401 ? "Enter a token" : "Enter another token";
  const remedy =
    error.code === "signed_out"
      ? button("Reload the page", () => location.reload(), "main")
      : wantsToken && button(tokenLabel, () => token.open(error), "main");
  const title = h("strong", {}, error.title ?? "Unexpected error");
  return h(
    "div",
    { class: "problem", role: "alert" },
    h("p", {}, title, error.status ? ` (${error.status})` : ""),
    h("p", {}, h("bdi", {}, toSentence(escapeText(reword(error.detail ?? error.message ?? ""))))),
    adviceFor(error) && h("p", {}, adviceFor(error)),
    extra,
    actions(remedy, onRetry && button("Try again", onRetry)),
  );
}

/** Renders a placeholder for missing content. */
export function emptyBox(text, ...more) {
  return h("div", { class: "empty" }, h("p", {}, text), ...more);
}

/** Renders a placeholder for content that is loading. */
export function loadingBox() {
  return h("div", { class: "loading", role: "status" }, "Loading…");
}
