/** The dialogs that refund or reset a limiter's count, and those that grant or revoke credits. */

import { encodePath, withQuery } from "../api.js";
import { confirmChange, subject } from "../change.js";
import { nowMs } from "../clock.js";
import { field, numberInput, select, textInput, timeInput } from "../dom.js";
import { escapeText, formatCount, utcSecond } from "../format.js";
import { readName, readTime } from "../input.js";
import { describeRate, parseLimit } from "../limits.js";
import { describeGrant, describeReturned, describeRevocation } from "./customer-history.js";

/** How long after its end a period can be refunded. */
const LATE_REFUND_MS = 35 * 86_400_000;
/** Maximum number of closed periods that are offered. Others can be chosen by their time. */
const CLOSED_PERIODS_MAX = 20;

const amountInput = (value) => numberInput("amount", value, { required: true });
const limiterPath = (binding, id, route) => `do/${encodePath(binding, "id", id, route)}`;
const nameType = (type) => (type ? [" under the type ", subject(type)] : []);
const listNames = (limits) => limits.map(({ name }) => name).filter(Boolean);
const toOptions = (names) => [...new Set(names)].map((name) => [name, escapeText(name)]);

/** Renders a choice of one limit. If there are several, none is preselected, because their units differ. */
function limitSelect(options) {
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

const isMetered = ({ limits = [] }, name) => limits.some((limit) => limit.metered && limit.name === name);
const listRecentBills = (periods, { now }) =>
  periods.filter(({ total, endTime }) => total > 0 && endTime > now - LATE_REFUND_MS);

/** Says which recent usage cannot be refunded because the policy has lost its limit. Returns false if there is none. */
export function describeUnrefundable({ rule, limiter, periods }) {
  const names = new Set(listRecentBills(periods, limiter).map(({ limit }) => limit));
  const lost = [...names].filter((name) => !isMetered(rule, name)).map((name) => `“${escapeText(name)}”`);
  return lost.length > 0 && `To refund usage of ${lost.join(" or ")}, restore that metered limit in the policy.`;
}

/**
 * Lists what can be refunded on a customer's card. Each choice has a `label`, the `name` of its limit if it has one,
 * whether it `isBilled`, and the `time` of its period if that is closed.
 */
export function listRefundChoices({ rule, limiter, periods }) {
  const counted = limiter.limits.filter(({ count, algorithm }) => count > 0 && algorithm !== "concurrency");
  const unmetered = counted.map(parseLimit).filter(({ metered }) => !metered);
  const bills = listRecentBills(periods, limiter).filter(({ limit }) => isMetered(rule, limit));
  const open = bills.filter(({ endTime }) => endTime > limiter.now).map(({ limit }) => limit);
  const closed = bills
    .filter(({ endTime }) => endTime <= limiter.now)
    .sort((one, other) => other.endTime - one.endTime);
  return [
    // An amount cannot address a limit without a name, except together with all other unmetered limits.
    ...(unmetered.some(({ name }) => !name) ? [{ label: unmetered.map(describeRate).join(" and ") }] : []),
    ...[...new Set(listNames(unmetered))].map((name) => ({ label: name, name })),
    ...[...new Set(open)].map((name) => ({ label: name, name, isBilled: true })),
    ...closed.slice(0, CLOSED_PERIODS_MAX).map(({ limit: name, endTime }) => {
      return { label: `${name}, in the period until ${utcSecond(endTime)}`, name, isBilled: true, time: endTime - 1 };
    }),
  ];
}

/** Asks the user for one of `choices` and an amount, and refunds it. */
export function confirmRefund({ binding, id, type }, identifier, choices) {
  const [amount, time] = [amountInput(), timeInput("time")];
  const limit = limitSelect(choices.map(({ label }, index) => [index, escapeText(label)]));
  const chooseLimit = () => (time.disabled = !choices[limit.value]?.isBilled || "time" in choices[limit.value]);
  limit.addEventListener("input", chooseLimit);
  chooseLimit();
  // The idempotency key makes a retry after a lost response safe. `randomUUID` is unavailable without HTTPS.
  const key = crypto.getRandomValues(new Uint32Array(4)).join("-");
  confirmChange("Refund usage?", "Refund", identifier, {
    intro: [
      "The count of ",
      subject(identifier),
      " is reduced.",
      choices.some(({ isBilled }) => isBilled) &&
        " Refunding a metered limit lowers the bill, and requires the scope billing.",
    ],
    fields: [
      field("Limit", limit),
      field("Amount", amount),
      field("Billed at, in your local time (by default now)", time),
    ],
    async apply(send) {
      const { name, isBilled, time: periodTime } = choices[limit.value];
      const number = amount.valueAsNumber;
      // Without `type`, the node cannot find metered counts, and so changes no bill.
      const body = { type: isBilled ? type : undefined, identifier, amount: name ? { [name]: number } : number };
      body.time = time.disabled ? periodTime : readTime(time);
      const options = { body, key: `${key}-${limit.value}-${number}-${body.time}` };
      return describeRefund(await send("POST", limiterPath(binding, id, "refund"), options), name, number);
    },
  });
}

/** Asks the user for confirmation, and resets all unmetered counts or those of one limit. */
export function confirmReset({ binding, id, type, limits }, identifier) {
  const limit = select({ name: "limit" }, [["", "all unmetered limits"], ...toOptions(listNames(limits))]);
  confirmChange("Reset this limiter?", "Reset", identifier, {
    isDanger: true,
    intro: [
      "The count of ",
      subject(identifier),
      ...nameType(type),
      " is cleared irreversibly. Metered limits do not change.",
    ],
    fields: field("Limit", limit),
    async apply(send) {
      const body = { type, identifier, limit: limit.value || undefined };
      await send("POST", limiterPath(binding, id, "reset"), { body });
      return "The count was reset.";
    },
  });
}

/** Asks the user for a grant to one of `limits`, and creates it. Its id makes a retry safe. */
export function confirmGrant({ binding, type, identifier }, limits) {
  const [limit, amount] = [limitSelect(toOptions(listNames(limits))), amountInput()];
  const id = textInput("grant", "", { required: true, placeholder: "such as the id of the payment" });
  const expires = timeInput("expires", undefined, nowMs());
  confirmChange("Grant credits?", "Grant", identifier, {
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
    async apply(send) {
      const grant = {
        limit: limit.value,
        id: readName(id),
        amount: amount.valueAsNumber,
        expiresTime: readTime(expires),
      };
      const body = { type, identifier, ...grant };
      const stored = await send("POST", withQuery("grants", { binding }), { body });
      return stored.isReplayed ? "This grant already exists. No credits were added." : describeGrant(stored);
    },
  });
}

export function confirmRevoke({ binding, type, identifier }, { id }) {
  confirmChange("Revoke this grant?", "Revoke", identifier, {
    isDanger: true,
    intro: [
      subject(identifier),
      " loses the balance of the grant ",
      subject(id),
      ...nameType(type),
      ". This requires the scope billing.",
    ],
    async apply(send) {
      const body = { type, identifier, id };
      const grant = await send("POST", withQuery("grants/revoke", { binding }), { body });
      return grant.isReplayed ? "This grant was already revoked. Nothing was changed." : describeRevocation(grant);
    },
  });
}
