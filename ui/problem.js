/** Shows errors, and what to do about them. */

import { h } from "./dom.js";
import { sentence, visible } from "./format.js";
import * as token from "./token.js";

const ADVICE = {
  unreachable: "It may be stopping, or the network between you and it is down. The page tries again by itself.",
  no_leader:
    "Without a leader that reaches a majority of the nodes, nothing can be read or written. The cluster view shows which nodes do not answer.",
  overloaded: "The node is overloaded. Try again in a moment, or use another node.",
  insufficient_storage: "Too many nodes are low on disk space. Free space on them; writes then resume by themselves.",
  revision_changed: "Somebody else has changed or created it. The page shows it as it is now.",
  unknown_outcome: "It may or may not have been applied. Check before you do it again.",
};

function advice({ status, code }) {
  if (ADVICE[code]) return ADVICE[code];
  if (status === 401) return "Give a token that this node knows.";
  if (status === 403) return "Your token does not reach that far. An administrator can make one that does.";
  if (status === 503) return "Try again in a moment, or at another node.";
  if (status >= 500) return "The node's log has details.";
  return undefined;
}

/** A box with an error, advice, and `more`. `again` is called when the user wants to retry. */
export function problemBox(error, again, more) {
  const wantsToken = error.status === 401 || error.status === 403;
  return h(
    "div",
    { class: "problem", role: "alert" },
    h(
      "p",
      {},
      h("strong", {}, error.title ?? "Something went wrong in this page"),
      error.status ? ` (${error.status})` : "",
    ),
    h("p", {}, h("bdi", {}, sentence(visible(error.detail ?? error.message ?? "")))),
    advice(error) && h("p", {}, advice(error)),
    more,
    h(
      "div",
      { class: "actions" },
      wantsToken &&
        h(
          "button",
          { type: "button", class: "main", onclick: () => token.open(error) },
          error.status === 401 ? "Give a token" : "Give another token",
        ),
      again && h("button", { type: "button", onclick: again }, "Try again"),
    ),
  );
}

/** A placeholder for missing content. */
export function emptyBox(text, ...more) {
  return h("div", { class: "empty" }, h("p", {}, text), ...more);
}

/** A placeholder for content that is loading, of the same size. */
export function loadingBox() {
  return h("div", { class: "loading", role: "status" }, "Loading…");
}
