/** The cluster view: the health findings, the state of each node, and storage. */

import { getJson } from "../api.js";
import { factList, fill, h, patch, section, tile } from "../dom.js";
import { NONE, formatBytes, formatCount, timeTag, usageBar } from "../format.js";
import { pagedList } from "../list.js";
import { emptyBox } from "../problem.js";
import { recorded } from "../recorder.js";
import { staticTable } from "../table.js";
import { healthFindings, listen, nodeButton, watched } from "../watch.js";

const DISK = { ample: "enough space", filling: "filling up", low: "low", critical: "very low", full: "nearly full" };

export function mount(container, _route, signal) {
  const status = h("div", { class: "stack" });
  const bindings = pagedList({
    signal,
    read: async () => ({ rows: (await getJson("admin/bindings", { signal })).bindings }),
    none: "This node has no bindings.",
    caption: "Storage by binding",
    key: (row) => row.name,
    columns: [
      { title: "Binding", kind: "code", cell: (row) => row.name },
      { title: "Class", cell: (row) => row.class },
      { title: "Objects", kind: "wide", cell: (row) => usageBar(row.objects, row.objectsMax) },
      { title: "Size", kind: "number", cell: (row) => formatBytes(row.bytes) },
    ],
  });
  // A standby that is not ready causes no finding, but its card says so.
  const hasProblem = () => watched.report.nodes.some((node) => !node.ready);
  fill(container, healthFindings(signal, hasProblem), status, bindings);

  listen(() => {
    const { report, error, changes } = watched;
    if (!report) return;
    const cards = report.nodes.map((node) => (error ? unknownCard(node, report) : nodeCard(node, report)));
    patch(status, [
      h("dl", { class: "tiles" }, summaryTiles(report, recorded.error ? undefined : recorded.latest, error)),
      section("nodes", "Nodes", h("ul", { class: "nodes" }, cards)),
      changes.length > 0 && changesTable(changes),
      certificatesTable(report.certificates),
    ]);
  }, signal);
}

function summaryTiles({ id, leader, term, nodes }, metrics, error) {
  // Standbys are counted separately, because the cluster serves without them.
  const standbys = nodes.filter((node) => node.standby);
  const others = nodes.filter((node) => !node.standby);
  const [build] = metrics?.findSamples("tallykeep_build_info") ?? [];
  const own = `On node ${id}`;
  const name = leader === null ? "None" : `Node ${leader}`;
  const standbyNote = standbys.length > 0 && `Standbys: ${formatReachable(standbys)}`;
  return [
    error ? tile("Leader", "Unknown") : tile("Leader", name, `Term ${term}`, leader === null && "bad"),
    error ? tile("Reachable nodes", "Unknown") : tile("Reachable nodes", formatReachable(others), standbyNote),
    tile("Free disk space", formatBytes(metrics?.sum("tallykeep_disk_free_bytes")), own),
    tile("Memory in use", formatBytes(metrics?.sum("process_resident_memory_bytes")), own),
    tile("Alarm executions", formatCount(metrics?.sum("tallykeep_alarm_ticks_total")), `Since node ${id} started`),
    tile("Version", build?.labels.version ?? NONE, own),
  ];
}

function formatReachable(nodes) {
  return `${nodes.filter((node) => node.role !== "unreachable").length} of ${nodes.length}`;
}

/** Renders a node's card, with the `facts` that can change above its addresses. */
function renderCard(node, report, { role, state, facts }) {
  const isOwn = node.id === report.id;
  const pill = h("span", { class: "pill", "data-role": role }, role);
  return h(
    "li",
    { class: "node", "data-state": state, "data-role": role, "data-node": node.id },
    h("h3", {}, `Node ${node.id}`, " ", pill, isOwn && [" ", h("span", { class: "pill" }, "serves this page")]),
    factList([
      ...facts,
      ["HTTP address", isOwn ? h("bdi", {}, node.http) : nodeButton(node, node.http)],
      ["Peer address", h("bdi", {}, node.peer)],
    ]),
  );
}

/** Renders a node of which the last poll has learned nothing. */
const unknownCard = (node, report) => renderCard(node, report, { role: "unknown", facts: [] });

function nodeCard(node, report) {
  const isLost = node.role === "unreachable";
  const newest = Math.max(...report.nodes.map(({ lastLog }) => lastLog ?? 0));
  const lag = node.lastLog === null ? undefined : newest - node.lastLog;
  const state = isLost && !node.standby ? "bad" : node.ready ? "ok" : "warn";
  const healthy = isLost ? "unreachable" : node.ready ? "ready" : "not ready";
  // A leader that has lost its majority keeps its role.
  const role = node.role === "leader" && node.id !== report.leader ? "unconfirmed" : node.role;
  const facts = [
    ["Health", h("span", { class: "state", "data-state": state }, healthy)],
    ["Lag", node.standby ? formatStandbyLag(node.lagMs) : formatEntryLag(lag)],
    ["Log / applied", isLost ? NONE : `${formatCount(node.lastLog)} / ${formatCount(node.applied)}`],
    ["Disk", DISK[node.disk] ?? NONE],
    ["Release", node.release ?? NONE],
    ["Voter", node.voter ? "yes" : node.standby ? "never (standby)" : "no"],
  ];
  return renderCard(node, report, { role, state, facts });
}

function formatEntryLag(entries) {
  if (entries === undefined) return NONE;
  return entries === 0 ? "none" : entries === 1 ? "1 entry" : `${formatCount(entries)} entries`;
}

function formatStandbyLag(lagMs) {
  if (lagMs === null) return NONE;
  return lagMs === 0 ? "none" : `${(Math.ceil(lagMs / 100) / 10).toFixed(1)} s`;
}

function changesTable(changes) {
  return staticTable("Events since this page was opened", changes, [
    { title: "Time", cell: ({ atMs }) => timeTag(atMs) },
    { title: "Event", cell: ({ state, text }) => h("span", { class: "state", "data-state": state }, text) },
  ]);
}

function certificatesTable(certificates) {
  if (certificates.length === 0) return emptyBox("This node does not use TLS. Run it only on a trusted network.");
  return staticTable("Certificates of this node", certificates, [
    { title: "Presented to", cell: (row) => row.for },
    { title: "Expires", cell: (row) => timeTag(row.notAfter) },
    { title: "CA expires", cell: (row) => (row.caNotAfter === null ? NONE : timeTag(row.caNotAfter)) },
    { title: "Serial number", kind: "code", cell: (row) => row.serial },
  ]);
}
