/** Changes that the user confirms. */

import { h } from "./dom.js";
import { problemBox } from "./problem.js";

/**
 * Asks in a dialog, and then calls `carryOut`. `said` shows the text that it returns, or why it failed, and `done` is
 * called after both.
 */
export function ask(title, verb, said, done, { says, fields, carryOut, isDanger = false }) {
  const submit = async (event) => {
    event.preventDefault();
    dialog.close();
    try {
      said.textContent = await carryOut();
    } catch (error) {
      // Without an answer, nobody knows whether it was carried out.
      if (error.status === 0) error.code = "unknown_outcome";
      // What was typed is still in the dialog. But nobody should overwrite a change that they have not seen.
      said.replaceChildren(problemBox(error, error.status !== 412 && open));
    }
    done();
  };
  const dialog = h(
    "dialog",
    { "aria-labelledby": "change-title", onclose: () => dialog.remove() },
    h("h2", { id: "change-title" }, title),
    says,
    h(
      "form",
      { onsubmit: submit },
      fields,
      h(
        "div",
        { class: "actions" },
        h("button", { type: "submit", class: isDanger ? "danger" : "main" }, verb),
        h("button", { type: "button", onclick: () => dialog.close() }, "Cancel"),
      ),
    ),
  );
  const open = () => {
    document.body.append(dialog);
    dialog.showModal();
  };
  open();
}
