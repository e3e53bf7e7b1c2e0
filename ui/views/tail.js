/** The live view of the requests that this node serves. */

import { request, withQuery } from "../api.js";
import { announce, banner, button, field, fill, h, readForm, searchForm, select, textInput } from "../dom.js";
import { readEvents } from "../events.js";
import { NONE, utcTime, formatCount, safeText, timeOfDayMs, formatLatency } from "../format.js";
import { emptyBox, problemBox } from "../problem.js";
import { bindingSelect } from "../list.js";
import { Table } from "../table.js";
import { scopeNote } from "../watch.js";
import { customerLink } from "./customer.js";

/** The binding value that also selects the requests of operators, probes and this page, which have no binding. */
const EVERYTHING = "*";
const SCOPES = Object.entries({ "": "All client requests", [EVERYTHING]: "All requests" });
const OUTCOMES = Object.entries({ "": "Any", denied: "Denied", wouldDeny: "A soft limit would deny" });
const REASONS = {
  blocked: "blocked",
  insufficient_credits: "insufficient credits",
  rate_limited: "rate limited",
  open_reservations: "open reservations",
};
/** Maximum number of requests shown. */
const ROWS_MAX = 200;
const DRAW_MS = 200;
const RETRY_MS = 1_000;

export function mount(container, { query }, viewSignal) {
  const form = searchForm("tail", "Filter", [
    field("Binding", bindingSelect(undefined, SCOPES, query.binding, viewSignal)),
    field("Object name", textInput("name", query.name, { placeholder: "login:*", maxlength: 1024 })),
    field("Status", textInput("status", query.status, { placeholder: "429, 5xx" })),
    field("Outcome", select({ name: "outcome" }, OUTCOMES, query.outcome)),
  ]);
  const { binding, name, status, outcome } = readForm(form);
  const scope = binding === EVERYTHING ? undefined : binding;
  const statuses = status?.replace(/\s/g, "") ?? (outcome === "denied" ? "429" : undefined);
  const filter = { binding: scope, name, status: statuses, wouldDeny: outcome === "wouldDeny" || undefined };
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
      { title: "Status", cell: statusTag },
      { title: "Duration", kind: "number", cell: ({ durationMs }) => formatLatency(durationMs / 1000) },
      { title: "Request", kind: "code", cell: ({ method, endpoint }) => safeText(`${method} ${endpoint}`) },
      { title: "Binding", kind: "code", cell: ({ binding }) => safeText(binding) },
      { title: "Object", cell: ({ name, id }) => safeText(name ?? id) },
      { title: "Identifier", cell: (row) => (row.identifier ? customerLink(row) : NONE) },
    ],
  });
  const pause = button("Pause", () => setPaused(pausedAt === undefined));
  pause.setAttribute("aria-pressed", "false");
  const clear = button("Clear", clearRows);
  const statusLine = h("p", { class: "muted" });
  const note = h("div", {});
  const results = h("div", {});
  fill(container, form, h("div", { class: "toolbar" }, pause, clear, statusLine), scopeNote(viewSignal), note, results);

  async function follow() {
    following.abort();
    following = new AbortController();
    const { signal } = following;
    clearTimeout(retrying);
    setState("Connecting…");
    try {
      const response = await request(withQuery("admin/tail", filter), { signal, timeoutMs: 0 });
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
    if (event.binding === null && binding !== EVERYTHING) return;
    if (outcome === "denied" && !isDenial(event)) return;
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
    draw();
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
    fill(results, isEmpty ? emptyBox("Requests appear here as they complete.") : table.element);
  }

  viewSignal.addEventListener("abort", () => {
    following.abort();
    clearTimeout(retrying);
    clearTimeout(drawing);
  });
  follow();
}

/** A check without a reason of its own was within its limits, but another check of its atomic batch was not. */
const isDeniedWithBatch = ({ status, identifier, reason, code }) =>
  status === 429 && Boolean(identifier) && !reason && !code;
const isDenial = (event) => event.status === 429 && !event.code && !isDeniedWithBatch(event);

/** Renders a request's status. A 429 is only a warning, because denying is a limiter's purpose. */
function statusTag(event) {
  const { status, wouldDeny, reason, code } = event;
  const state = status >= 500 ? "bad" : status >= 400 || wouldDeny ? "warn" : "ok";
  return h(
    "span",
    { class: "state", "data-state": state },
    String(status),
    wouldDeny && " would deny",
    reason && ` ${REASONS[reason]}`,
    code && ` ${code.replaceAll("_", " ")}`,
    isDeniedWithBatch(event) && " with its batch",
  );
}

function droppedBox(dropped) {
  const title = `${formatCount(dropped)} ${dropped === 1 ? "request is" : "requests are"} not shown.`;
  return banner("warn", title, "The node serves requests faster than this browser can read them. Add a filter.");
}
