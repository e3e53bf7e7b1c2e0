/** The confirmation dialog for changes. */

import { actions, button, h, showDialog } from "./dom.js";
import { escapeText, safeText, toSentence } from "./format.js";
import { rewordLimits } from "./limits.js";
import { problemBox } from "./problem.js";

/**
 * Asks for confirmation in a dialog, and then calls `apply`. The element `status` shows the text that `apply` returns,
 * or its error. `done` is called in both cases. If the node requires a confirmation, a second dialog gives its reason,
 * and then calls `apply(true)`.
 */
export function confirmChange(title, verb, status, done, { intro, fields, apply, isDanger = false }) {
  let dialog;
  const submit = async (event) => {
    event.preventDefault();
    dialog.close();
    try {
      status.textContent = await apply();
    } catch (error) {
      if (error.code === "confirmation_required") {
        // The message ends with instructions for the command line and the API.
        const reason = rewordLimits(error.detail).replace(/: --.*/, "");
        const intro = toSentence(escapeText(reason));
        return confirmChange(title, "Confirm", status, done, { intro, apply: () => apply(true), isDanger: true });
      }
      // Without a response, it is unknown whether the change was applied.
      if (error.status === 0) error.code = "unknown_outcome";
      // A retry reopens the dialog with its input, except after a 412: users must not overwrite a change that they have
      // not seen.
      status.replaceChildren(problemBox(error, error.status !== 412 && open));
    }
    done();
  };
  const confirm = h("button", { type: "submit", class: isDanger ? "danger" : "main" }, verb);
  const cancel = button("Cancel", () => dialog.close());
  const form = h("form", { onsubmit: submit }, fields, actions(confirm, cancel));
  const open = () => (dialog = showDialog(title, {}, h("p", {}, intro), form));
  open();
}

/** Highlights the name of the changed object in the `intro` of a dialog. */
export const subject = (name) => h("strong", {}, safeText(name));
