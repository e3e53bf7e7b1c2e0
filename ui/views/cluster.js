/** The cluster view: the health findings, the leader, and the replication progress of each node. */

import { factList, fill, h, patch, section, tile } from "../dom.js";
import { NONE, formatCount, timeTag, timeOfDay } from "../format.js";
import { emptyBox, loadingBox } from "../problem.js";
import { Table } from "../table.js";
import { listen, pageUrl, watched } from "../watch.js";

export const title = "Cluster";

const STATES = { warning: "warn", problem: "bad" };

export function mount(container, _route, signal) {
  const banner = h("div", { class: "stack" });
  const tiles = h("dl", { class: "tiles" });
  const nodes = h("ul", { class: "nodes" });
  const changes = h("div", {});
  const certificates = h("div", {});
  const listed = new Table({
    caption: "Certificates in use on this node",
    key: (row) => row.for,
    columns: [
      { title: "Presented to", cell: (row) => row.for },
      { title: "Expires", cell: (row) => timeTag(row.notAfter) },
      { title: "CA expires", cell: (row) => (row.caNotAfter === null ? NONE : timeTag(row.caNotAfter)) },
      { title: "Serial number", kind: "code", cell: (row) => h("bdi", {}, row.serial) },
    ],
  });
  const known = h(
    "div",
    { class: "stack" },
    tiles,
    section("nodes", "Nodes", nodes),
    section("changes", "Since this page was opened", changes),
    section("certificates", "Certificates", certificates),
  );
  fill(container, banner, known);
  fill(nodes, h("li", {}, loadingBox()));

  function draw() {
    const { report, error } = watched;
    known.hidden = !report;
    if (!report) return fill(banner, emptyBox("No cluster status has been received yet."));
    const stale = error && healthBanner("warn", "Not up to date", `Last updated at ${timeOfDay(watched.atMs)}.`);
    patch(banner, stale ?? renderFindings(report));
    container.classList.toggle("stale", error !== undefined);
    patch(tiles, summaryTiles(report));
    const cards = report.nodes.map((node) => nodeCard(node, report));
    patch(nodes, cards);
    patch(changes, changeList());
    if (report.certificates.length === 0) {
      fill(certificates, emptyBox("This node does not use TLS, which is safe only on a trusted network."));
    } else {
      listed.update(report.certificates);
      fill(certificates, listed.element);
    }
  }
  listen(draw, signal);
}

function healthBanner(state, name, text) {
  return h("div", { class: "health", "data-state": state }, h("strong", {}, name), " ", text);
}

/** Renders the health findings of the node that serves the page. That node lists problems first. */
function renderFindings(report) {
  const isHealthy = report.findings.every(({ severity }) => severity === "warning");
  const each = report.findings.map(({ severity, node, message, advice }) =>
    healthBanner(STATES[severity], node === null ? "Cluster" : `Node ${node}`, `${message}: ${advice}`),
  );
  const text = `Node ${report.id} reports no problems. The command "tallykeep status" queries all nodes.`;
  return [isHealthy && healthBanner("ok", "Healthy", text), ...each];
}

function summaryTiles(report) {
  const reachable = report.nodes.filter((node) => node.role !== "unreachable").length;
  const { applied, hash } = report.stateHash;
  const shortHash = h("span", { class: "code", title: `hash of the state: ${hash}` }, `hash ${hash.slice(0, 12)}`);
  return [
    report.leader === null ? tile("Leader", "none", undefined, "bad") : tile("Leader", `Node ${report.leader}`),
    tile("Term", formatCount(report.term), "grows with each election"),
    tile("Reachable nodes", `${reachable} of ${report.nodes.length}`),
    tile("Applied here", formatCount(applied), shortHash),
    tile("Command version", String(report.version), "of the log"),
  ];
}

function nodeCard(node, report) {
  const isOwn = node.id === report.id;
  const isLost = node.role === "unreachable";
  const newest = Math.max(...report.nodes.map(({ lastLog }) => lastLog ?? 0));
  const lag = node.lastLog === null ? undefined : newest - node.lastLog;
  const disk =
    { ample: "enough space", filling: "filling up", low: "low", critical: "very low", full: "nearly full" }[
      node.disk
    ] ?? NONE;
  const state = isLost ? "bad" : node.ready ? "ok" : "warn";
  const healthy = isLost ? "unreachable" : node.ready ? "ready" : "not ready";
  const role = h("span", { class: "pill", "data-role": node.role }, node.role);
  return h(
    "li",
    { class: "node", "data-state": state, "data-role": node.role, "data-node": node.id },
    h("h3", {}, `Node ${node.id}`, " ", role, isOwn && [" ", h("span", { class: "pill" }, "serves this page")]),
    factList([
      ["Health", h("span", { class: "state", "data-state": state }, healthy)],
      ["Lag", lag === undefined ? NONE : lag === 0 ? "none" : lag === 1 ? "1 entry" : `${formatCount(lag)} entries`],
      ["Log / applied", isLost ? NONE : `${formatCount(node.lastLog)} / ${formatCount(node.applied)}`],
      ["Disk", disk],
      ["Voter", node.voter ? "yes" : "no"],
      ["Clients", isOwn ? h("bdi", {}, node.http) : h("a", { href: pageUrl(node) }, node.http)],
      ["Peers", h("bdi", {}, node.peer)],
    ]),
  );
}

function changeList() {
  if (watched.changes.length === 0) return emptyBox("Nothing has changed.");
  const each = watched.changes.map(({ atMs, text, state }) =>
    h("li", {}, timeTag(atMs), h("span", { class: "state", "data-state": state }, text)),
  );
  return h("ol", { class: "changes" }, each);
}
