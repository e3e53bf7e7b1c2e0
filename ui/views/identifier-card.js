/** The card for one identifier under one type: whether it is denied, its counts, grants and usage periods. */

import { Chart } from "../chart.js";
import { actions, button, factList, h } from "../dom.js";
import {
  NONE,
  utcTime,
  formatCount,
  dateLabel,
  safeText,
  toSentence,
  usageBar,
  timeTag,
  escapeText,
} from "../format.js";
import { link } from "../router.js";
import { staticTable } from "../table.js";
import { confirmGrant, confirmRefund, confirmReset, confirmRevoke } from "./limiter-change.js";
import { editException, removeException } from "./policy-change.js";

/**
 * Returns a limit's maximum number of requests. The node reports it only for policies, so it is otherwise parsed from
 * `rule`.
 */
const maxRequests = ({ limit, rule }) => limit ?? Number(/^(?:[^=/,]+=)?(\d+)/.exec(rule)[1]);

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
export function identifierCard({ rule, limiter, periods, grants, exceptions, denials }, status, done, signal) {
  const { binding, type, identifier, source } = rule;
  const isCounted = limiter.limits.some((limit) => limit.count > 0);
  // A bill can exist without a count: after a reset, or if credits paid for it.
  const isBilled = periods.some((period) => period.status === "open" && period.total > 0);
  const grantable = rule.limits?.filter(({ metered, period }) => metered && period) ?? [];
  const names = [...new Set(periods.map(({ limit }) => limit))];
  const periodsOf = (name) => periods.filter(({ limit }) => limit === name);
  const [state, text] = describeNextCheck(rule, limiter, denials);
  const title = safeText(type, 512);
  const heading = source === "none" ? title : h("a", { href: link(["policies", binding, type]) }, title);
  return h(
    "section",
    { class: "card", "data-revision": rule.revision },
    h("h2", {}, heading, " ", h("code", { class: "muted" }, binding)),
    h("p", { class: "health", "data-state": state }, text),
    h("p", { class: "muted" }, h("bdi", {}, toSentence(escapeText(rule.explanation)))),
    limiter.limits.length > 0 && countsTable(limiter.limits),
    grants.length > 0 && grantsTable(grants, (grant) => confirmRevoke(rule, grant, status, done)),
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
    names.flatMap((name) => [periodsChart(name, periodsOf(name), signal), periodsTable(name, periodsOf(name))]),
  );
}

/** Returns `[state, text]`, which describes how the next check would be decided, and why. */
function describeNextCheck(rule, { limits }, denials) {
  const strong = (text) => h("strong", {}, text);
  const named = (some) => h("code", {}, safeText(some.map((limit) => limit.rule).join(" "), 4096));
  const [state, denied] = rule.shadow ? ["warn", "Allowed, but the shadow policy would deny"] : ["bad", "Denied"];
  if (rule.blocked) return [state, [strong(denied), ": it is blocked. The block ends ", timeTag(rule.until), "."]];
  const full = limits.filter(({ remaining }) => remaining === 0);
  if (full.length > 0) return [state, [strong(denied), ": nothing is left of ", named(full), "."]];
  const others = limits.filter((limit) => limit.limit === null && limit.count >= maxRequests(limit));
  if (others.length > 0) return ["warn", [strong("Denied"), " if a check sends the limit ", named(others), "."]];
  if (rule.unlimited) return ["ok", [strong("Allowed"), ": it has no limit."]];
  // The next cost is unknown, and so are the denials of other nodes. An identifier with limits is therefore never green.
  const condition = "if a check or reservation costs more than what remains.";
  if (denials === 0) return ["neutral", [strong("No limit is used up."), ` ${denied} only ${condition}`]];
  return ["warn", [strong(denied), ` ${condition} Recent denials on this node: ${formatCount(denials)}.`]];
}

function countsTable(limits) {
  const used = (limit) => `${formatCount(limit.count)} of ${formatCount(maxRequests(limit))}`;
  const other = ({ limit }) => limit === null && h("span", { class: "muted" }, " (of a check, or no longer in force)");
  return staticTable("Used now", limits, [
    { title: "Limit", cell: (limit) => h("span", {}, h("code", {}, safeText(limit.rule, 512)), other(limit)) },
    { title: "Used", kind: "number", cell: used },
    { title: "Share", cell: (limit) => usageBar(limit.count, maxRequests(limit)) },
    numberColumn("Credits", "balance"),
    numberColumn("Remaining"),
    { title: "Resets", kind: "brief", cell: ({ resetTime }) => (resetTime === null ? NONE : timeTag(resetTime)) },
  ]);
}

function grantsTable(grants, revoke) {
  return staticTable("Grants, in the order of use", grants, [
    { title: "Id", cell: ({ id }) => safeText(id) },
    { title: "Limit", cell: ({ limit }) => safeText(limit) },
    ...["Amount", "Balance", "Reserved"].map((title) => numberColumn(title)),
    { title: "Expires", kind: "brief", cell: ({ expiresTime }) => (expiresTime ? timeTag(expiresTime) : NONE) },
    { title: "Actions", cell: (row) => row.state !== "revoked" && button("Revoke…", () => revoke(row), "danger") },
  ]);
}

function periodsChart(name, periods, signal) {
  if (periods.every(({ status }) => status === "open")) return undefined;
  const chart = new Chart(signal, {
    title: `${escapeText(name)}, by period`,
    note: "Periods without usage are left out.",
    format: formatCount,
    lines: [
      { label: "total", value: ({ total }) => total },
      { label: "allowance", value: ({ quota }) => quota },
    ],
    barLabel: ({ startTime, endTime, timeZone }) => dateLabel(startTime, endTime - startTime, timeZone),
  });
  chart.update(periods.toSorted((one, other) => one.startTime - other.startTime));
  return chart.element;
}

function periodsTable(name, periods) {
  const moment = (ms) => utcTime(ms).replace(/\.\d+/, "");
  const dates = [
    { title: "From", cell: ({ startTime }) => moment(startTime) },
    { title: "To", cell: ({ endTime }) => moment(endTime) },
  ];
  const dayList = ({ days }) => factList(Object.entries(days).map(([date, total]) => [date, formatCount(total)]));
  const usage = staticTable("Total = admitted − refunded. It includes overage and late usage", periods, [
    ...dates,
    { title: "Status", cell: ({ status, incomplete }) => (incomplete ? `${status}, incomplete` : status) },
    ...["Admitted", "Refunded", "Total", "Overage", "Late"].map((title) => numberColumn(title)),
    numberColumn("Allowance", "quota"),
    { title: "By day", cell: (row) => h("details", {}, h("summary", {}, `Days in ${row.timeZone}`), dayList(row)) },
  ]);
  const balances = periods.filter(({ credits }) => credits).map((period) => ({ ...period, ...period.credits }));
  const credits = staticTable("Credits: opening + granted − used − expired − revoked = closing", balances, [
    ...dates,
    ...["Opening", "Granted", "Used", "Expired", "Revoked", "Closing"].map((title) => numberColumn(title)),
  ]);
  const warning = periods.some(({ incomplete }) => incomplete) && h("strong", {}, " (incomplete after a restore)");
  const summary = h("summary", {}, "The periods of ", safeText(name), " as a table", warning);
  return h("details", {}, summary, usage, balances.length > 0 && credits);
}
