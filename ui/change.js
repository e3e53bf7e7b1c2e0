/**
 * Every change is made here: its dialog, its progress and its result. A change that was sent is never cancelled or
 * repeated. If its dialog is gone by then, its progress and its error appear above whichever view is open.
 */

import { sendChange } from "./api.js";
import { actions, banner, button, fill, h, showDialog } from "./dom.js";
import { escapeText, safeText, toSentence } from "./format.js";
import { sessionSignal, viewSignal } from "./lifetime.js";
import { rewordLimits } from "./limits.js";
import { reload } from "./load.js";
import { problemBox } from "./problem.js";
import * as token from "./token.js";

const notices = document.getElementById("notices");

/** Shows `content` above the view, until the next view or change, and returns its element. */
export function showNotice(...content) {
  const notice = h("div", { class: "result", tabindex: "-1" }, ...content);
  notices.append(notice);
  return notice;
}

/** Removes the notices, except those of changes that still wait for their result. */
export function clearNotices() {
  for (const notice of notices.querySelectorAll(".result:not(.pending)")) notice.remove();
}

function listWarnings({ warning, fromZero = [] }) {
  const restarts = fromZero.map((rule) => `the limit “${rewordLimits(rule)}” counts from zero`);
  return [warning, ...restarts].filter(Boolean).map((text) => banner("warn", "Warning.", toSentence(escapeText(text))));
}

/**
 * Opens a dialog, which calls `apply(send, isConfirmed)` when it is submitted. `apply` sends its requests with
 * `send(method, path, options)`, and returns the result as text. `name` is the customer or the object that is changed.
 * If the node requires a confirmation, the dialog gives its reason, and calls `apply` again once the user agrees.
 */
export function confirmChange(title, verb, name, { intro, fields, apply, isDanger = false }) {
  const [view, session] = [viewSignal(), sessionSignal()];
  const confirm = h("button", { type: "submit", class: isDanger ? "danger" : "main" }, verb);
  const cancel = button("Cancel", () => dialog.close());
  const feedback = h("div", { class: "list", tabindex: "-1" });
  // A confirmation applies only to the input for which the node required it. Buttons add and remove fields.
  const oninput = () => feedback.querySelector(".health") && fill(feedback);
  const onclick = ({ target }) => target.matches("button") && oninput();
  const inputs = h("div", { class: "stack", oninput, onclick }, fields);
  const form = h("form", { onsubmit: submit }, inputs, feedback, actions(confirm, cancel));
  let dialog;

  function open() {
    clearNotices();
    dialog = showDialog(title, {}, h("p", {}, intro), form);
  }

  function setPending(isPending) {
    inputs.inert = confirm.disabled = isPending;
    fill(cancel, isPending ? "Close" : "Cancel");
    fill(feedback, isPending && h("p", { role: "status" }, "Sending… Closing this dialog does not cancel the change."));
  }

  function renderFailure(error) {
    if (error.code !== "confirmation_required") return problemBox(error);
    // The second click of a double click is no confirmation.
    const onclick = (event) => event.detail > 1 || submit(event, true);
    return [
      banner("warn", "Confirmation needed.", toSentence(escapeText(error.detail))),
      actions(button("Confirm", onclick, "danger")),
    ];
  }

  async function submit(event, isConfirmed) {
    event.preventDefault();
    const bearer = token.current();
    const warnings = [];
    async function send(method, path, options) {
      const body = await sendChange(path, { ...options, method }, bearer);
      warnings.push(...listWarnings(body));
      return body;
    }
    const owner = h("span", {}, name && [": ", subject(name)]);
    session.addEventListener("abort", () => owner.remove());
    const dismiss = button("Dismiss", () => notice.remove(), "link");
    const heading = h("p", { class: "note" }, title.replace("?", ""), owner, dismiss);
    const notice = showNotice(heading, h("p", {}, "Sending…"));
    notice.classList.add("pending");
    setPending(true);
    const { text, error } = await apply(send, isConfirmed).then(
      (text) => ({ text }),
      (error) => ({ error }),
    );
    setPending(false);
    // The message ends with instructions for the command line and the API.
    if (error?.code === "confirmation_required")
      error.detail = rewordLimits(error.detail).replace(/ If this is .*/, "");
    notice.classList.remove("pending");
    if (session.aborted) {
      // The details belong to the token that has sent the change.
      const outcome =
        error?.code === "unknown_outcome" ? "may have been applied" : error ? "has failed" : "was applied";
      fill(notice, heading, h("p", {}, `The change ${outcome}.`));
    } else if (!error) {
      fill(notice, heading, h("p", {}, text), warnings);
    } else if (dialog.open) {
      notice.remove();
    } else {
      // The input is offered again only in its own view.
      fill(notice, heading, problemBox(error, !view.aborted && open));
    }
    if (error) {
      fill(feedback, renderFailure(error));
      feedback.focus();
    } else if (dialog.open) {
      dialog.close();
      // The button that had the focus is about to be replaced.
      notice.focus({ preventScroll: true });
    }
    // After these errors too, the node's state may differ from what the view shows.
    if (!error || ["unknown_outcome", "revision_changed"].includes(error.code) || error.status === 404) reload();
  }

  open();
}

/** Highlights the name of the changed object in the `intro` of a dialog. */
export const subject = (name) => h("strong", {}, safeText(name));
