/** The dialogs that refund or reset a limiter's count. */

import { encodePath, postJson } from "../api.js";
import { confirmChange, subject } from "../change.js";
import { field, h } from "../dom.js";
import { formatCount } from "../format.js";

/** Returns the path segments that identify an object. */
export function objectPath({ binding, by, name }) {
  return encodePath(binding, by, name);
}

/** Asks the user for an amount, and refunds it. */
export function confirmRefund(object, identifier, status, done) {
  const amount = h("input", {
    type: "number",
    name: "amount",
    min: 1,
    max: Number.MAX_SAFE_INTEGER,
    step: 1,
    value: 1,
    required: true,
  });
  // The idempotency key makes a retry after a lost response safe. `randomUUID` is unavailable without HTTPS.
  const key = crypto.getRandomValues(new Uint32Array(4)).join("-");
  confirmChange("Refund to this limiter?", "Refund", status, done, {
    intro: [
      "The count of ",
      subject(identifier),
      " is reduced by this amount on all nodes. Its window does not change.",
    ],
    fields: field("Requests", amount),
    async apply() {
      const path = `do/${objectPath({ binding: object.binding, by: "id", name: object.id })}/refund`;
      const body = { identifier, amount: amount.valueAsNumber };
      const { refunded } = await postJson(path, body, { key: `${key}-${body.amount}` });
      return refunded === 0 ? "Nothing was left to refund." : `${formatCount(refunded)} refunded.`;
    },
  });
}

/** Asks the user for confirmation, and resets the count. */
export function confirmReset(object, identifier, status, done) {
  confirmChange("Reset this limiter?", "Reset", status, done, {
    isDanger: true,
    intro: [
      "The count of ",
      subject(identifier),
      " is reset on all nodes, and the next check starts a new window. This cannot be undone.",
    ],
    async apply() {
      await postJson(`do/${objectPath({ binding: object.binding, by: "id", name: object.id })}/reset`, { identifier });
      return "Reset: the next check starts a new window.";
    },
  });
}
