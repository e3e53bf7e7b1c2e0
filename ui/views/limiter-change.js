/** The dialogs that refund or reset a limiter's count, and those that grant or revoke credits. */

import { encodePath, postJson, request, withQuery } from "../api.js";
import { confirmChange, subject } from "../change.js";
import { field, numberInput, readTime, select, textInput, timeInput } from "../dom.js";
import { escapeText, formatCount } from "../format.js";

/** The parts of a refund that the customer cannot spend again, by their field in the response. */
const REFUND_LOSSES = Object.entries({
  expired: "returned to expired grants, and cannot be used",
  revoked: "returned to revoked grants, and cannot be used",
  unrefunded: "could not be refunded, because too many grants are involved",
});

const amountInput = (value) => numberInput("amount", value, { required: true });
const limiterPath = (binding, id, route) => `do/${encodePath(binding, "id", id, route)}`;

/** Renders a choice among the names of `limits`, after the options `first`. */
function limitSelect(limits, ...first) {
  const names = [...new Set(limits.map(({ name }) => name).filter(Boolean))];
  return select({ name: "limit" }, [...first, ...names.map((name) => [name, escapeText(name)])]);
}

function describeRefund({ refunded, metered = {} }) {
  const losses = Object.entries(metered).flatMap(([name, amounts]) =>
    REFUND_LOSSES.filter(([key]) => amounts[key] > 0).map(
      ([key, text]) => `${formatCount(amounts[key])} of “${escapeText(name)}” ${text}.`,
    ),
  );
  if (refunded === 0 && losses.length === 0) return "Nothing was left to refund.";
  return [`${formatCount(refunded)} refunded.`, ...losses].join(" ");
}

/** Asks the user for an amount, and refunds it. Without `type`, the node cannot find metered counts. */
export function confirmRefund({ binding, id, type, limits }, identifier, status, done) {
  const amount = amountInput(1);
  const limit = limitSelect(limits, ["", "all limits"]);
  // The idempotency key makes a retry after a lost response safe. `randomUUID` is unavailable without HTTPS.
  const key = crypto.getRandomValues(new Uint32Array(4)).join("-");
  confirmChange("Refund usage?", "Refund", status, done, {
    intro: [
      "The count of ",
      subject(identifier),
      " is reduced.",
      type && " If your token has the scope billing, the bill is reduced too.",
    ],
    fields: [field("Limit", limit), field("Amount", amount)],
    async apply() {
      const path = limiterPath(binding, id, "refund");
      const number = amount.valueAsNumber;
      const body = { type, identifier, amount: limit.value ? { [limit.value]: number } : number };
      return describeRefund(await postJson(path, body, { key: `${key}-${limit.selectedIndex}-${number}` }));
    },
  });
}

/** Asks the user for confirmation, and resets all unmetered counts or those of one limit. */
export function confirmReset({ binding, id, type, limits }, identifier, status, done) {
  const limit = limitSelect(limits, ["", "all unmetered limits"]);
  confirmChange("Reset this limiter?", "Reset", status, done, {
    isDanger: true,
    intro: ["The count of ", subject(identifier), " is cleared irreversibly. Metered limits do not change."],
    fields: field("Limit", limit),
    async apply() {
      await postJson(limiterPath(binding, id, "reset"), { type, identifier, limit: limit.value || undefined });
      return "The count was reset.";
    },
  });
}

/** Asks the user for a grant to one of `limits`, and creates it. Its id makes a retry safe. */
export function confirmGrant({ binding, type, identifier }, limits, status, done) {
  const [limit, amount] = [limitSelect(limits), amountInput()];
  const id = textInput("grant", "", { required: true, placeholder: "such as the id of the payment" });
  const expires = timeInput("expires", undefined, Date.now());
  confirmChange("Grant credits?", "Grant", status, done, {
    intro: [
      subject(identifier),
      " uses credits once a period's allowance is used up. This requires the scope billing.",
    ],
    fields: [field("Limit", limit), field("Amount", amount), field("Id", id), field("Expires (optional)", expires)],
    async apply() {
      const grant = { limit: limit.value, id: id.value, amount: amount.valueAsNumber, expiresTime: readTime(expires) };
      const body = { type, identifier, ...grant };
      const { headers } = await request(withQuery("grants", { binding }), { method: "POST", body });
      return headers.has("Idempotency-Replayed") ? "This grant already exists." : "The credits were granted.";
    },
  });
}

export function confirmRevoke({ binding, type, identifier }, { id }, status, done) {
  confirmChange("Revoke this grant?", "Revoke", status, done, {
    isDanger: true,
    intro: [subject(identifier), " loses the balance of the grant ", subject(id), ". This requires the scope billing."],
    async apply() {
      const { removed } = await postJson(withQuery("grants/revoke", { binding }), { type, identifier, id });
      return `The grant was revoked. Credits removed: ${formatCount(removed)}.`;
    },
  });
}
