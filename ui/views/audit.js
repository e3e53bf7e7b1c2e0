/** The audit log view: searching, following, inspecting and exporting entries. */

import { getExactJson, nextPage } from "../api.js";
import { actions, announce, button, fill, h } from "../dom.js";
import { exportButton } from "./audit-export.js";
import { filterForm, logPath, toFilter } from "./audit-filter.js";
import { showHistogram } from "./audit-histogram.js";
import { showEntry } from "./audit-entry.js";
import { utcTime, safeText, timeTag } from "../format.js";
import { poll } from "../poll.js";
import { emptyBox, loadingBox, problemBox } from "../problem.js";
import { Table } from "../table.js";

const PAGE_ENTRIES = 50;
/** Maximum number of entries that the page keeps while it follows the log. */
const FOLLOWED_MAX = 500;
const FOLLOW_MS = 2_000;
/** Maximum length of the preview of an entry's details. */
const PREVIEW_CHARACTERS = 120;

function timeButton({ id, timestamp }) {
  return h("button", { type: "button", class: "link", title: utcTime(timestamp), "data-id": id }, timeTag(timestamp));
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

  const table = new Table({
    caption: "Entries",
    key: (entry) => entry.id,
    kind: "lines entries",
    columns: [
      { title: "Time", cell: timeButton },
      { title: "Type", cell: (entry) => safeText(entry.type, 60) },
      { title: "Action", cell: (entry) => safeText(entry.action, 60) },
      { title: "User", cell: (entry) => safeText(entry.userId, 60) },
      { title: "IP address", kind: "code", cell: (entry) => safeText(entry.ip, 60) },
      {
        title: "Details",
        kind: "preview",
        cell: ({ details }) => safeText(JSON.stringify(details), PREVIEW_CHARACTERS),
      },
    ],
  });
  table.element.addEventListener("click", (event) => {
    const row = event.target.closest("tbody tr");
    const id = row?.querySelector("[data-id]").dataset.id;
    const entry = entries.find((one) => one.id === id);
    // Selecting text is not a click.
    if (entry && !String(getSelection())) showEntry(entry, log);
  });

  const exporting = exportButton(log, () => ({ ...toFilter(query), order }));
  const follow = button("Follow", () => (following ? stopFollowing() : startFollowing()));
  follow.setAttribute("aria-pressed", "false");
  follow.disabled = order === "asc";
  const status = h("p", { class: "muted", role: "status" });
  const results = h("div", {});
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
        : "No matching entries. Try a longer time range or fewer filters.";
      return fill(results, emptyBox(text));
    }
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
