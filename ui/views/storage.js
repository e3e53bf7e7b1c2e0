/** The storage view: disk usage, memory usage and alarms of this node. */

import { Chart, chartGrid } from "../chart.js";
import { factList, fill, h, patch, section, tile } from "../dom.js";
import { formatBytes, formatCount, formatMeasure, formatRate, timeTag, formatLatency } from "../format.js";
import { problemBox } from "../problem.js";
import { listen, recorded } from "../recorder.js";
import { Table } from "../table.js";
import { watched } from "../watch.js";

export const title = "Storage";

const RANGE_S = 900;

export function mount(container, _route, signal) {
  const charts = [
    new Chart(signal, {
      title: "Alarms",
      note: "windows that ended, entries removed, per second",
      format: formatRate,
      lines: [
        { label: "windows", value: ({ windows }) => windows },
        { label: "entries", value: ({ removed }) => removed },
      ],
    }),
    new Chart(signal, {
      title: "Memory",
      note: "of the process, and what RocksDB keeps in it",
      format: formatBytes,
      minTop: 1024 ** 2,
      isBinary: true,
      lines: [
        { label: "resident", value: ({ resident }) => resident },
        { label: "memtables", value: ({ memtables }) => memtables },
        { label: "block cache", value: ({ cache }) => cache },
      ],
    }),
    new Chart(signal, {
      title: "State on disk",
      note: "files of all tables",
      format: formatBytes,
      minTop: 1024 ** 2,
      isBinary: true,
      lines: [{ label: "state", value: ({ state }) => state }],
    }),
  ];
  const tables = new Table({
    caption: "Tables of the state; rows are RocksDB's estimates",
    key: (row) => row.table,
    kind: "compact",
    columns: [
      { title: "Table", kind: "code", cell: (row) => row.table },
      { title: "Rows", kind: "number", cell: (row) => formatCount(row.rows) },
      { title: "On disk", kind: "number", cell: (row) => formatBytes(row.bytes) },
    ],
  });
  const databases = new Table({
    caption: "RocksDB",
    key: (row) => row.db,
    columns: [
      { title: "Database", kind: "code", cell: (row) => row.db },
      { title: "Memtables", kind: "number", cell: (row) => formatBytes(row.memtable) },
      { title: "To compact", kind: "number", cell: (row) => formatBytes(row.pending) },
      { title: "Compactions", kind: "number", cell: (row) => formatCount(row.compactions) },
      { title: "Flushes", kind: "number", cell: (row) => formatCount(row.flushes) },
      {
        title: "Writes",
        cell: (row) =>
          h("span", { class: "state", "data-state": row.stopped ? "bad" : "ok" }, row.stopped ? "stopped" : "accepted"),
      },
    ],
  });
  const trouble = h("div", {});
  const scope = h("p", { class: "muted" }, "The storage of this node.");
  const tiles = h("dl", { class: "tiles" });
  const alarms = h("div", {});
  const log = h("div", {});
  fill(
    container,
    scope,
    trouble,
    tiles,
    chartGrid(charts),
    h(
      "div",
      { class: "columns" },
      section("alarms", "Alarms since the node started", alarms),
      section("log", "Log and snapshots", log),
    ),
    tables.element,
    databases.element,
  );

  function draw() {
    const { points, latest, before, error } = recorded;
    fill(trouble, error && problemBox(error));
    if (watched.report) fill(scope, `The storage and alarms of node ${watched.report.id}.`);
    if (!latest) return;
    patch(tiles, summaryTiles(latest));
    for (const chart of charts) chart.update(points, RANGE_S);
    fill(alarms, alarmFacts(latest, before ?? latest));
    fill(log, logFacts(latest));
    tables.update(rowsByLabel(latest, "table", { rows: "tallykeep_state_rows", bytes: "tallykeep_state_bytes" }));
    databases.update(
      rowsByLabel(latest, "db", {
        memtable: "tallykeep_rocksdb_memtable_bytes",
        pending: "tallykeep_rocksdb_pending_compaction_bytes",
        compactions: "tallykeep_rocksdb_running_compactions",
        flushes: "tallykeep_rocksdb_running_flushes",
        stopped: "tallykeep_rocksdb_write_stopped",
      }),
    );
  }
  listen(draw, signal);
}

function summaryTiles(now) {
  const free = now.sum("tallykeep_disk_free_bytes");
  const reserve = now.sum("tallykeep_disk_reserve_bytes");
  const overdue = now.sum("tallykeep_alarm_overdue_seconds");
  return [
    tile("Disk, free", formatBytes(free), `${formatBytes(reserve)} in reserve`),
    tile("State on disk", formatBytes(now.sum("tallykeep_state_bytes"))),
    tile("Memory", formatBytes(now.sum("process_resident_memory_bytes"))),
    tile("Open files", formatCount(now.sum("process_open_fds")), `of ${formatCount(now.sum("process_max_fds"))}`),
    tile("Alarm overdue", formatLatency(overdue), "up to 0.5 s is usual"),
  ];
}

function alarmFacts(now, before) {
  const total = (name) => formatCount(now.sum(name));
  return factList([
    ["Ticks", total("tallykeep_alarm_ticks_total")],
    ["Limiter windows ended", total("tallykeep_alarm_windows_total")],
    ["Audit entries removed", total("tallykeep_alarm_entries_total")],
    ["Audit shards removed whole", total("tallykeep_alarm_shards_total")],
    ["Lateness, p99 (on the leader)", formatLatency(now.quantile(before, "tallykeep_alarm_lateness_seconds", 0.99))],
  ]);
}

function logFacts(now) {
  const value = (name) => formatCount(now.sum(name));
  const started = now.sum("process_start_time_seconds");
  const [build] = now.findSamples("tallykeep_build_info");
  const snapshots = (what) =>
    formatMeasure(now.sum("tallykeep_snapshots_total", (labels) => labels.what === what) ?? 0);
  const facts = [
    ["Last entry", value("tallykeep_raft_last_log_index")],
    ["Applied", value("tallykeep_raft_applied_index")],
    ["Newest snapshot up to", value("tallykeep_raft_snapshot_index")],
    ["Dropped up to", value("tallykeep_raft_purged_index")],
    ["Snapshots built, installed", `${snapshots("built")}, ${snapshots("installed")}`],
    ["Node started", started ? timeTag(started * 1000) : undefined],
    ["Version", build?.labels.version],
  ];
  return factList(facts.filter(([, text]) => text !== undefined));
}

/** Returns one row for each value of `label`, with one column for each metric. */
function rowsByLabel(now, label, metrics) {
  const rows = new Map();
  for (const [column, name] of Object.entries(metrics)) {
    for (const { labels, value } of now.findSamples(name)) {
      const row = rows.get(labels[label]) ?? { [label]: labels[label] };
      row[column] = value;
      rows.set(labels[label], row);
    }
  }
  return [...rows.values()];
}
