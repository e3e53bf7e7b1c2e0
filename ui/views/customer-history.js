/** What has happened to a customer: denials, and the timeline of the usage log. */

import { postJson } from "../api.js";
import { h } from "../dom.js";
import { NONE, escapeText, exactTimeTag, formatCount, safeLines, safeText, utcSecond } from "../format.js";
import { describeTerms } from "../limits.js";
import { pagedList } from "../list.js";
import { staticTable } from "../table.js";
import { DENIAL_LOG, USAGE_LOG, fieldLink, logPath } from "./audit-filter.js";
import { describeReserved } from "./customer-reservations.js";

const REASONS = {
  blocked: "The customer was blocked",
  insufficient_credits: "Insufficient allowance and credits",
  rate_limited: "Rate limit reached",
  open_reservations: "Open reservations hold the rest",
};
const CAP_REASON = "Insufficient allowance, credits and capped overage";

/** Describes why requests were denied, with the figures of the last one. `counts` are the limiter's limits. */
export function describeDenial({ reason, limit, cost, remaining }, counts) {
  if (reason === "blocked") return `${REASONS.blocked}.`;
  const name = limit === null ? "" : ` for “${escapeText(limit)}”`;
  const isCapped = counts.some((count) => count.name === limit && count.overageCap !== undefined);
  const cause = isCapped && reason === "insufficient_credits" ? CAP_REASON : REASONS[reason];
  return `${cause}${name}: it cost ${formatCount(cost)}, and ${formatCount(remaining)} remained.`;
}

/** Renders the denials of one limiter, as `/admin/denials` lists them. */
export function denialsTable(denials, counts) {
  const reason = (one) => (one.wouldDeny ? "Allowed, because the limit is soft. " : "") + describeDenial(one, counts);
  return staticTable("Denials", denials, [
    { title: "Last (UTC)", kind: "brief", cell: ({ lastTime }) => exactTimeTag(lastTime) },
    { title: "Reason", cell: reason },
    { title: "Requests", kind: "number", cell: ({ count }) => formatCount(count) },
    { title: "First (UTC)", kind: "brief", cell: ({ firstTime }) => exactTimeTag(firstTime) },
  ]);
}

/** Links to all stored denials of a customer. `leftOut` is the number of denials, of anybody, that the record lacks. */
export function denialsNote(identifier, leftOut) {
  const href = fieldLink({ binding: DENIAL_LOG, range: "all" }, "userId", identifier);
  const gap =
    leftOut > 0 && ` The record has left out ${formatCount(leftOut)} denials, which may include some of theirs.`;
  return h("p", { class: "muted" }, h("a", { href }, "Search this customer's denials by minute."), gap);
}

/** Joins the `[amount, text]` pairs whose amounts are not 0: `5 granted, 3 used`. */
function listAmounts(pairs) {
  const present = pairs.filter(([amount]) => amount);
  return present.map(([amount, text]) => `${formatCount(amount)} ${text}`).join(", ");
}

/** Describes what a refund has returned of one metered limit. */
export function describeReturned(name, { allowance, credits, overage, expired, revoked, unrefunded }) {
  const parts = listAmounts([
    [overage, "of overage cancelled"],
    [credits, "returned to credits"],
    [allowance, "returned to the allowance"],
  ]);
  const total = allowance + credits + overage;
  return [
    `“${escapeText(name)}”: ${total > 0 ? `${formatCount(total)} refunded (${parts})` : "nothing was refunded"}.`,
    expired > 0 && `${formatCount(expired)} of these credits have expired, and cannot be used.`,
    revoked > 0 && `${formatCount(revoked)} of these credits were revoked, and cannot be used.`,
    unrefunded > 0 && `${formatCount(unrefunded)} could not be refunded, because too many grants are involved.`,
  ]
    .filter(Boolean)
    .join(" ");
}

/** Describes how the credits of a period have changed. */
export function describeCredits(credits) {
  const changes = ["granted", "returned", "used", "expired", "revoked"].map((name) => [credits[name], name]);
  return listAmounts([[credits.opening, "at the start"], ...changes]) || "no change";
}

const nameGrant = ({ id, limit }) => `the grant “${escapeText(id)}” for “${escapeText(limit)}”`;

/** Describes a new grant. */
export function describeGrant({ id, limit, amount, expiresTime }) {
  const expiry = expiresTime === null ? "never expire" : `expire at ${utcSecond(expiresTime)}`;
  return `${formatCount(amount)} credits were granted for “${escapeText(limit)}” as “${escapeText(id)}”. They ${expiry}.`;
}

/** Describes the latest revocation of a grant. */
export function describeRevocation(grant) {
  return `${formatCount(grant.removed)} credits were removed from ${nameGrant(grant)}. ${formatCount(grant.used)} had been used.`;
}

function describeStatement(statement) {
  const { limit, startTime, endTime, total, paidByAllowance, paidByCredits, overage, credits } = statement;
  const parts = listAmounts([
    [paidByAllowance, "from the allowance"],
    [paidByCredits, "from credits"],
    [overage, "overage"],
  ]);
  return [
    `“${limit}”: ${formatCount(total)} billed${parts && ` (${parts})`}, from ${utcSecond(startTime)} to ${utcSecond(endTime)}.`,
    ...(credits ? [`Credits: ${describeCredits(credits)}.`] : []),
  ];
}

/** The usage log repeats each cap in `overrides`, where it would read as an override of its own. */
function omitRepeatedCaps(terms) {
  const { overrides = {}, caps = {} } = terms;
  const isSet = ([field, value]) => value !== null && field !== "expiresTime";
  const entries = Object.entries(overrides).map(([key, one]) => [key, key in caps ? { ...one, overage: null } : one]);
  return { ...terms, overrides: Object.fromEntries(entries.filter(([, one]) => Object.entries(one).some(isSet))) };
}

/** Lists only the terms that have changed. */
function describeTermsChange({ before, after }) {
  const [old, current] = [before, after].map(omitRepeatedCaps).map(describeTerms);
  const without = (lines, others) => lines.filter((line) => !others.includes(line));
  return [...without(current, old), ...without(old, current).map((line) => `No longer: ${line}`)];
}

/** The title of each action in the usage log, and a function that describes its details in one or more lines. */
const EVENTS = {
  grant: ["Grant", ({ grant }) => describeGrant(grant)],
  revocation: ["Revocation", ({ grant }) => describeRevocation(grant)],
  expiry: ["Expiry", ({ grant, amount }) => `${formatCount(amount)} credits of ${nameGrant(grant)} expired.`],
  refund: ["Refund", ({ limit, returned }) => describeReturned(limit, returned)],
  release: ["Release", ({ reservation, reserved }) => `${reservation} held ${describeReserved(reserved)}.`],
  terms: ["Terms", describeTermsChange],
  statement: ["Statement", describeStatement],
  correction: ["Correction", describeStatement],
  threshold: ["Alert", ({ limit, percent }) => `“${limit}” reached ${percent}% of its allowance.`],
  low_balance: ["Alert", ({ limit, remaining }) => `${formatCount(remaining)} remained of “${limit}”.`],
};

/** Renders an identifier's entries in the usage log, across all policies, newest first. */
export function timeline(identifier, signal) {
  const filter = { userId: identifier, action: Object.keys(EVENTS) };
  const describe = ({ action, details }) => safeLines([EVENTS[action][1](details)].flat());
  return pagedList({
    signal,
    read: async (cursor) => postJson(await logPath(USAGE_LOG, "query"), { ...filter, cursor }, { signal }),
    field: "entries",
    auditLink: fieldLink({ binding: USAGE_LOG, range: "all" }, "userId", identifier),
    // A correction is stored with its period's statement, and so among older entries.
    order: (one, other) => (one.id < other.id ? 1 : -1),
    key: ({ id }) => id,
    caption: "Timeline",
    none: "This customer has no grants, refunds, changes of terms or statements.",
    columns: [
      { title: "Time (UTC)", kind: "brief", cell: ({ timestamp }) => exactTimeTag(timestamp) },
      { title: "Type", kind: "brief", cell: ({ type }) => safeText(type) },
      { title: "Event", kind: "brief", cell: ({ action }) => h("strong", {}, EVENTS[action][0]) },
      { title: "Details", cell: describe },
      { title: "Token", kind: "brief", cell: ({ details }) => (details.author ? safeText(details.author) : NONE) },
    ],
  });
}
