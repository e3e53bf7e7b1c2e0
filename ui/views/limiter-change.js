/** Changes of a limiter: give back a part of its count, or reset it. */

import { pathOfNames, postJson } from "../api.js";
import { ask } from "../change.js";
import { field, h } from "../dom.js";
import { count, foreign } from "../format.js";

/** The part of a path that names an object. */
export function pathOf({ binding, by, name }) {
  return pathOfNames(binding, by, name);
}

/** Gives back a part of the count, which the user chooses. */
export function askRefund(object, identifier, said, done) {
  const amount = h("input", {
    type: "number",
    name: "amount",
    min: 1,
    max: Number.MAX_SAFE_INTEGER,
    step: 1,
    value: 1,
    required: true,
  });
  // So that who tries again after a lost answer gives back only once. `randomUUID` is missing without HTTPS.
  const key = crypto.getRandomValues(new Uint32Array(4)).join("-");
  ask("Give back to this limiter?", "Give back", said, done, {
    says: h(
      "p",
      {},
      "The next check of ",
      h("strong", {}, foreign(identifier)),
      " finds so much less counted, on all nodes. Its window stays as it is.",
    ),
    fields: field("Requests", amount),
    async carryOut() {
      const path = `do/${pathOf({ binding: object.binding, by: "id", name: object.id })}/refund`;
      const body = { identifier, amount: amount.valueAsNumber };
      const { refunded } = await postJson(path, body, { key: `${key}-${body.amount}` });
      return refunded === 0 ? "Nothing was counted any more." : `${count(refunded)} given back.`;
    },
  });
}

/** Resets the count after the user has confirmed it. */
export function askReset(object, identifier, said, done) {
  ask("Reset this limiter?", "Reset", said, done, {
    isDanger: true,
    says: h(
      "p",
      {},
      "What is counted for ",
      h("strong", {}, foreign(identifier)),
      " is forgotten, on all nodes, and the next check begins a new window. It cannot be undone.",
    ),
    async carryOut() {
      await postJson(`do/${pathOf({ binding: object.binding, by: "id", name: object.id })}/reset`, { identifier });
      return "Reset: the next check begins a new window.";
    },
  });
}
