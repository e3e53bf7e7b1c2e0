/** The card for one identifier under one type: whether it is denied, its terms, counts, credits and usage periods. */

import { Chart } from "../chart.js";
import { nowMs } from "../clock.js";
import { actions, banner, button, factList, h } from "../dom.js";
import {
  NONE,
  utcSecond,
  formatCount,
  dateLabel,
  safeText,
  usageBar,
  timeTag,
  escapeText,
  toSentence,
} from "../format.js";
import { describeOptions, describeRate, listTerms, parseLimit } from "../limits.js";
import { link } from "../router.js";
import { CREDIT_COLUMNS, numberColumn, staticTable } from "../table.js";
import { denialsTable, describeCredits, describeDenial } from "./customer-history.js";
import {
  confirmGrant,
  confirmRefund,
  confirmReset,
  confirmRevoke,
  describeUnrefundable,
  listRefundChoices,
} from "./limiter-change.js";
import { confirmBlock, confirmUnblock, removeTerm, setTerm } from "./policy-change.js";

const CHART_DAYS = 31;
const DAY_MS = 86_400_000;
/** How long a denial affects the banner. The table of denials lists it for longer. */
const DENIAL_WARNING_MS = 3_600_000;

/** Returns the most that a limit allows at once. The node reports it only for the limits of policies. */
const capacity = (count) => count.limit ?? parseLimit(count).burst ?? parseLimit(count).requests;
const remainder = (count) => count.remaining ?? Math.max(0, capacity(count) - count.count);
/** The node's count includes holds, but its overage and the bills do not. */
const countUsed = ({ count, held = 0 }) => count - held;
/** The node reports a cap only where it has an effect, which is on a soft limit. */
const isCapped = (count) => count.overageCap !== undefined;
const isEnforced = (count) => !parseLimit(count).soft || isCapped(count);
const isDenying = (count) => count.remaining === 0 && isEnforced(count);
const isPrepaid = (count) => count.balance !== undefined && parseLimit(count).requests === 0;
const quoteLimit = (count) => `“${escapeText(describeRate(parseLimit(count)))}”`;

export function isDenied({ rule, limiter }) {
  return Boolean(rule.block) || limiter.limits.some(isDenying);
}

/** Renders the card. `signal` destroys its charts. */
export function customerCard(found, signal) {
  const { rule, policy, limiter, periods, credits, denials } = found;
  const { binding, type, identifier } = rule;
  const terms = listTerms(rule);
  const unmetered = limiter.limits.filter((count) => !parseLimit(count).metered);
  const refundable = listRefundChoices(found);
  const unrefundable = describeUnrefundable(found);
  const grantable = rule.limits?.filter(({ metered, period }) => metered && period) ?? [];
  const isUsable = ({ limit }) => grantable.some(({ name }) => name === limit);
  const names = [...new Set(periods.map(({ limit }) => limit))];
  const periodsOf = (name) => periods.filter(({ limit }) => limit === name);
  const title = safeText(type ?? limiter.name ?? limiter.id, 512);
  const pill = h("span", { class: "pill" }, policy ? safeText(rule.plan ?? "Policy") : "No policy");
  const heading = policy ? h("a", { href: link(["policies", binding, type]) }, title) : title;
  const refund = () => confirmRefund(limiter, identifier, refundable);
  const reset = () => confirmReset({ ...limiter, limits: unmetered }, identifier);
  return h(
    "section",
    { class: "card" },
    h("h2", {}, heading, pill, h("code", { class: "note" }, binding)),
    actions(
      policy && button("Set a term…", () => setTerm(found)),
      rule.block && button("Unblock…", () => confirmUnblock(rule)),
      !rule.block && type && button("Block…", () => confirmBlock(rule), "danger"),
      grantable.length > 0 && button("Grant credits…", () => confirmGrant(rule, grantable)),
      refundable.length > 0 && button("Refund…", refund),
      unmetered.some(({ count }) => count > 0) && button("Reset…", reset, "danger"),
    ),
    decisionBanner(found),
    !credits.every(isUsable) &&
      banner("warn", "Unusable credits.", "No policy has their metered limit. They are kept in case it returns."),
    limiter.limits.length > 0 && countsTable(limiter.limits, Boolean(rule.block)),
    periods.filter(({ status, credits }) => status === "open" && credits).map((one) => creditsLine(one, isUsable(one))),
    denials.length > 0 && denialsTable(denials, limiter.limits),
    terms.length > 0 && termsTable(terms, (term) => removeTerm(rule, term)),
    names.map((name) => daysChart(name, periodsOf(name), signal)),
    credits.length > 0 && creditsTable(credits, (grant) => confirmRevoke(rule, grant)),
    names.map((name) => periodsTable(name, periodsOf(name))),
    unrefundable && h("p", { class: "note" }, unrefundable),
  );
}

/** Renders how the next check would be decided, and why. */
function decisionBanner(found) {
  const { rule, limiter, denials } = found;
  const end = rule.block?.expiresTime ? [" The block ends ", timeTag(rule.block.expiresTime), "."] : [];
  const warning = rule.warning && ` ${toSentence(escapeText(rule.warning))}`;
  if (rule.block) return banner(warning ? "warn" : "bad", "Denied.", "This customer is blocked.", end, warning);
  const explain = (counts) => counts.flatMap((count) => explainDenial(count, found.credits));
  if (isDenied(found)) return banner("bad", "Denied.", explain(limiter.limits.filter(isDenying)));
  const full = limiter.limits.filter((count) => remainder(count) === 0);
  const own = full.filter(isEnforced);
  if (own.length > 0) return banner("warn", "Denied if a check specifies this limit.", explain(own));
  // A denial no longer counts once its block has ended, or its cost fits.
  const wouldRecur = ({ reason, limit, cost }) =>
    reason !== "blocked" && limiter.limits.some((one) => (one.name === limit || !limit) && remainder(one) < cost);
  const recent = denials.filter((one) => limiter.now - one.lastTime < DENIAL_WARNING_MS && wouldRecur(one));
  const denial = recent.find(({ wouldDeny }) => !wouldDeny);
  if (denial) {
    const reason = describeDenial(denial, limiter.limits);
    return banner("warn", "Recently denied.", "Last request, ", timeTag(denial.lastTime), ": ", reason);
  }
  if (full.length > 0 || recent.length > 0) return banner("warn", "Allowed because a limit is soft.", explain(full));
  if (!found.policy && limiter.limits.length === 0) {
    return banner("neutral", "No limits apply.", "Without a policy, a check fails unless it specifies its own limits.");
  }
  // The next cost is unknown, so an identifier is never green.
  const condition = "A check or reservation is denied if it costs more than what remains of a hard or capped limit.";
  return banner("neutral", "Within all limits.", condition);
}

/** Explains why nothing remains of a limit. */
function explainDenial(count, credits) {
  const name = quoteLimit(count);
  if (count.algorithm === "concurrency") return `Open reservations hold all of the limit ${name}. `;
  const reset = count.resetTime ? ["It resets ", timeTag(count.resetTime), ". "] : [];
  const isAllowanceHeld = countUsed(count) < count.limit;
  const isCapHeld = isCapped(count) && count.overage < count.overageCap;
  const isHeld = count.held > 0 && (isAllowanceHeld || isCapHeld || credits.some(({ limit }) => limit === count.name));
  if (isCapped(count)) {
    const cap = `its overage cap of ${formatCount(count.overageCap)}`;
    if (isHeld) return [`Open reservations hold the rest of the limit ${name}, up to ${cap}. `, ...reset];
    return [`The limit ${name} has reached ${cap}. `, ...reset];
  }
  if (count.balance === undefined) return [`The limit ${name} is used up. `, ...reset];
  if (isPrepaid(count)) {
    const what = isHeld ? "Open reservations hold the remaining credits" : "No credits remain";
    return `${what} for “${escapeText(count.name)}”. `;
  }
  if (isHeld) return [`Open reservations hold the rest of the allowance ${name} and of any credits. `, ...reset];
  return [`The allowance ${name} is used up, and no credits remain. `, ...reset];
}

function countsTable(counts, isBlocked) {
  const describe = (count) => {
    const limit = parseLimit(count);
    const notes = [describeOptions(limit), count.limit === null && "specified by a check or by an earlier policy"];
    const title = isPrepaid(count) && !limit.soft ? `${count.name}: prepaid` : describeRate(limit);
    return [safeText(title), h("div", { class: "note" }, notes.filter(Boolean).join(", "))];
  };
  const usage = (count) => [
    usageBar(countUsed(count), capacity(count), count.balance || parseLimit(count).soft),
    isPrepaid(count) && h("div", { class: "note" }, `${formatCount(count.balance)} credits left`),
  ];
  const overage = (count) => (isCapped(count) ? usageBar(count.overage, count.overageCap, !isDenying(count)) : NONE);
  return staticTable("Limits", counts, [
    { title: "Limit", cell: describe },
    { title: "Used", kind: "wide", cell: usage },
    ...(counts.some(isCapped) ? [{ title: "Overage", kind: "wide", cell: overage }] : []),
    numberColumn("Held"),
    numberColumn("Credits", "balance"),
    { title: "Remaining", kind: "number", cell: (count) => formatCount(isBlocked ? 0 : remainder(count)) },
    { title: "Resets", kind: "brief", cell: ({ resetTime }) => (resetTime === null ? NONE : timeTag(resetTime)) },
  ]);
}

/** Renders where the credits of an open period have gone. */
function creditsLine({ limit, credits }, isUsable) {
  const title = h("strong", {}, `Credits for “${escapeText(limit)}” in this period: `);
  const rest = `${formatCount(credits.closing)} ${isUsable ? "are left" : "cannot be used"}`;
  return h("p", {}, title, `${describeCredits(credits)}. ${rest}.`);
}

function termsTable(terms, remove) {
  return staticTable("Terms", terms, [
    { title: "Term", cell: ({ title }) => safeText(title) },
    { title: "Value", cell: ({ text }) => safeText(text, 1024) },
    { title: "Actions", cell: (term) => button("Remove…", () => remove(term), "danger") },
  ]);
}

function creditsTable(credits, revoke) {
  return staticTable("Credits, in the order of use", credits, [
    { title: "Grant", cell: ({ id }) => safeText(id) },
    { title: "Limit", cell: ({ limit }) => safeText(limit) },
    ...["Amount", "Balance"].map((title) => numberColumn(title)),
    { title: "Expires", kind: "brief", cell: ({ expiresTime }) => (expiresTime ? timeTag(expiresTime) : NONE) },
    { title: "Actions", cell: (row) => button("Revoke…", () => revoke(row), "danger") },
  ]);
}

function daysChart(name, periods, signal) {
  const { timeZone } = periods[0];
  // Swedish dates have the format of ISO 8601.
  const todayMs = Date.parse(new Date(nowMs()).toLocaleDateString("sv", { timeZone }));
  const points = Array.from({ length: CHART_DAYS }, (_, index) => {
    const ms = todayMs - (CHART_DAYS - 1 - index) * DAY_MS;
    const date = new Date(ms).toISOString().slice(0, 10);
    return { ms, total: periods.reduce((sum, { days }) => sum + (days[date] ?? 0), 0) };
  });
  const chart = new Chart(signal, {
    title: `Usage by day: ${escapeText(name)}`,
    note: `${formatCount(points.reduce((sum, { total }) => sum + total, 0))} in the last ${CHART_DAYS} days (${timeZone})`,
    format: formatCount,
    lines: { total: "Used" },
    barLabel: ({ ms }) => dateLabel(ms, DAY_MS),
  });
  chart.update(points);
  return chart.element;
}

function periodsTable(name, periods) {
  const dates = [
    { title: "From", cell: ({ startTime }) => utcSecond(startTime) },
    { title: "To", cell: ({ endTime }) => utcSecond(endTime) },
  ];
  const dayList = ({ days }) => factList(Object.entries(days).map(([date, total]) => [date, formatCount(total)]));
  const usage = staticTable("Usage by period", periods, [
    ...dates,
    { title: "Status", cell: ({ status, incomplete }) => (incomplete ? `${status}, incomplete` : status) },
    { title: "Plan", cell: ({ plan }) => (plan ? safeText(plan) : NONE) },
    numberColumn("Allowed", "admitted"),
    ...["Refunded", "Total"].map((title) => numberColumn(title)),
    numberColumn("From allowance", "paidByAllowance"),
    numberColumn("From credits", "paidByCredits"),
    ...["Overage", "Corrections", "Allowance"].map((title) => numberColumn(title)),
    { title: "By day", cell: (row) => h("details", {}, h("summary", {}, `Days in ${row.timeZone}`), dayList(row)) },
  ]);
  const balances = periods.filter(({ credits }) => credits).map((period) => ({ ...period, ...period.credits }));
  const credits = staticTable("Credits by period", balances, [...dates, ...CREDIT_COLUMNS]);
  const warning = periods.some(({ incomplete }) => incomplete) && h("strong", {}, " (incomplete after a restore)");
  const summary = h("summary", {}, "Billing periods for ", safeText(name), warning);
  return h("details", {}, summary, usage, balances.length > 0 && credits);
}
