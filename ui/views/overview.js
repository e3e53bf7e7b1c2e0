/** The overview: this node's health findings and traffic, and the customers that it denies most often. */

import { getJson } from "../api.js";
import { Chart } from "../chart.js";
import { fill, h, patch, tile } from "../dom.js";
import { formatCount, formatDuration, formatLatency, formatRate, safeText } from "../format.js";
import { poll } from "../poll.js";
import { emptyBox, loadingBox, problemBox } from "../problem.js";
import { listen, recorded } from "../recorder.js";
import { staticTable } from "../table.js";
import { healthFindings, scopeNote } from "../watch.js";
import { customerLink } from "./customer.js";

const INTERVAL_MS = 2_000;

export function mount(container, _route, signal) {
  const requests = new Chart(signal, {
    title: "Requests",
    format: formatRate,
    lines: { requests: "All", denied: "Denied", errors: "Errors" },
  });
  const latency = new Chart(signal, {
    title: "Latency",
    format: formatLatency,
    minTop: 0.001,
    lines: { p50: "Median", p99: "99th percentile" },
  });
  const trouble = h("div", {});
  const tiles = h("dl", { class: "tiles" });
  const charts = h("div", { class: "charts" }, requests.element, latency.element);
  fill(container, healthFindings(signal), trouble, tiles, charts, mostDenied(signal), scopeNote(signal));

  listen(() => {
    const { points, latest, error } = recorded;
    const now = points.at(-1) ?? {};
    fill(trouble, error && problemBox(error));
    patch(tiles, [
      tile("Requests", formatRate(now.requests), "10-second average"),
      tile("Denied", formatRate(now.denied), "Status 429"),
      tile("Errors", formatRate(now.errors), "Other 4xx and 5xx", now.errors > 0 && "warn"),
      tile("Median latency", formatLatency(now.p50)),
      tile("Open reservations", formatCount(latest?.sum("tallykeep_reservations")), "In the whole cluster"),
    ]);
    requests.update(points);
    latency.update(points);
  }, signal);
}

function mostDenied(signal) {
  const element = h("div", {}, loadingBox());
  async function load() {
    try {
      const { limiters, sinceTime } = await getJson("admin/limiters/top?limit=10", { signal });
      const table = staticTable(`Most denied in the last ${formatDuration(Date.now() - sinceTime)}`, limiters, [
        { title: "Identifier", cell: customerLink },
        { title: "Limiter", cell: (row) => safeText(row.name ?? row.id) },
        { title: "Outcome", cell: (row) => (row.wouldDeny ? "Allowed, but a soft limit would deny" : "Denied") },
        { title: "Denials (estimated)", kind: "number", cell: (row) => formatCount(row.denied) },
      ]);
      patch(element, limiters.length ? table : emptyBox("This node has not denied any checks recently."));
    } catch (error) {
      if (!signal.aborted) fill(element, problemBox(error));
    }
  }
  poll(INTERVAL_MS, load, signal);
  return element;
}
