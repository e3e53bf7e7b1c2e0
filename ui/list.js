/** Elements that show a list from the node. */

import { listBindings, readPages } from "./api.js";
import { nowMs } from "./clock.js";
import { actions, banner, button, fill, h, select } from "./dom.js";
import { formatCount, utcSecond } from "./format.js";
import { schedule, startLoading } from "./load.js";
import { emptyBox, loadingBox } from "./problem.js";
import { Table } from "./table.js";

/** The shortest time until an expiry reloads a list, because the node may remove the row a moment later. */
const RELOAD_MS_MIN = 3_000;

/** Returns the headers that say what a response lacks, as the fields that `describeGap` takes. */
export function readGap({ headers }) {
  const read = (name) => (headers.has(name) ? Number(headers.get(name)) : undefined);
  const redacted = read("X-Redacted-Omitted");
  return { archivedUntil: read("X-Archived-Until"), expiredUntil: read("X-Expired-Until"), redacted };
}

/** Says which entries a response from a log lacks. Returns an empty string if it lacks none. */
export function describeGap({ archivedUntil, expiredUntil, redacted, denialsLeftOut = 0 }) {
  const sentences = [
    archivedUntil !== undefined && `Entries up to ${utcSecond(archivedUntil)} are only in the archive.`,
    expiredUntil > (archivedUntil ?? -1) && `Entries up to ${utcSecond(expiredUntil)} have expired.`,
    redacted > 0 && `Redacted entries may be missing: up to ${formatCount(redacted)}.`,
    denialsLeftOut > 0 && `Denials of that time that the record has left out: ${formatCount(denialsLeftOut)}.`,
  ];
  return sentences.filter(Boolean).join(" ");
}

/** Renders a notice if a response from a log lacks entries. `archiveOffer` says how to get the archived ones. */
export function gapNotice(gap, archiveOffer) {
  const text = describeGap(gap);
  return text !== "" && banner("warn", "Incomplete.", text, " ", gap.archivedUntil !== undefined && archiveOffer);
}

/**
 * Returns an element with the first rows, and a button that loads more. `read(cursor)` fetches a page, with its rows in
 * `field`. `order` compares two rows. So does `rank`, but only once all are loaded, because the first rows would pass for
 * the highest. `summarize(page)` renders what stands above the rows, and `none` is the text for an empty list. If the
 * rows come from a log, `auditLink` opens them in the audit view. The list is loaded again at the earliest
 * `expiryTime(row)`. `lagMs` is for `startLoading`, and `Table` gets the other options.
 * @param {any} options
 */
export function pagedList({
  read,
  field = "rows",
  order,
  rank,
  summarize,
  none,
  auditLink,
  expiryTime,
  signal,
  lagMs,
  ...options
}) {
  const table = new Table(options);
  const results = h("div", { class: "list" }, loadingBox());
  const rest = h("div", { class: "list" });
  const sorting = order ? " Only the loaded rows are sorted." : rank && " The rows are not ranked until it is.";
  const note = h("span", { class: "muted" }, "The list is not complete yet.", sorting);

  /** Shows `earlier` and the page at `cursor`. If the next page fails, its error appears below them. */
  async function loadPage(earlier, cursor, signal) {
    const found = await readPages(field, cursor, read);
    signal.throwIfAborted();
    const rows = [...earlier, ...found[field]];
    if (order || (rank && !found.cursor)) rows.sort(order ?? rank);
    table.update(rows);
    const endMs = rows.reduce((earliest, row) => Math.min(earliest, expiryTime?.(row) ?? Infinity), Infinity);
    if (endMs < Infinity) schedule(Math.max(endMs - nowMs(), RELOAD_MS_MIN), signal, load);
    const notice = gapNotice(found, h("a", { href: auditLink }, "Export them from the audit view."));
    const noRows = notice ? "The cluster has no other entries." : none;
    const empty = emptyBox(found.cursor ? "No results have been found yet." : noRows);
    fill(results, notice, summarize?.({ ...found, rows }), rows.length ? table.element : empty);
    const more = button("Load more", () => {
      more.disabled = true;
      startLoading(rest, signal, () => loadPage(rows, found.cursor, signal), lagMs);
    });
    rest.replaceChildren(...(found.cursor ? [actions(more, note)] : []));
  }
  async function loadFirstPage(signal) {
    fill(rest);
    await loadPage([], undefined, signal);
  }
  const load = startLoading(results, signal, loadFirstPage, lagMs);
  return h("div", { class: "list" }, results, rest);
}

/** Renders a drop-down list with the options `first`, followed by the bindings of a class once they are loaded. */
export function bindingSelect(className, first, chosen, signal) {
  const element = select({ name: "binding" }, first, chosen);
  const add = (name) => {
    if ([...element.options].some(({ value }) => value === name)) return;
    element.append(h("option", { selected: name === chosen }, name));
  };
  if (chosen) add(chosen);
  // The error is not shown, because a restricted token cannot list the bindings, but can still use the view.
  startLoading(h("div"), signal, async () => (await listBindings(className, signal)).forEach(add));
  return element;
}
