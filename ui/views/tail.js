/** The live view of the requests that this node serves. */

import { getJson, request, withQuery } from "../api.js";
import { announce, button, fill, h } from "../dom.js";
import { readEvents } from "../events.js";
import { NONE, utcTime, formatCount, safeText, timeOfDayMs, formatLatency } from "../format.js";
import { emptyBox, problemBox } from "../problem.js";
import { navigate, link } from "../router.js";
import { Table } from "../table.js";
import { listen, otherPageLinks, watched } from "../watch.js";
import { filterForm, matchesFilter, setBindings, toParameters } from "./tail-filter.js";

export const title = "Tail";

/** Maximum number of requests shown. */
const ROWS_MAX = 200;
const DRAW_MS = 200;
const RETRY_MS = 1_000;

export function mount(container, { query: first }, viewSignal) {
  let parameters = first;
  let bindings = [];
  /** The received requests, newest last. There can be more than are shown. */
  let rows = [];
  /** The number of requests received when the view was paused, or undefined if it is not paused. */
  let pausedAt;
  let received = 0;
  let dropped = 0;
  let state = "";
  let trouble;
  let following = new AbortController();
  let drawing;
  let retrying;

  const table = new Table({
    caption: "Requests, newest first",
    key: ({ key }) => key,
    kind: "lines requests",
    columns: [
      { title: "Time", cell: ({ time }) => h("span", { title: utcTime(time) }, timeOfDayMs(time)) },
      {
        title: "Status",
        cell: ({ status }) => h("span", { class: "state", "data-state": displayState(status) }, String(status)),
      },
      { title: "Duration", kind: "number", cell: ({ durationMs }) => formatLatency(durationMs / 1000) },
      { title: "Request", kind: "code", cell: ({ method, endpoint }) => safeText(`${method} ${endpoint}`) },
      { title: "Binding", kind: "code", cell: ({ binding }) => safeText(binding) },
      { title: "Object", cell: objectLink },
      { title: "Identifier", cell: ({ identifier }) => safeText(identifier) },
    ],
  });
  const scope = h("p", { class: "muted" });
  const form = h("div", {});
  const pause = button("Pause", () => setPaused(pausedAt === undefined));
  pause.setAttribute("aria-pressed", "false");
  const clear = button("Clear", () => {
    clearRows();
    draw();
  });
  const statusLine = h("p", { class: "muted" });
  const note = h("div", {});
  const results = h("div", {});
  fill(container, scope, form, h("div", { class: "toolbar" }, pause, clear, statusLine), note, results);

  async function follow() {
    following.abort();
    following = new AbortController();
    const { signal } = following;
    clearTimeout(retrying);
    setState("Connecting…");
    try {
      const response = await request(withQuery("admin/tail", toParameters(parameters)), { signal, timeoutMs: 0 });
      trouble = undefined;
      setState("Live");
      for await (const { type, data } of readEvents(response.body)) {
        if (type === "request") addRequest(JSON.parse(data));
        if (type === "dropped") {
          dropped += JSON.parse(data).count;
          drawSoon();
        }
      }
    } catch (error) {
      if (signal.aborted) return;
      // A rejected request would be rejected again, so it is not retried. An unreachable or starting node will recover.
      const isRejected = error.status >= 400 && error.status < 500;
      trouble = error.status > 0 && problemBox(error, isRejected && follow);
      if (isRejected) return setState("Stopped");
    }
    if (signal.aborted) return;
    setState("Not connected; trying again…");
    retrying = setTimeout(follow, RETRY_MS);
  }

  function addRequest(event) {
    if (!matchesFilter(event, parameters)) return;
    received += 1;
    rows.push({ ...event, key: String(received) });
    if (rows.length >= 2 * ROWS_MAX) rows = rows.slice(-ROWS_MAX);
    drawSoon();
  }

  function setPaused(isPaused) {
    pausedAt = isPaused ? received : undefined;
    pause.setAttribute("aria-pressed", String(isPaused));
    fill(pause, isPaused ? "Paused" : "Pause");
    draw();
  }

  function clearRows() {
    rows = [];
    received = dropped = 0;
    if (pausedAt !== undefined) pausedAt = 0;
    table.update([]);
  }

  function setState(text) {
    state = text;
    announce(text);
    draw();
  }

  /** Schedules a redraw, so that the view is redrawn only a few times per second, however many requests arrive. */
  function drawSoon() {
    drawing ??= setTimeout(draw, DRAW_MS);
  }

  function draw() {
    clearTimeout(drawing);
    drawing = undefined;
    const node = watched.report ? `node ${watched.report.id}` : "this node";
    fill(scope, `The requests that ${node} serves from now on. `, ...otherPageLinks());
    const isPaused = pausedAt !== undefined;
    const parts = [
      isPaused && state === "Live" ? "Paused" : state,
      `${formatCount(received)} ${received === 1 ? "request" : "requests"}`,
    ];
    if (received > ROWS_MAX) parts.push(`the newest ${ROWS_MAX} are shown`);
    if (isPaused) parts.push(`${formatCount(received - pausedAt)} arrived meanwhile`);
    else table.update(rows.slice(-ROWS_MAX).toReversed());
    fill(statusLine, parts.join(" · "));
    fill(note, trouble, dropped > 0 && droppedBox(dropped));
    const isEmpty = table.element.querySelector("tbody").childElementCount === 0;
    fill(results, isEmpty ? emptyBox("Nothing yet. Requests appear here as they complete.") : table.element);
  }

  function restart() {
    const next = (values) => navigate(link(["tail"], values), follow);
    form.replaceChildren(filterForm(parameters, bindings, next));
    if (pausedAt !== undefined) setPaused(false);
    clearRows();
    follow();
  }

  /** Loads the form's bindings. Errors are ignored: the form works without them, and the stream reports node errors. */
  async function loadBindings() {
    try {
      const found = await getJson("admin/bindings", { signal: viewSignal });
      bindings = found.bindings.map(({ name }) => name);
      setBindings(form.querySelector("select"), bindings);
    } catch {}
  }

  document.addEventListener("token", follow, { signal: viewSignal });
  document.addEventListener("token", loadBindings, { signal: viewSignal });
  viewSignal.addEventListener("abort", () => {
    following.abort();
    clearTimeout(retrying);
    clearTimeout(drawing);
  });
  restart();
  loadBindings();
  listen(draw, viewSignal);
  return {
    update({ query }) {
      parameters = query;
      restart();
    },
  };
}

/** Returns the display state for an HTTP status. A 429 is only a warning, because denying is a limiter's purpose. */
function displayState(status) {
  if (status >= 500) return "bad";
  return status >= 400 ? "warn" : "ok";
}

function objectLink({ binding, name, id }) {
  if (binding === null || (name === null && id === null)) return NONE;
  // A path cannot contain these names.
  if (name === "." || name === "..") return safeText(name);
  const segments = name === null ? ["id", id] : ["name", name];
  return h("a", { href: link(["objects", binding, ...segments]) }, safeText(name ?? id));
}

function droppedBox(dropped) {
  return h(
    "div",
    { class: "problem", "data-state": "warn", role: "status" },
    h("p", {}, h("strong", {}, `${formatCount(dropped)} ${dropped === 1 ? "request was" : "requests were"} dropped`)),
    h(
      "p",
      {},
      "The node serves requests faster than this browser can read them, and never waits for a viewer. Filters run on the node, so a filter reduces the loss.",
    ),
  );
}
