/** Polls this node's view of the cluster, and records what has changed since the page was opened. */

import { getJson } from "./api.js";
import { banner, h, patch } from "./dom.js";
import { timeOfDay, toSentence } from "./format.js";
import { poll } from "./poll.js";

const INTERVAL_MS = 1_000;
const CHANGES_MAX = 50;

/** The last report, its time, the last poll's error, and the changes as `{ atMs, text, state }`, newest first. */
export const watched = { report: undefined, atMs: undefined, error: undefined, changes: [] };

const listeners = new Set();

/** Calls `listener(newChanges)` after each poll until `signal` is aborted, and immediately if a poll has finished. */
export function listen(listener, signal) {
  listeners.add(listener);
  if (watched.report || watched.error) listener([]);
  signal?.addEventListener("abort", () => listeners.delete(listener));
}

export function start() {
  poll(INTERVAL_MS, async (signal) => {
    const before = watched.report;
    const wasLost = watched.error !== undefined;
    let changes = [];
    try {
      watched.report = await getJson("admin/cluster", { signal, timeoutMs: 5_000 });
      watched.atMs = Date.now();
      watched.error = undefined;
      if (wasLost)
        changes.push({ text: `Node ${watched.report.id}, which serves this page, is reachable again`, state: "ok" });
      if (before) changes.push(...diffReports(before, watched.report));
    } catch (error) {
      if (signal.aborted) return;
      watched.error = error;
      if (!wasLost) changes.push({ text: describeError(error), state: "bad" });
    }
    changes = changes.map((change) => ({ atMs: Date.now(), ...change }));
    watched.changes = [...changes.toReversed(), ...watched.changes].slice(0, CHANGES_MAX);
    for (const listener of listeners) listener(changes);
  });
}

function describeError({ status }) {
  const problem = status === 401 || status === 403 ? "rejected the token" : "is not responding correctly";
  return `The node that serves this page ${problem}`;
}

/** Lists the changes between two cluster reports. */
function diffReports(before, now) {
  const changes = [];
  if (now.leader !== before.leader) {
    const text =
      now.leader === null ? "No leader is known" : `Node ${now.leader} became the leader in term ${now.term}`;
    changes.push({ text, state: now.leader === null ? "bad" : "ok" });
  } else if (now.term !== before.term && now.leader !== null) {
    changes.push({ text: `Node ${now.leader} was elected again, in term ${now.term}`, state: "ok" });
  }
  const old = new Map(before.nodes.map((node) => [node.id, node]));
  for (const node of now.nodes) {
    const was = old.get(node.id);
    old.delete(node.id);
    if (!was) {
      changes.push({ text: `Node ${node.id} was added`, state: "ok" });
      continue;
    }
    const wasUp = was.role !== "unreachable";
    const isUp = node.role !== "unreachable";
    if (wasUp && !isUp) changes.push({ text: `Node ${node.id} is unreachable`, state: "bad" });
    if (!wasUp && isUp) changes.push({ text: `Node ${node.id} is reachable again`, state: "ok" });
  }
  for (const id of old.keys()) changes.push({ text: `Node ${id} was removed`, state: "warn" });
  return changes;
}

/** Renders this node's health findings, critical ones first, and updates them until `signal` is aborted. */
export function healthFindings(signal) {
  const element = h("div", { class: "list" });
  listen(() => patch(element, watched.report && renderFindings(watched)), signal);
  return element;
}

function renderFindings({ report, error, atMs }) {
  if (error) return banner("warn", "Out of date.", `This view was last updated at ${timeOfDay(atMs)}.`);
  const isHealthy = report.findings.every(({ severity }) => severity === "warning");
  const each = report.findings.map(({ severity, node, message, advice }) => {
    const text = `${toSentence(message)} ${toSentence(advice)}`;
    return banner(severity === "warning" ? "warn" : "bad", node === null ? "Cluster:" : `Node ${node}:`, text);
  });
  return [isHealthy && banner("ok", "Healthy.", `Node ${report.id} reports no problems.`), ...each];
}

/** Renders a note that a view covers only this node. */
export function scopeNote(signal) {
  const element = h("p", { class: "note" });
  listen(() => patch(element, "This view covers only the node that serves the page.", otherPageLinks()), signal);
  return element;
}

/** Renders links to this page on the other nodes. */
export function otherPageLinks() {
  const others = watched.report?.nodes.filter((node) => node.id !== watched.report.id) ?? [];
  const links = others.map((node) => h("a", { href: pageUrl(node) }, `node ${node.id}`));
  return links.length > 0 && [...links.flatMap((link, index) => [index ? " or " : " Switch to ", link]), "."];
}

/** Returns the URL of this page on another node, at that node's client address. */
export function pageUrl(node) {
  return `${location.protocol}//${node.http}/ui${location.hash}`;
}
