/** The card for one identifier under one type: whether it is denied, its counts, grants and usage periods. */

import { Chart } from "../chart.js";
import { actions, banner, button, factList, h } from "../dom.js";
import {
  NONE,
  utcSecond,
  formatCount,
  dateLabel,
  safeText,
  toSentence,
  usageBar,
  timeTag,
  escapeText,
} from "../format.js";
import { describeOptions, describeRate, parseLimit, rewordLimits } from "../limits.js";
import { link } from "../router.js";
import { staticTable } from "../table.js";
import { confirmGrant, confirmRefund, confirmReset, confirmRevoke } from "./limiter-change.js";
import { editException, removeException } from "./policy-change.js";

const CHART_DAYS = 31;
const DAY_MS = 86_400_000;
const SOURCES = { none: "No policy", policy: "Policy", exception: "Exception" };

/** Returns the most that a limit allows at once. The node reports it only for the limits of policies. */
const capacity = (count) => count.limit ?? parseLimit(count).burst ?? parseLimit(count).requests;
const remainder = (count) => count.remaining ?? Math.max(0, capacity(count) - count.count);
const quoteLimit = (count) => `“${escapeText(describeRate(parseLimit(count)))}”`;

function numberColumn(title, key = title.toLowerCase()) {
  return { title, kind: "number", cell: (row) => formatCount(row[key]) };
}

export function isDenied({ rule, limiter }) {
  return Boolean(rule.blocked) || limiter.limits.some(({ remaining }) => remaining === 0);
}

/**
 * Renders the card. `status` shows the result of a change, `done` is called after a change, and `signal` destroys the
 * charts.
 */
export function customerCard(found, status, done, signal) {
  const { rule, limiter, periods, grants, exceptions } = found;
  const { binding, type, identifier, source } = rule;
  const isCounted = limiter.limits.some((limit) => limit.count > 0);
  // A bill can exist without a count: after a reset, or if credits paid for it.
  const isBilled = periods.some((period) => period.status === "open" && period.total > 0);
  const grantable = rule.limits?.filter(({ metered, period }) => metered && period) ?? [];
  const names = [...new Set(periods.map(({ limit }) => limit))];
  const periodsOf = (name) => periods.filter(({ limit }) => limit === name);
  // The first clause repeats the limits. The others say what follows a timed exception, and what is ignored.
  const notes = rule.explanation?.split("; ").slice(1).join("; ");
  const title = safeText(type ?? limiter.name ?? limiter.id, 512);
  const pill = h("span", { class: "pill" }, SOURCES[source], rule.until && [", ends ", timeTag(rule.until)]);
  const heading = source === "none" ? title : h("a", { href: link(["policies", binding, type]) }, title);
  return h(
    "section",
    { class: "card", "data-revision": rule.revision },
    h("h2", {}, heading, pill, h("code", { class: "note" }, binding)),
    actions(
      source !== "none" &&
        button(source === "exception" ? "Change the exception…" : "Set an exception…", () =>
          editException(rule, exceptions, status, done),
        ),
      source === "exception" && button("Remove the exception…", () => removeException(rule, status, done), "danger"),
      grantable.length > 0 && button("Grant credits…", () => confirmGrant(rule, grantable, status, done)),
      (isCounted || isBilled) && button("Refund…", () => confirmRefund(limiter, identifier, status, done)),
      isCounted && button("Reset…", () => confirmReset(limiter, identifier, status, done), "danger"),
    ),
    decisionBanner(found),
    notes && h("p", { class: "note" }, toSentence(escapeText(rewordLimits(notes)))),
    limiter.limits.length > 0 && countsTable(limiter.limits),
    names.map((name) => daysChart(name, periodsOf(name), signal)),
    grants.length > 0 && grantsTable(grants, (grant) => confirmRevoke(rule, grant, status, done)),
    names.map((name) => periodsTable(name, periodsOf(name))),
  );
}

/** Renders how the next check would be decided, and why. */
function decisionBanner(found) {
  const { rule, limiter, denials } = found;
  const [state, denied] = rule.shadow ? ["warn", "Allowed only because this is a shadow policy."] : ["bad", "Denied."];
  if (rule.blocked) return banner(state, denied, "This customer is blocked. The block ends ", timeTag(rule.until), ".");
  const explain = (counts) => counts.flatMap((count) => explainDenial(count, found));
  const full = limiter.limits.filter(({ remaining }) => remaining === 0);
  if (full.length > 0) return banner(state, denied, explain(full));
  const own = limiter.limits.filter((count) => remainder(count) === 0);
  if (own.length > 0) return banner("warn", "Denied if a check specifies this limit.", explain(own));
  if (rule.unlimited) return banner("ok", "Allowed.", "This customer has no limit.");
  // The next cost is unknown, and so are the denials of other nodes. An identifier with limits is therefore never green.
  const outcome = rule.shadow ? "reported by the shadow policy" : "denied";
  const condition = `A check or reservation is ${outcome} if it costs more than what remains`;
  if (denials === 0) return banner("neutral", "Within all limits.", `${condition}.`);
  const left = limiter.limits.map((count) => `${formatCount(remainder(count))} of ${quoteLimit(count)}`).join(", ");
  return banner("warn", `Recent denials on this node: ${formatCount(denials)}.`, condition, left && `: ${left}`, ".");
}

/** Explains why nothing remains of a limit. */
function explainDenial(count, { grants, periods }) {
  const name = quoteLimit(count);
  if (count.algorithm === "concurrency") return `Open reservations hold all of the limit ${name}. `;
  const reset = count.resetTime ? ["It resets ", timeTag(count.resetTime), ". "] : [];
  if (count.balance === undefined) return [`The limit ${name} is used up. `, ...reset];
  // A reservation is counted immediately, but billed only when it is committed.
  const billed = periods.find(({ limit, endTime }) => limit === count.name && endTime === count.resetTime)?.total ?? 0;
  const isAllowanceHeld = billed < Math.min(count.count, count.limit);
  const isHeld = isAllowanceHeld || grants.some(({ limit, reserved }) => limit === count.name && reserved > 0);
  if (isHeld) return [`Open reservations hold the rest of the allowance ${name} and of any credits. `, ...reset];
  return [`The allowance ${name} is used up, and no credits remain. `, ...reset];
}

function countsTable(counts) {
  const describe = (count) => {
    const limit = parseLimit(count);
    const notes = [describeOptions(limit), count.limit === null && "specified by a check or by an earlier policy"];
    return [safeText(describeRate(limit)), h("div", { class: "note" }, notes.filter(Boolean).join(", "))];
  };
  return staticTable("Limits", counts, [
    { title: "Limit", cell: describe },
    { title: "Used", kind: "wide", cell: (count) => usageBar(count.count, capacity(count), count.balance) },
    numberColumn("Credits", "balance"),
    { title: "Remaining", kind: "number", cell: (count) => formatCount(remainder(count)) },
    { title: "Resets", kind: "brief", cell: ({ resetTime }) => (resetTime === null ? NONE : timeTag(resetTime)) },
  ]);
}

function grantsTable(grants, revoke) {
  return staticTable("Credits, in the order of use", grants, [
    { title: "Grant", cell: ({ id }) => safeText(id) },
    { title: "Limit", cell: ({ limit }) => safeText(limit) },
    ...["Amount", "Balance", "Reserved"].map((title) => numberColumn(title)),
    { title: "Expires", kind: "brief", cell: ({ expiresTime }) => (expiresTime ? timeTag(expiresTime) : NONE) },
    { title: "Actions", cell: (row) => row.state !== "revoked" && button("Revoke…", () => revoke(row), "danger") },
  ]);
}

function daysChart(name, periods, signal) {
  const { timeZone } = periods[0];
  // Swedish dates have the format of ISO 8601.
  const todayMs = Date.parse(new Date().toLocaleDateString("sv", { timeZone }));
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
    numberColumn("Allowed", "admitted"),
    ...["Refunded", "Total", "Overage", "Corrections"].map((title) => numberColumn(title)),
    numberColumn("Allowance", "allowance"),
    { title: "By day", cell: (row) => h("details", {}, h("summary", {}, `Days in ${row.timeZone}`), dayList(row)) },
  ]);
  const balances = periods.filter(({ credits }) => credits).map((period) => ({ ...period, ...period.credits }));
  const credits = staticTable("Credits by period", balances, [
    ...dates,
    ...["Opening", "Granted", "Used", "Expired", "Revoked", "Closing"].map((title) => numberColumn(title)),
  ]);
  const warning = periods.some(({ incomplete }) => incomplete) && h("strong", {}, " (incomplete after a restore)");
  const summary = h("summary", {}, "Billing periods for ", safeText(name), warning);
  return h("details", {}, summary, usage, balances.length > 0 && credits);
}
