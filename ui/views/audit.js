/** The audit log view: searching, following, inspecting and exporting entries. */

import { getExactJson, nextPage } from "../api.js";
import { actions, announce, button, fill, h } from "../dom.js";
import { exportButton } from "./audit-export.js";
import { createPreview, findValues } from "./audit-fields.js";
import {
  FIELDS,
  fieldLink,
  filterForm,
  logPath,
  parseList,
  suggestField,
  toFilter,
  toggleColumnLink,
  valueLink,
} from "./audit-filter.js";
import { showHistogram } from "./audit-histogram.js";
import { showEntry } from "./audit-entry.js";
import { escapeText, exactTimeTag, safeText } from "../format.js";
import { poll } from "../poll.js";
import { emptyBox, loadingBox, problemBox } from "../problem.js";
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

/** Renders a value as a link to a filter. A long value loses its middle, because ids often differ only at the end. */
function filterAnchor(href, text, lengthMax = CELL_CHARACTERS) {
  const half = lengthMax / 2;
  const shown = text.length > lengthMax ? `${text.slice(0, half - 1)}…${text.slice(-half)}` : text;
  // The entry's dialog has the same links, so keyboard users need not step through hundreds of them.
  return h("a", { href, tabindex: "-1", title: "Filter by this value" }, safeText(shown || '""', Infinity));
}

/** Returns the table's columns. `preview(entry)` returns the values for the last one. */
function listColumns(query, preview) {
  const time = ({ id, timestamp }) =>
    h("button", { type: "button", class: "link", "data-id": id }, exactTimeTag(timestamp));
  const paths = parseList(query.columns);
  // These two have filters of their own, so they are not paths.
  const optional = FIELDS.filter(([name]) => ["tenant", "writtenBy"].includes(name) && paths.includes(name));
  const standard = [...LISTED_FIELDS, ...optional].map(([name, title]) => ({
    title,
    kind: name,
    cell: ({ [name]: text }) =>
      typeof text === "string" ? filterAnchor(fieldLink(query, name, text), text) : safeText(text),
  }));
  const chosen = paths
    .filter((path) => !optional.some(([name]) => name === path))
    .map((path) => ({
      title: escapeText(path),
      control: h(
        "a",
        { href: toggleColumnLink(query, path), "aria-label": `Remove the column ${escapeText(path)}` },
        "×",
      ),
      cell(entry) {
        const values = findValues(entry, path);
        const lines = values
          .slice(0, CELL_VALUES_MAX)
          .map((one) => h("div", {}, filterAnchor(valueLink(query, one), one.text)));
        return values.length === 0
          ? safeText(undefined)
          : [...lines, values.length > CELL_VALUES_MAX && h("div", {}, "…")];
      },
    }));
  const pair = (one) =>
    h("li", {}, safeText(one.path, 80), "=", filterAnchor(valueLink(query, one), one.text, PREVIEW_CHARACTERS));
  return [
    { title: "Time (UTC)", kind: "brief", cell: time },
    ...standard,
    ...chosen,
    { title: "Details", kind: "preview", cell: (entry) => h("ul", {}, preview(entry).map(pair)) },
  ];
}

export function mount(container, { query }, viewSignal) {
  const { binding: log, order } = query;
  let entries = [];
  let cursor;
  /** Whether entries are missing between the list and `cursor`, because more arrived than the page keeps. */
  let hasGap = false;
  let activeQuery;
  let following;
  // Only one search runs at a time: a response that arrives after the next search has started is dropped.
  let search = new AbortController();
  viewSignal.addEventListener("abort", () => search.abort());

  let preview;
  const columns = listColumns(query, (entry) => preview(entry));
  const table = new Table({ caption: "Entries", key: (entry) => entry.id, kind: "entries", columns });
  /** Returns the values of an entry that have a column. */
  const listShown = (entry) => [
    ...LISTED_FIELDS.map(([name]) => entry[name]),
    ...parseList(query.columns).flatMap((path) => findValues(entry, path).map(({ text }) => text)),
  ];
  table.element.addEventListener("click", (event) => {
    const row = event.target.closest("tbody tr");
    const id = row?.querySelector("[data-id]").dataset.id;
    const entry = entries.find((one) => one.id === id);
    // Selecting text is not a click.
    if (entry && !event.target.closest("a") && !String(getSelection())) showEntry(entry, query);
  });

  const exporting = exportButton(log, () => ({ ...toFilter(query), order }));
  const follow = button("Follow", () => (following ? stopFollowing() : startFollowing()));
  follow.setAttribute("aria-pressed", "false");
  follow.disabled = order === "asc";
  const status = h("p", { class: "muted", role: "status" });
  const results = h("div", { class: "scrolling" });
  const more = button("Load more", () => load(true));
  const form = filterForm(query, viewSignal);
  const histogram = h("div", {});
  const toolbar = h("div", { class: "toolbar" }, follow, exporting.button, status);
  fill(container, form, histogram, toolbar, exporting.status, results, actions(more));
  more.hidden = true;

  const fetchPage = async (body, signal) => getExactJson(await logPath(log, "query"), { method: "POST", body, signal });

  async function load(isMore = false) {
    if (!isMore) {
      search.abort();
      search = new AbortController();
      activeQuery = toFilter(query);
      entries = [];
      hasGap = false;
      more.hidden = true;
      fill(results, loadingBox());
      showHistogram(histogram, log, activeQuery, search.signal);
    }
    const { signal } = search;
    more.disabled = true;
    try {
      const found = await nextPage("entries", isMore ? cursor : undefined, (cursor) =>
        fetchPage({ ...activeQuery, order, limit: PAGE_ENTRIES, cursor }, signal),
      );
      entries = isMore ? [...entries, ...found.entries] : found.entries;
      cursor = found.cursor;
      render();
    } catch (error) {
      const retry = () => load();
      if (!signal.aborted) fill(results, problemBox(error, retry));
    } finally {
      more.disabled = false;
    }
  }

  function render() {
    more.hidden = !cursor || entries.length === 0 || following !== undefined;
    if (entries.length === 0) {
      fill(status, "");
      const text = following
        ? "Entries appear here as they are logged."
        : `No matching entries. ${suggestField(query) ?? "Try a longer time range or fewer filters."}`;
      return fill(results, emptyBox(text));
    }
    preview = createPreview(entries, listShown);
    table.update(entries);
    fill(results, table.element);
    const noun = entries.length === 1 ? "entry" : "entries";
    fill(status, `Showing ${entries.length} ${noun}`);
  }

  function startFollowing() {
    follow.setAttribute("aria-pressed", "true");
    fill(follow, "Following");
    // The histogram would become stale, and recounting for each new entry is too expensive.
    histogram.hidden = true;
    const { endTime: _end, ...filter } = toFilter(query);
    const fetchNew = async (pollSignal) => {
      const signal = AbortSignal.any([pollSignal, search.signal]);
      const startTime = entries[0]?.timestamp ?? filter.startTime;
      try {
        const found = await fetchPage({ ...filter, startTime, limit: FOLLOWED_MAX }, signal);
        const seen = new Set(entries.map(({ id }) => id));
        const fresh = found.entries.filter(({ id }) => !seen.has(id));
        if (fresh.length > 0) announce(`${fresh.length} new ${fresh.length === 1 ? "entry" : "entries"}`);
        const all = [...fresh, ...entries];
        hasGap ||= found.cursor !== undefined || all.length > FOLLOWED_MAX;
        entries = all.slice(0, FOLLOWED_MAX);
        render();
        fill(exporting.status);
      } catch (error) {
        // Keep the entries that are already shown.
        if (!signal.aborted) fill(exporting.status, problemBox(error));
      }
    };
    following = poll(FOLLOW_MS, fetchNew, viewSignal);
    render();
  }

  function stopFollowing() {
    following.stop();
    following = undefined;
    follow.setAttribute("aria-pressed", "false");
    fill(follow, "Follow");
    histogram.hidden = false;
    if (hasGap) return load();
    render();
    showHistogram(histogram, log, activeQuery, search.signal);
  }

  load();
}
