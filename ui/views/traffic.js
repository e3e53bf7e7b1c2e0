/** The traffic view: request rates, denials and latencies, as measured by this node. */

import { Chart, chartGrid } from "../chart.js";
import { field, fill, h, patch, select, tile } from "../dom.js";
import { formatCount, formatRate, formatLatency } from "../format.js";
import { emptyBox, loadingBox, problemBox } from "../problem.js";
import { ALL, listen, recorded, computeTraffic } from "../recorder.js";
import { Table } from "../table.js";
import { otherPageLinks, watched } from "../watch.js";

export const title = "Traffic";

const ALL_OPTION = [ALL, "all requests of clients"];
const RANGES = [
  ["300", "5 minutes"],
  ["900", "15 minutes"],
  ["3600", "1 hour"],
];

export function mount(container, _route, signal) {
  const chooser = select({ name: "endpoint", onchange: draw }, [ALL_OPTION], ALL);
  const range = select({ name: "range", onchange: draw }, RANGES, "300");
  const seriesOf = (name) => (point) => point.endpoints?.get(chooser.value)?.[name];
  const charts = [
    new Chart(signal, {
      title: "Requests",
      note: "denied: 429; errors: all other 4xx and 5xx",
      format: formatRate,
      lines: [
        { label: "all", value: seriesOf("requests") },
        { label: "denied", value: seriesOf("denied") },
        { label: "errors", value: seriesOf("errors") },
      ],
    }),
    new Chart(signal, {
      title: "Latency",
      note: "from the request headers to the response headers",
      format: formatLatency,
      minTop: 0.001,
      lines: [
        { label: "p50", value: seriesOf("p50") },
        { label: "p90", value: seriesOf("p90") },
        { label: "p99", value: seriesOf("p99") },
      ],
    }),
    new Chart(signal, {
      title: "Where a change spends its time",
      note: "99th percentiles; a batch is timed on the leader alone",
      format: formatLatency,
      minTop: 0.001,
      lines: [
        { label: "queue", value: ({ queue }) => queue },
        { label: "sync of the log", value: ({ sync }) => sync },
        { label: "batch", value: ({ batch }) => batch },
        { label: "apply", value: ({ apply }) => apply },
      ],
    }),
  ];
  const table = new Table({
    caption: "Endpoints requested since the node started",
    key: (row) => `${row.binding} ${row.endpoint}`,
    columns: [
      { title: "Endpoint", kind: "code", cell: (row) => row.endpoint },
      { title: "Binding", kind: "code", cell: (row) => row.binding },
      { title: "Requests", kind: "number", cell: (row) => formatRate(row.requests) },
      { title: "Denied", kind: "number", cell: (row) => formatRate(row.denied) },
      { title: "Errors", kind: "number", cell: (row) => formatRate(row.errors) },
      { title: "p50", kind: "number", cell: (row) => formatLatency(row.p50) },
      { title: "p99", kind: "number", cell: (row) => formatLatency(row.p99) },
      { title: "Total", kind: "number", cell: (row) => formatCount(row.total) },
    ],
  });
  const trouble = h("div", {});
  const scope = h("p", { class: "muted" });
  const tiles = h("dl", { class: "tiles" });
  const below = h("div", {}, loadingBox());
  fill(
    container,
    scope,
    trouble,
    h("div", { class: "toolbar" }, field("Endpoint", chooser), field("Time", range)),
    tiles,
    chartGrid(charts),
    below,
  );

  function draw() {
    const { points, latest, before, error } = recorded;
    fill(trouble, error && problemBox(error));
    patch(scope, scopeText());
    if (!latest) return;
    const endpoint = chooser.value;
    const now = points.at(-1)?.endpoints?.get(endpoint);
    patch(tiles, summaryTiles(latest, now));
    for (const chart of charts) chart.update(points, Number(range.value));
    const rows = before ? endpointRows(before, latest) : [];
    const options = rows.map(({ binding, endpoint: path }) => [`${binding} ${path}`, `${path}, ${binding}`]);
    const renderOption = ([value, text]) => h("option", { value, selected: value === endpoint }, text);
    fill(chooser, [ALL_OPTION, ...options].map(renderOption));
    // An endpoint disappears from the list when the node restarts.
    chooser.value = options.some(([value]) => value === endpoint) ? endpoint : ALL;
    table.update(rows);
    fill(below, rows.length ? table.element : emptyBox("This node has received no client requests yet."));
  }

  listen(draw, signal);
}

/** Describes which node the metrics come from, with links to the other nodes. */
function scopeText() {
  const { report } = watched;
  if (!report) return ["Client requests to this node."];
  return [`Client requests to node ${report.id}, averaged over ten seconds. `, ...otherPageLinks()];
}

function summaryTiles(latest, now = {}) {
  const failing = now.errors > 0;
  return [
    tile("Requests", formatRate(now.requests)),
    tile("Denied", formatRate(now.denied), "429"),
    tile("Errors", formatRate(now.errors), "other 4xx, 5xx", failing ? "warn" : undefined),
    tile("Median", formatLatency(now.p50)),
    tile("99th percentile", formatLatency(now.p99)),
    tile("Connections", formatCount(latest.sum("tallykeep_http_connections"))),
  ];
}

function endpointRows(before, latest) {
  const samples = latest.findSamples("tallykeep_http_request_seconds_count", ({ binding }) => binding !== "");
  return samples
    .filter(({ value }) => value > 0)
    .map(({ labels: { binding, endpoint }, value }) => {
      const where = (other) => other.binding === binding && other.endpoint === endpoint;
      return { binding, endpoint, total: value, ...computeTraffic(before, latest, where) };
    });
}
