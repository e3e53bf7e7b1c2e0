/** One identifier under one type: whether it is refused, its counts, and its periods. */

import { Chart } from "../chart.js";
import { h } from "../dom.js";
import { NONE, absolute, count, dateLabel, foreign, sentence, share, time, visible } from "../format.js";
import { link } from "../router.js";
import { Table } from "../table.js";
import { askRefund, askReset } from "./limiter-change.js";
import { askException, askNoException } from "./policy-change.js";

/** The most requests of a limit. The node states them only for a policy's; the text of any limit begins with them. */
const mostOf = ({ limit, rule }) => limit ?? Number(/^(?:[^=/,]+=)?(\d+)/.exec(rule)[1]);

export function isRefused({ rule, limiter }) {
  return Boolean(rule.blocked) || limiter.limits.some(({ remaining }) => remaining === 0);
}

/** `said` shows the result of a change, and `done` is called after it. `signal` ends the charts. */
export function card({ rule, limiter, periods }, said, done, signal) {
  const { binding, type, identifier, source } = rule;
  const button = (text, onclick, kind) => h("button", { type: "button", class: kind, onclick }, text);
  const isCounted = limiter.limits.some((limit) => limit.count > 0);
  const names = [...new Set(periods.map(({ limit }) => limit))];
  const periodsOf = (name) => periods.filter(({ limit }) => limit === name);
  const [state, text] = verdict(rule, limiter);
  return h(
    "section",
    { class: "card", "data-revision": rule.revision },
    h(
      "h2",
      {},
      source === "none" ? foreign(type, 512) : h("a", { href: link(["policies", binding, type]) }, foreign(type, 512)),
      " ",
      h("code", { class: "muted" }, binding),
    ),
    h("p", { class: "health", "data-state": state }, text),
    h("p", { class: "muted" }, h("bdi", {}, sentence(visible(rule.explanation)))),
    limiter.limits.length > 0 && countsTable(limiter.limits),
    h(
      "div",
      { class: "actions" },
      source !== "none" &&
        button(source === "exception" ? "Change the exception…" : "Set an exception…", () =>
          askException(rule, said, done),
        ),
      source === "exception" && button("Remove the exception…", () => askNoException(rule, said, done), "danger"),
      isCounted && button("Give back…", () => askRefund(limiter, identifier, said, done)),
      isCounted && button("Reset…", () => askReset(limiter, identifier, said, done), "danger"),
    ),
    names.flatMap((name) => [periodsChart(name, periodsOf(name), rule, signal), periodsTable(name, periodsOf(name))]),
  );
}

/** `[state, text]`: what the next check gets, and why. */
function verdict(rule, { limits }) {
  const strong = (text) => h("strong", {}, text);
  const named = (some) => h("code", {}, foreign(some.map((limit) => limit.rule).join(" "), 4096));
  const [state, refused] = rule.shadow ? ["warn", "Admitted, but the shadow policy would refuse"] : ["bad", "Refused"];
  if (rule.blocked) return [state, [strong(refused), ": it is blocked. The block ends ", time(rule.until), "."]];
  const full = limits.filter(({ remaining }) => remaining === 0);
  if (full.length > 0) return [state, [strong(refused), ": nothing is left of ", named(full), "."]];
  const others = limits.filter((limit) => limit.limit === null && limit.count >= mostOf(limit));
  if (others.length > 0) return ["warn", [strong("Refused"), " if a check sends the limit ", named(others), "."]];
  return ["ok", [strong("Admitted"), rule.unlimited ? ": it has no limit." : ": no limit is used up."]];
}

function countsTable(limits) {
  const other = ({ limit }) => limit === null && h("span", { class: "muted" }, " (of a check, or no longer in force)");
  const table = new Table({
    caption: "Used now",
    key: (limit) => limits.indexOf(limit),
    columns: [
      { title: "Limit", cell: (limit) => h("span", {}, h("code", {}, foreign(limit.rule, 512)), other(limit)) },
      { title: "Used", kind: "number", cell: (limit) => `${count(limit.count)} of ${count(mostOf(limit))}` },
      { title: "Share", cell: (limit) => share(limit.count, mostOf(limit)) },
      { title: "Resets", kind: "brief", cell: ({ resetTime }) => (resetTime === null ? NONE : time(resetTime)) },
    ],
  });
  table.update(limits);
  return table.element;
}

function periodsChart(name, periods, rule, signal) {
  if (periods.every(({ status }) => status === "open")) return undefined;
  const timeZone = rule.limits?.find((limit) => limit.name === name)?.timeZone ?? undefined;
  const chart = new Chart({
    title: `${visible(name)}, by period`,
    note: "Periods without usage are left out.",
    format: count,
    lines: [
      { label: "total", value: ({ total }) => total },
      { label: "quota", value: ({ quota }) => quota },
    ],
    barLabel: ({ startTime, endTime }) => dateLabel(startTime, endTime - startTime, timeZone),
  });
  chart.update(periods.toSorted((one, other) => one.startTime - other.startTime));
  signal.addEventListener("abort", () => chart.end());
  return chart.element;
}

function periodsTable(name, periods) {
  const moment = (ms) => absolute(ms).replace(/\.\d+/, "");
  const numbers = ["Granted", "Refunded", "Reset", "Late", "Total", "Quota"];
  const table = new Table({
    caption: "Total = granted − refunded − reset + late",
    key: (period) => periods.indexOf(period),
    columns: [
      { title: "From", cell: ({ startTime }) => moment(startTime) },
      { title: "To", cell: ({ endTime }) => moment(endTime) },
      { title: "Status", cell: ({ status }) => status },
      ...numbers.map((title) => ({ title, kind: "number", cell: (period) => count(period[title.toLowerCase()]) })),
    ],
  });
  table.update(periods);
  return h("details", {}, h("summary", {}, "The periods of ", foreign(name), " as a table"), table.element);
}
