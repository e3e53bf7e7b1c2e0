/** The traffic view: request rates, denials and latencies, as measured by this node. */

import { Chart } from "../chart.js";
import { field, fill, h, patch, select, tile } from "../dom.js";
import { formatCount, formatRate, formatLatency } from "../format.js";
import { emptyBox, loadingBox, problemBox } from "../problem.js";
import { ALL, listen, recorded, computeTraffic } from "../recorder.js";
import { Table } from "../table.js";
import { otherPageLinks, watched } from "../watch.js";

export const title = "Traffic";

const RANGES = [
  ["300", "5 minutes"],
  ["900", "15 minutes"],
  ["3600", "1 hour"],
];

export function mount(container) {
  let endpoint = ALL;
  let rangeS = 300;
  const seriesOf = (name) => (point) => point.endpoints?.get(endpoint)?.[name];
  const charts = [
    new Chart({
      title: "Requests",
      note: "denied: 429; errors: all other 4xx and 5xx",
      format: formatRate,
      lines: [
        { label: "all", value: seriesOf("requests") },
        { label: "denied", value: seriesOf("denied") },
        { label: "errors", value: seriesOf("errors") },
      ],
    }),
    new Chart({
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
    new Chart({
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
  const chooser = select(
    {
      name: "endpoint",
      onchange: (event) => {
        endpoint = event.target.value;
        draw();
      },
    },
    [[ALL, "all requests of clients"]],
    ALL,
  );
  const range = select(
    {
      name: "range",
      onchange: (event) => {
        rangeS = Number(event.target.value);
        draw();
      },
    },
    RANGES,
    "300",
  );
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
    h(
      "div",
      { class: "charts" },
      charts.map(({ element }) => element),
    ),
    below,
  );

  function draw() {
    const { points, latest, before, error } = recorded;
    fill(trouble, error && problemBox(error));
    patch(scope, scopeText());
    if (!latest) return;
    const now = points.at(-1)?.endpoints?.get(endpoint);
    patch(tiles, summaryTiles(latest, now));
    for (const chart of charts) chart.update(points, rangeS);
    const rows = before ? endpointRows(before, latest) : [];
    const options = rows.map(({ binding, endpoint: path }) => [`${binding} ${path}`, `${path}, ${binding}`]);
    fill(
      chooser,
      [[ALL, "all requests of clients"], ...options].map(([value, text]) =>
        h("option", { value, selected: value === endpoint }, text),
      ),
    );
    chooser.value = endpoint;
    table.update(rows);
    fill(below, rows.length ? table.element : emptyBox("This node has received no client requests yet."));
  }

  const stop = listen(draw);
  return {
    unmount() {
      stop();
      for (const chart of charts) chart.destroy();
    },
  };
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
