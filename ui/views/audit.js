/** The audit log view: searching, following, inspecting and exporting entries. */

import { access, getExactJson, nextPage, readPages } from "../api.js";
import { nowMs } from "../clock.js";
import { actions, announce, banner, button, fill, h, readForm } from "../dom.js";
import { downloadButton } from "../download.js";
import { createPreview, findValues } from "./audit-fields.js";
import {
  FIELDS,
  columnLink,
  fieldLink,
  filterForm,
  logPath,
  parseBox,
  parseList,
  restrictQuery,
  suggestField,
  timeLink,
  toExportParameters,
  toFilter,
  valueLink,
} from "./audit-filter.js";
import { showHistogram } from "./audit-histogram.js";
import { showEntry } from "./audit-entry.js";
import { escapeText, exactTimeTag, formatCount, safeText } from "../format.js";
import { describeGap, gapNotice } from "../list.js";
import { startLoading } from "../load.js";
import { poll } from "../poll.js";
import { emptyBox, loadingBox, problemBox } from "../problem.js";
import { link, navigate } from "../router.js";
import { Table } from "../table.js";

const PAGE_ENTRIES = 50;
/** Maximum number of entries that the page keeps while it follows the log. */
const FOLLOWED_MAX = 500;
const FOLLOW_MS = 2_000;
/** The fields that always have a column. */
const LISTED_FIELDS = FIELDS.slice(0, 4);
/** Maximum length of a value in a column, and in the preview. */
const CELL_CHARACTERS = 160;
const PREVIEW_CHARACTERS = 48;
/** Maximum number of values in one cell, if the column's path leads through an array. */
const CELL_VALUES_MAX = 5;

/** Imported entries of different times can have the same id. */
const toKey = ({ id, timestamp }) => `${timestamp} ${id}`;

/**
 * Renders a value, as a link to a filter if `href` is set. A long value loses its middle, because ids often differ only
 * at the end.
 */
function filterAnchor(href, text, lengthMax = CELL_CHARACTERS) {
  const half = lengthMax / 2;
  const shown = text.length > lengthMax ? `${text.slice(0, half - 1)}…${text.slice(-half)}` : text;
  if (!href) return safeText(shown, Infinity);
  // The entry's dialog has the same links, so keyboard users need not step through hundreds of them.
  return h("a", { href, tabindex: "-1", title: "Filter by this value" }, safeText(shown || '""', Infinity));
}

/**
 * Returns the table's columns for `paths`. Their links refine the filters that `shown()` returns. `preview(entry)`
 * returns the values for the last column.
 */
function listColumns(paths, shown, preview) {
  const time = ({ timestamp }) => h("button", { type: "button", class: "link" }, exactTimeTag(timestamp));
  const fieldAnchor = (name, text) =>
    typeof text === "string" ? filterAnchor(fieldLink(shown(), name, text), text) : safeText(text);
  const valueAnchor = (one, lengthMax) =>
    filterAnchor(one.isFilterable && valueLink(shown(), one), one.text, lengthMax);
  // These two have filters of their own, so they are not paths.
  const optional = FIELDS.filter(([name]) => ["tenant", "writtenBy"].includes(name) && paths.includes(name));
  const standard = [...LISTED_FIELDS, ...optional].map(([name, title]) => ({
    title,
    kind: name,
    cell: (entry) => fieldAnchor(name, entry[name]),
  }));
  const chosen = paths
    .filter((path) => !optional.some(([name]) => name === path))
    .map((path) => ({
      title: escapeText(path),
      control: h(
        "a",
        {
          href: columnLink(shown(), path, false),
          "aria-label": `Remove the column ${escapeText(path)}`,
          // Unlike the cells, the heading is not redrawn when the form changes.
          onclick: ({ target }) => target.setAttribute("href", columnLink(shown(), path, false)),
        },
        "×",
      ),
      cell(entry) {
        const values = findValues(entry, path);
        const lines = values.slice(0, CELL_VALUES_MAX).map((one) => h("div", {}, valueAnchor(one)));
        return values.length === 0
          ? safeText(undefined)
          : [...lines, values.length > CELL_VALUES_MAX && h("div", {}, "…")];
      },
    }));
  const pair = (name, value) => h("li", {}, safeText(name, 80), "=", value);
  const isTenantShown = access.tenant || paths.includes("tenant");
  function renderPreview(entry) {
    const { values, omitted } = preview(entry);
    return h(
      "ul",
      {},
      values.map((one) => pair(one.path, valueAnchor(one, PREVIEW_CHARACTERS))),
      entry.tenant !== undefined && !isTenantShown && pair("tenant", fieldAnchor("tenant", entry.tenant)),
      entry.altered !== undefined && pair("altered", safeText(entry.altered, PREVIEW_CHARACTERS)),
      omitted > 0 && h("li", { class: "pill" }, `+${formatCount(omitted)} more`),
    );
  }
  return [
    { title: "Time (UTC)", kind: "brief", cell: time },
    ...standard,
    ...chosen,
    { title: "Details", kind: "preview", cell: renderPreview },
  ];
}

export function mount(container, route, viewSignal) {
  const { entry: linkedId, at: linkedTime, follow: shouldFollow } = route.query;
  const form = filterForm(restrictQuery(history.state?.query ?? route.query), viewSignal);
  /** The filters of the listed entries. They are read from the form, so that no filter can apply unseen. */
  const query = readForm(form);
  /** The filters that the form shows now. All links and buttons act on these, whether or not they were submitted. */
  let shown = query;
  const isEdited = () => link([], shown) !== link([], query);
  const { binding: log, order } = query;
  let entries = [];
  let cursor;
  /** Whether the search reaches into a period whose entries have left the cluster. */
  let isIncomplete = false;
  /** Whether the list shows the result of a search, rather than its progress or its error. */
  let isLoaded = false;
  let activeQuery;
  /** `query`, with the times that the list covers instead of a range such as "Last hour". */
  let pinned = query;
  let ownHash = location.hash;
  let following;
  /** Is aborted by the next search. */
  let searchSignal;

  let preview;
  const columns = listColumns(
    parseList(query.columns),
    () => shown,
    (entry) => preview(entry),
  );
  const table = new Table({ caption: "Entries", key: toKey, kind: "entries", columns });
  table.element.addEventListener("click", (event) => {
    const entry = entries[event.target.closest("tbody tr")?.sectionRowIndex];
    // Selecting text is not a click.
    if (entry && !event.target.closest("a") && !String(getSelection())) showEntry(entry, log, shown);
  });

  const outcome = h("div", { class: "status", role: "status" });
  const followError = h("div", { class: "status" });
  const exportButton = (label, toQuery) =>
    downloadButton(label, outcome, async () => {
      const values = isEdited() ? shown : pinned;
      const path = await logPath(values.binding, "export", { ...toExportParameters(toQuery(values)), format: "csv" });
      return { path, name: `audit-${new Date().toISOString().slice(0, 19).replaceAll(":", "")}` };
    });
  const liveExport = exportButton("Export CSV", (values) => ({ ...toFilter(values), order: values.order }));
  function toArchiveQuery(values) {
    const { startTime = 0, endTime = nowMs(), ...filter } = toFilter(values);
    return { ...filter, startTime, endTime, archive: true };
  }
  const archiveOffer = access.tenant
    ? "Ask your provider for an export."
    : exportButton("Export with the archive", toArchiveQuery);
  const notice = h("div", { class: "notice", role: "status" });
  const follow = button("Follow", () => (following ? stopFollowing() : startFollowing()));
  follow.setAttribute("aria-pressed", "false");
  follow.disabled = order === "asc";
  const status = h("p", { class: "muted", role: "status" });
  const results = h("div", { class: "scrolling" });
  const more = button("Load more", loadMore);
  const moreError = h("div", {});
  const histogram = h("div", {});
  const toolbar = h("div", { class: "toolbar tools" }, follow, liveExport, status);
  fill(container, form, toolbar, notice, outcome, followError, histogram, results, moreError, actions(more));
  form.addEventListener("input", () => {
    shown = readForm(form);
    follow.disabled = !following && shown.order === "asc";
    if (isLoaded) render();
  });

  const fetchPage = async (body, signal) => getExactJson(await logPath(log, "query"), { method: "POST", body, signal });

  async function showLinkedEntry() {
    const filter = { startTime: Number(linkedTime), endTime: Number(linkedTime), contains: linkedId };
    try {
      const read = (cursor) => fetchPage({ ...filter, cursor }, viewSignal);
      const found = await readPages("entries", undefined, read, Infinity);
      const entry = found.entries.find(({ id }) => id === linkedId);
      if (entry) showEntry(entry, log, shown);
      else fill(outcome, banner("warn", "The linked entry was not found."));
    } catch (error) {
      if (!viewSignal.aborted) fill(outcome, problemBox(error));
    }
  }

  /**
   * Puts the times of a range such as "Last hour" into the URL, so that a shared link shows the same entries. This tab
   * remembers the range in its history, and so applies it anew after a reload.
   */
  function pinRange() {
    if (query.range === "custom" || activeQuery.startTime === undefined) return;
    // The user may have followed a link whose `hashchange` is still to come.
    if (location.hash !== ownHash) return;
    const endTime = entries.reduce((latest, { timestamp }) => Math.max(latest, timestamp), nowMs());
    const [from, to] = [activeQuery.startTime, endTime].map((ms) => new Date(ms).toISOString());
    // A list that follows the log has no end.
    pinned = { ...query, range: "custom", from, to: following ? undefined : to };
    history.replaceState({ ...history.state, query }, "", link(["audit"], { ...pinned, follow: following && "true" }));
    ownHash = location.hash;
  }

  async function search(signal) {
    searchSignal = signal;
    entries = [];
    isLoaded = false;
    more.hidden = true;
    for (const element of [status, notice, histogram, moreError]) fill(element);
    // During an outage, the error stays until a search succeeds.
    if (!results.querySelector(".problem")) fill(results, loadingBox());
    activeQuery = toFilter(query);
    await loadPage(undefined, signal);
    const selectTime = (startTime, endTime) => navigate(timeLink(shown, startTime, endTime));
    startLoading(histogram, signal, (signal) => showHistogram(histogram, log, activeQuery, selectTime, signal));
  }

  function loadMore() {
    const from = cursor;
    more.disabled = true;
    startLoading(moreError, searchSignal, (signal) => loadPage(from, signal));
  }

  async function loadPage(from, signal) {
    const read = (cursor) => fetchPage({ ...activeQuery, order, limit: PAGE_ENTRIES, cursor }, signal);
    const found = await nextPage("entries", from, read);
    signal.throwIfAborted();
    entries = [...entries, ...found.entries];
    // Newest first, a later page adds only older entries.
    if (from === undefined || order === "asc") pinRange();
    cursor = found.cursor;
    isLoaded = true;
    isIncomplete = describeGap(found) !== "";
    notice.replaceChildren(gapNotice(found, archiveOffer) || "");
    more.disabled = false;
    fill(moreError);
    render();
  }

  function render() {
    more.hidden = !cursor || entries.length === 0 || following !== undefined || isEdited();
    const noun = entries.length === 1 ? "entry" : "entries";
    const summary = entries.length > 0 ? `Showing ${entries.length} ${noun}` : "";
    fill(status, isEdited() ? "Press Search to apply the changed filters to the list." : summary);
    if (entries.length === 0) {
      const none = isIncomplete
        ? `None of the entries that are still in the cluster match. ${suggestField(query) ?? ""}`
        : `No matching entries. ${suggestField(query) ?? "Try a longer time range or fewer filters."}`;
      const text = following ? "Entries appear here as they are logged." : none;
      return fill(results, emptyBox(text));
    }
    preview = createPreview(entries);
    table.update(entries);
    fill(results, table.element);
  }

  function startFollowing() {
    if (isEdited()) return form.reportValidity() && navigate(link(["audit"], { ...shown, follow: "true" }));
    follow.setAttribute("aria-pressed", "true");
    fill(follow, "Following");
    // The histogram would become stale, and recounting for each new entry is too expensive.
    histogram.hidden = true;
    const fetchNew = async (pollSignal) => {
      if (!isLoaded) return;
      const signal = AbortSignal.any([pollSignal, searchSignal]);
      const startTime = entries[0]?.timestamp ?? activeQuery.startTime;
      try {
        const found = await fetchPage({ ...activeQuery, startTime, limit: FOLLOWED_MAX }, signal);
        const seen = new Set(entries.map(toKey));
        // After an import, entries that were written earlier can have a later time than the top one.
        const firstSeen = found.entries.findIndex((entry) => seen.has(toKey(entry)));
        const fresh = firstSeen < 0 ? found.entries : found.entries.slice(0, firstSeen);
        if (fresh.length > 0) announce(`${fresh.length} new ${fresh.length === 1 ? "entry" : "entries"}`);
        entries = [...fresh, ...entries].slice(0, FOLLOWED_MAX);
        render();
        const hasEnded = activeQuery.endTime < nowMs();
        fill(followError, hasEnded && banner("warn", "This range has ended.", "Clear To, to see new entries."));
      } catch (error) {
        // Keep the entries that are already shown.
        if (!signal.aborted) fill(followError, problemBox(error));
      }
    };
    following = poll(FOLLOW_MS, fetchNew, viewSignal);
    if (!isLoaded) return;
    pinRange();
    render();
  }

  function stopFollowing() {
    following.stop();
    fill(followError);
    following = undefined;
    follow.setAttribute("aria-pressed", "false");
    fill(follow, "Follow");
    histogram.hidden = false;
    // The list may have dropped entries that its cursor has already passed.
    load();
  }

  const load = startLoading(results, viewSignal, search);
  if (shouldFollow && !follow.disabled) startFollowing();
  if (access.tenant && parseBox("tenant", route.query.tenant).some((tenant) => tenant !== access.tenant)) {
    fill(outcome, banner("warn", "This link is for another tenant.", "Your token shows only your own entries."));
  }
  if (linkedId) showLinkedEntry();
}
