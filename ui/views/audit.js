/** The audit log view: searching, following, inspecting and exporting entries. */

import { getExactJson, nextPage } from "../api.js";
import { announce, fill, h } from "../dom.js";
import { exportButton } from "./audit-export.js";
import { filterForm, toQuery } from "./audit-filter.js";
import { showHistogram } from "./audit-histogram.js";
import { showEntry } from "./audit-entry.js";
import { utcTime, safeText, timeTag } from "../format.js";
import { poll } from "../poll.js";
import { emptyBox, loadingBox, problemBox } from "../problem.js";
import { navigate, link } from "../router.js";
import { Table } from "../table.js";

export const title = "Audit log";

const PAGE_ENTRIES = 50;
/** Maximum number of entries that the page keeps while it follows the log. */
const FOLLOWED_MAX = 500;
const FOLLOW_MS = 2_000;
/** Maximum length of the preview of an entry's details. */
const PREVIEW_CHARACTERS = 120;

export function mount(container, { query: first }) {
  let parameters = first;
  let entries = [];
  let cursor;
  /** Whether entries are missing between the list and `cursor`, because more arrived than the page keeps. */
  let hasGap = false;
  let activeQuery;
  let following;
  // Only one search runs at a time: a response that arrives after the next search has started is dropped.
  let search = new AbortController();

  const table = new Table({
    caption: "Entries, newest first",
    key: (entry) => entry.id,
    kind: "lines entries",
    columns: [
      {
        title: "Time",
        cell: (entry) =>
          h(
            "button",
            { type: "button", class: "link", title: utcTime(entry.timestamp), "data-id": entry.id },
            timeTag(entry.timestamp),
          ),
      },
      { title: "Type", cell: (entry) => safeText(entry.type, 60) },
      { title: "Action", cell: (entry) => safeText(entry.action, 60) },
      { title: "User", cell: (entry) => safeText(entry.userId, 60) },
      { title: "IP", kind: "code", cell: (entry) => safeText(entry.ip, 60) },
      {
        title: "Details",
        kind: "preview",
        cell: (entry) => safeText(JSON.stringify(entry.details), PREVIEW_CHARACTERS),
      },
    ],
  });
  table.element.addEventListener("click", (event) => {
    const row = event.target.closest("tbody tr");
    const id = row?.querySelector("[data-id]").dataset.id;
    const entry = entries.find((one) => one.id === id);
    // Selecting text is not a click.
    if (entry && !String(getSelection())) showEntry(entry);
  });

  const exporting = exportButton(() => toQuery(parameters));
  const follow = h(
    "button",
    { type: "button", "aria-pressed": "false", onclick: () => (following ? stopFollowing() : startFollowing()) },
    "Follow",
  );
  const status = h("p", { class: "muted", role: "status" });
  const results = h("div", {});
  const more = h("button", { type: "button", onclick: () => load(true) }, "Older entries");
  const form = h("div", {});
  const histogram = h("div", {});
  fill(
    container,
    form,
    histogram,
    h("div", { class: "toolbar" }, follow, exporting.button, status),
    exporting.status,
    results,
    h("div", { class: "actions" }, more),
  );
  more.hidden = true;

  const fetchPage = (fields, signal) => getExactJson("query", { method: "POST", body: fields, signal });

  async function load(isMore = false) {
    if (!isMore) {
      search.abort();
      search = new AbortController();
      activeQuery = toQuery(parameters);
      entries = [];
      hasGap = false;
      more.hidden = true;
      fill(results, loadingBox());
      showHistogram(histogram, activeQuery, search.signal);
    }
    const { signal } = search;
    more.disabled = true;
    try {
      const found = await nextPage("entries", isMore ? cursor : undefined, (cursor) =>
        fetchPage({ ...activeQuery, limit: PAGE_ENTRIES, cursor }, signal),
      );
      entries = isMore ? [...entries, ...found.entries] : found.entries;
      cursor = found.cursor;
      render();
    } catch (error) {
      if (!signal.aborted)
        fill(
          results,
          problemBox(error, () => load()),
        );
    } finally {
      more.disabled = false;
    }
  }

  function render() {
    more.hidden = !cursor || entries.length === 0 || following !== undefined;
    if (entries.length === 0) {
      fill(status, "");
      return fill(
        results,
        emptyBox(
          following
            ? "Nothing yet. Entries appear here as they are logged."
            : "No matching entries. Try a longer time range or fewer filters.",
        ),
      );
    }
    table.update(entries);
    fill(results, table.element);
    fill(
      status,
      `${entries.length}${cursor && !following ? " newest" : ""} ${entries.length === 1 ? "entry" : "entries"}`,
    );
  }

  function startFollowing() {
    follow.setAttribute("aria-pressed", "true");
    fill(follow, "Following");
    // The histogram would become stale, and recounting for each new entry is too expensive.
    histogram.hidden = true;
    const { endTime: _end, ...members } = toQuery(parameters);
    following = poll(FOLLOW_MS, async (pollSignal) => {
      const signal = AbortSignal.any([pollSignal, search.signal]);
      const startTime = entries[0]?.timestamp ?? members.startTime;
      try {
        const found = await fetchPage({ ...members, startTime, limit: FOLLOWED_MAX }, signal);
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
    });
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
    showHistogram(histogram, activeQuery, search.signal);
  }

  function showSearch() {
    const next = (values) => navigate(link(["audit"], values), load);
    // Keep the focus in the form, for keyboard users.
    const index = [...(form.firstChild?.elements ?? [])].indexOf(document.activeElement);
    const newForm = filterForm(parameters, next);
    form.replaceChildren(newForm);
    if (index >= 0) newForm.elements[index].focus();
    load();
  }

  showSearch();
  return {
    update({ query }) {
      if (following) stopFollowing();
      parameters = query;
      showSearch();
    },
    unmount() {
      following?.stop();
      search.abort();
    },
  };
}
