/** The dialogs that refund or reset a limiter's count, and those that grant or revoke credits. */

import { encodePath, postJson, request, withQuery } from "../api.js";
import { confirmChange, subject } from "../change.js";
import { field, numberInput, readTime, select, textInput, timeInput } from "../dom.js";
import { escapeText, formatCount } from "../format.js";
import { describeGrant, describeReturned, describeRevocation } from "./customer-history.js";

const amountInput = (value) => numberInput("amount", value, { required: true });
const limiterPath = (binding, id, route) => `do/${encodePath(binding, "id", id, route)}`;
const listNames = (limits) => limits.map(({ name }) => name).filter(Boolean);
const toOptions = (names) => [...new Set(names)].map((name) => [name, escapeText(name)]);

/** Renders a choice of one limit. If there are several, none is preselected, because their units differ. */
function limitSelect(names) {
  const options = toOptions(names);
  return select({ name: "limit", required: true }, options.length > 1 ? [["", "Choose…"], ...options] : options);
}

function describeRefund({ refunded, metered = {}, unmatched = [] }, name, amount) {
  const lines = Object.entries(metered).flatMap(([name, returned]) => {
    const rest = amount - returned.allowance - returned.credits - returned.overage - (returned.unrefunded ?? 0);
    const shortfall = `The other ${formatCount(rest)} were not billed in that period. For earlier usage, enter its time.`;
    return [describeReturned(name, returned), ...(rest > 0 ? [shortfall] : [])];
  });
  if (lines.length > 0) return lines.join(" ");
  if (unmatched.length > 0)
    return "Nothing was refunded: the limit has no count, or your token lacks the scope billing.";
  return `${name ? `“${escapeText(name)}”: ` : ""}${formatCount(refunded)} refunded. No bill was changed.`;
}

/**
 * Asks the user for a limit and an amount, and refunds it. `billed` lists the names of the limits with a bill. Without
 * `type`, the node cannot find metered counts.
 */
export function confirmRefund({ binding, id, type, limits }, identifier, billed, status, done) {
  const amount = amountInput();
  const names = [...listNames(limits), ...billed];
  // An amount can address only a limit that has a name.
  const limit = names.length > 0 ? limitSelect(names) : undefined;
  const time = billed.length > 0 ? timeInput("time") : undefined;
  // The idempotency key makes a retry after a lost response safe. `randomUUID` is unavailable without HTTPS.
  const key = crypto.getRandomValues(new Uint32Array(4)).join("-");
  confirmChange("Refund usage?", "Refund", status, done, {
    intro: [
      "The count of ",
      subject(identifier),
      " is reduced.",
      type && " If your token has the scope billing, the bill is reduced too.",
    ],
    fields: [
      limit && field("Limit", limit),
      field("Amount", amount),
      time && field("Billed at, in your local time (by default now)", time),
    ],
    async apply() {
      const path = limiterPath(binding, id, "refund");
      const number = amount.valueAsNumber;
      const body = { type: type ?? undefined, identifier, amount: limit ? { [limit.value]: number } : number };
      body.time = time && readTime(time);
      const response = await postJson(path, body, { key: `${key}-${limit?.selectedIndex}-${number}-${body.time}` });
      return describeRefund(response, limit?.value, number);
    },
  });
}

/** Asks the user for confirmation, and resets all unmetered counts or those of one limit. */
export function confirmReset({ binding, id, type, limits }, identifier, status, done) {
  const limit = select({ name: "limit" }, [["", "all unmetered limits"], ...toOptions(listNames(limits))]);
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
  const [limit, amount] = [limitSelect(listNames(limits)), amountInput()];
  const id = textInput("grant", "", { required: true, placeholder: "such as the id of the payment" });
  const expires = timeInput("expires", undefined, Date.now());
  confirmChange("Grant credits?", "Grant", status, done, {
    intro: [
      subject(identifier),
      " uses credits once a period's allowance is used up. This requires the scope billing.",
    ],
    fields: [
      field("Limit", limit),
      field("Amount", amount),
      field("Id", id),
      field("Expires, in your local time (optional)", expires),
    ],
    async apply() {
      const grant = {
        limit: limit.value,
        id: id.value.trim(),
        amount: amount.valueAsNumber,
        expiresTime: readTime(expires),
      };
      const body = { type, identifier, ...grant };
      const response = await request(withQuery("grants", { binding }), { method: "POST", body });
      if (response.headers.has("Idempotency-Replayed")) return "This grant already exists. No credits were added.";
      return describeGrant(await response.json());
    },
  });
}

export function confirmRevoke({ binding, type, identifier }, { id }, status, done) {
  confirmChange("Revoke this grant?", "Revoke", status, done, {
    isDanger: true,
    intro: [subject(identifier), " loses the balance of the grant ", subject(id), ". This requires the scope billing."],
    async apply() {
      return describeRevocation(await postJson(withQuery("grants/revoke", { binding }), { type, identifier, id }));
    },
  });
}
