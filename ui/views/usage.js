/** The customers' usage of metered limits: in the current period, or in a month, with that month's credits. */

import { getJson, request, withQuery } from "../api.js";
import { actions, banner, field, fill, h, readForm, searchForm, select } from "../dom.js";
import { downloadButton } from "../download.js";
import { formatCount, safeText, timeTag, usageBar } from "../format.js";
import { inputError } from "../input.js";
import { bindingSelect, pagedList, readGap } from "../list.js";
import { link } from "../router.js";
import { CREDIT_COLUMNS, numberColumn, staticTable } from "../table.js";
import { USAGE_LOG } from "./audit-filter.js";
import { customerLink } from "./customer.js";

const PERCENTS = [["", "Any amount"], ...["50", "80", "90", "100"].map((one) => [one, `${one}% or more`])];
/** The number of months that are offered. By default, statements are kept for 400 days. */
const MONTHS = 15;
const PAGE_ROWS = 1_000;

const typeColumn = { title: "Type", cell: (row) => safeText(row.type) };
const limitColumn = { title: "Limit", cell: (row) => safeText(row.limit) };
const ACCOUNT_COLUMNS = [{ title: "Identifier", cell: customerLink }, typeColumn, limitColumn];

/** Returns the share that `minPercent` compares. A period with neither an allowance nor credits comes last. */
function usedShare({ total, allowance, paidByCredits, credits }) {
  const prepaid = allowance + paidByCredits + (credits?.closing ?? 0);
  return prepaid > 0 ? total / prepaid : -1;
}

function monthSelect(chosen) {
  const now = new Date();
  const toMonth = (_, age) => new Date(Date.UTC(now.getUTCFullYear(), now.getUTCMonth() - age)).toJSON().slice(0, 7);
  const months = new Set([...Array.from({ length: MONTHS }, toMonth), chosen ?? ""].filter(Boolean));
  return select({ name: "month" }, [["", "Current periods"], ...[...months].map((one) => [one, one])], chosen);
}

/** Converts the form's values to the parameters of `/usage`. A period belongs to the month of its last day. */
function toParameters({ binding, month, percent }) {
  if (!month) return { binding, status: "open", minPercent: percent };
  if (!/^\d{4}-(0[1-9]|1[0-2])$/.test(month)) throw inputError(`“${month}” is not a month such as 2026-12.`);
  const endDate = new Date(Date.UTC(month.slice(0, 4), month.slice(5), 0)).toJSON().slice(0, 10);
  return { binding, startDate: `${month}-01`, endDate };
}

export function mount(container, { query }, signal) {
  const [month, percent] = [monthSelect(query.month), select({ name: "percent" }, PERCENTS, query.percent)];
  const form = searchForm("usage", "Filter", [
    field("Month", month),
    field("Allowance and credits used", percent),
    field("Binding", bindingSelect("RateLimiter", [["", "Default"]], query.binding, signal)),
  ]);
  // The node filters only open periods by their percentage.
  const chooseMonth = () => (percent.disabled = month.value !== "");
  month.addEventListener("input", chooseMonth);
  chooseMonth();
  const statuses = h("div", {});
  const csvButton = (what, route, toQuery) =>
    downloadButton(`Download ${what} as CSV`, statuses.appendChild(h("div", { role: "status" })), async () => ({
      path: withQuery(route, { ...toQuery(readForm(form)), format: "csv" }),
      name: `${what}-${month.value || "current"}`,
    }));
  const statements = csvButton("statements", "usage", toParameters);
  const credits = csvButton("credits", "grants", ({ binding, month }) => ({ binding, month }));
  // The node cannot filter credits by a percentage, so the file would have customers that the list lacks.
  const offerCredits = () => (credits.hidden = "percent" in readForm(form));
  form.addEventListener("input", offerCredits);
  offerCredits();
  const downloads = actions(statements, credits);
  const values = readForm(form);
  fill(container, form, downloads, statuses, periodList(values, signal), values.month && creditList(values, signal));
}

function periodList(values, signal) {
  const { binding, month } = values;
  const scope = month ? `the periods that end in ${month}` : "the current period";
  return pagedList({
    signal,
    async read(cursor) {
      const response = await request(withQuery("usage", { ...toParameters(values), limit: PAGE_ROWS, cursor }));
      const page = await response.json();
      return { ...readGap(response), cursor: page.cursor, rows: page.periods.map((row) => ({ ...row, binding })) };
    },
    rank: (one, other) => (month ? other.overage - one.overage : 0) || usedShare(other) - usedShare(one),
    summarize: month && summarizeMonth,
    auditLink: link(["audit"], { binding: USAGE_LOG, range: "all" }),
    none: `No metered usage matches in ${scope}. Search for a customer to see all of their limits.`,
    caption: `Metered usage in ${scope}`,
    key: (row) => row,
    columns: [
      ...ACCOUNT_COLUMNS,
      { title: "Billed", kind: "wide", cell: (row) => usageBar(row.total, row.allowance, row.credits?.closing) },
      { title: "Credits left", kind: "number", cell: (row) => formatCount(row.credits?.closing) },
      numberColumn("Overage"),
      { title: "Status", cell: ({ status, incomplete }) => (incomplete ? `${status}, incomplete` : status) },
      { title: "Period ends", kind: "brief", cell: (row) => (month ? row.lastDate : timeTag(row.endTime)) },
    ],
  });
}

/** Renders the overage of a month. Limits are added up separately, because their units differ. */
function summarizeMonth({ rows, cursor }) {
  if (cursor) return banner("warn", "No totals yet.", "Load all periods, or download the statements.");
  const sums = new Map();
  for (const { type, limit, status, overage } of rows) {
    const key = JSON.stringify([type, limit]);
    if (!sums.has(key)) sums.set(key, { type, limit, closed: 0, open: 0 });
    sums.get(key)[status] += overage;
  }
  const amounts = [numberColumn("In closed periods", "closed"), numberColumn("In open periods, so far", "open")];
  const isOpen = rows.some(({ status }) => status === "open");
  return [
    isOpen && banner("warn", "Some periods are still open.", "Wait for their statements before you invoice."),
    rows.some(({ incomplete }) => incomplete) &&
      banner("warn", "Some periods are incomplete.", "A restore has lost usage, so the totals may be too low."),
    sums.size > 0 && staticTable("Overage to invoice", [...sums.values()], [typeColumn, limitColumn, ...amounts]),
  ];
}

function creditList({ binding, month }, signal) {
  return pagedList({
    signal,
    read: (cursor) => getJson(withQuery("grants", { binding, month, limit: PAGE_ROWS, cursor })),
    field: "grants",
    summarize: ({ provisional }) =>
      provisional && banner("warn", "Provisional.", `The credits of ${month} can still change.`),
    none: `No grant had credits in ${month}.`,
    caption: `Credits by grant in ${month} (UTC)`,
    key: (row) => row,
    columns: [...ACCOUNT_COLUMNS, { title: "Grant", cell: ({ id }) => safeText(id) }, ...CREDIT_COLUMNS],
  });
}
