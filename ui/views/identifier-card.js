/** The card for one identifier under one type: whether it is denied, its counts, and its usage periods. */

import { Chart } from "../chart.js";
import { actions, button, h } from "../dom.js";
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
import { Table } from "../table.js";
import { confirmRefund, confirmReset } from "./limiter-change.js";
import { editException, removeException } from "./policy-change.js";

/**
 * Returns a limit's maximum number of requests. The node reports it only for policies, so it is otherwise parsed from
 * `rule`.
 */
const maxRequests = ({ limit, rule }) => limit ?? Number(/^(?:[^=/,]+=)?(\d+)/.exec(rule)[1]);

export function isDenied({ rule, limiter }) {
  return Boolean(rule.blocked) || limiter.limits.some(({ remaining }) => remaining === 0);
}

/**
 * Renders the card. `status` shows the result of a change, `done` is called after a change, and `signal` destroys the
 * charts.
 */
export function identifierCard({ rule, limiter, periods }, status, done, signal) {
  const { binding, type, identifier, source } = rule;
  const isCounted = limiter.limits.some((limit) => limit.count > 0);
  const names = [...new Set(periods.map(({ limit }) => limit))];
  const periodsOf = (name) => periods.filter(({ limit }) => limit === name);
  const [state, text] = describeNextCheck(rule, limiter);
  const title = safeText(type, 512);
  const heading = source === "none" ? title : h("a", { href: link(["policies", binding, type]) }, title);
  return h(
    "section",
    { class: "card", "data-revision": rule.revision },
    h("h2", {}, heading, " ", h("code", { class: "muted" }, binding)),
    h("p", { class: "health", "data-state": state }, text),
    h("p", { class: "muted" }, h("bdi", {}, toSentence(escapeText(rule.explanation)))),
    limiter.limits.length > 0 && countsTable(limiter.limits),
    actions(
      source !== "none" &&
        button(source === "exception" ? "Change the exception…" : "Set an exception…", () =>
          editException(rule, status, done),
        ),
      source === "exception" && button("Remove the exception…", () => removeException(rule, status, done), "danger"),
      isCounted && button("Refund…", () => confirmRefund(limiter, identifier, status, done)),
      isCounted && button("Reset…", () => confirmReset(limiter, identifier, status, done), "danger"),
    ),
    names.flatMap((name) => [periodsChart(name, periodsOf(name), rule, signal), periodsTable(name, periodsOf(name))]),
  );
}

/** Returns `[state, text]`, which describes how the next check would be decided, and why. */
function describeNextCheck(rule, { limits }) {
  const strong = (text) => h("strong", {}, text);
  const named = (some) => h("code", {}, safeText(some.map((limit) => limit.rule).join(" "), 4096));
  const [state, denied] = rule.shadow ? ["warn", "Allowed, but the shadow policy would deny"] : ["bad", "Denied"];
  if (rule.blocked) return [state, [strong(denied), ": it is blocked. The block ends ", timeTag(rule.until), "."]];
  const full = limits.filter(({ remaining }) => remaining === 0);
  if (full.length > 0) return [state, [strong(denied), ": nothing is left of ", named(full), "."]];
  const others = limits.filter((limit) => limit.limit === null && limit.count >= maxRequests(limit));
  if (others.length > 0) return ["warn", [strong("Denied"), " if a check sends the limit ", named(others), "."]];
  return ["ok", [strong("Allowed"), rule.unlimited ? ": it has no limit." : ": no limit is used up."]];
}

function countsTable(limits) {
  const used = (limit) => `${formatCount(limit.count)} of ${formatCount(maxRequests(limit))}`;
  const other = ({ limit }) => limit === null && h("span", { class: "muted" }, " (of a check, or no longer in force)");
  const table = new Table({
    caption: "Used now",
    key: (limit) => limits.indexOf(limit),
    columns: [
      { title: "Limit", cell: (limit) => h("span", {}, h("code", {}, safeText(limit.rule, 512)), other(limit)) },
      { title: "Used", kind: "number", cell: used },
      { title: "Share", cell: (limit) => usageBar(limit.count, maxRequests(limit)) },
      { title: "Resets", kind: "brief", cell: ({ resetTime }) => (resetTime === null ? NONE : timeTag(resetTime)) },
    ],
  });
  table.update(limits);
  return table.element;
}

function periodsChart(name, periods, rule, signal) {
  if (periods.every(({ status }) => status === "open")) return undefined;
  const timeZone = rule.limits?.find((limit) => limit.name === name)?.timeZone ?? undefined;
  const chart = new Chart(signal, {
    title: `${escapeText(name)}, by period`,
    note: "Periods without usage are left out.",
    format: formatCount,
    lines: [
      { label: "total", value: ({ total }) => total },
      { label: "limit", value: ({ quota }) => quota },
    ],
    barLabel: ({ startTime, endTime }) => dateLabel(startTime, endTime - startTime, timeZone),
  });
  chart.update(periods.toSorted((one, other) => one.startTime - other.startTime));
  return chart.element;
}

function periodsTable(name, periods) {
  const moment = (ms) => utcTime(ms).replace(/\.\d+/, "");
  const numberColumn = (title, key = title.toLowerCase()) => ({
    title,
    kind: "number",
    cell: (row) => formatCount(row[key]),
  });
  const table = new Table({
    caption: "Total = granted − refunded − reset + late",
    key: (period) => periods.indexOf(period),
    columns: [
      { title: "From", cell: ({ startTime }) => moment(startTime) },
      { title: "To", cell: ({ endTime }) => moment(endTime) },
      { title: "Status", cell: ({ status }) => status },
      ...["Granted", "Refunded", "Reset", "Late", "Total"].map((title) => numberColumn(title)),
      numberColumn("Limit", "quota"),
    ],
  });
  table.update(periods);
  return h("details", {}, h("summary", {}, "The periods of ", safeText(name), " as a table"), table.element);
}
