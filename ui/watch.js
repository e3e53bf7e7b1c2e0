/** Polls this node's view of the cluster, and records what has changed since the page was opened. */

import { getJson } from "./api.js";
import { announce, banner, h, patch } from "./dom.js";
import { timeOfDay, toSentence } from "./format.js";
import { poll } from "./poll.js";

const INTERVAL_MS = 1_000;
const CHANGES_MAX = 50;

/** The last report, its time, the last poll's error, and the changes as `{ atMs, text, state }`, newest first. */
export const watched = { report: undefined, atMs: undefined, error: undefined, changes: [] };

/** Calls `listener` after each poll until `signal` is aborted, and immediately if a poll has finished. */
export function listen(listener, signal) {
  document.addEventListener("watched", listener, { signal });
  if (watched.report || watched.error) listener();
}

/** Polls until `signal` is aborted. */
export function start(signal) {
  const update = async () => {
    const before = { ...watched };
    try {
      const report = await getJson("admin/cluster", { signal, timeoutMs: 5_000 });
      watched.report = { ...report, leader: isLeading(report) ? report.leader : null };
      watched.atMs = Date.now();
      watched.error = undefined;
    } catch (error) {
      if (signal.aborted) return;
      watched.error = error;
    }
    const changes = [...listChanges(before, watched)].map(([state, text]) => ({ atMs: Date.now(), state, text }));
    watched.changes = [...changes.toReversed(), ...watched.changes].slice(0, CHANGES_MAX);
    if (changes.length > 0) announce(changes.map(({ text }) => text).join(". "));
    document.dispatchEvent(new Event("watched"));
  };
  Object.assign(watched, { report: undefined, atMs: undefined, error: undefined, changes: [] });
  poll(INTERVAL_MS, update, signal);
}

/** A node that cannot win an election keeps reporting its last leader, even if that is dead or has lost its majority. */
function isLeading({ leader, nodes }) {
  const voters = nodes.filter(({ voter }) => voter);
  const hasMajority = voters.filter(({ role }) => role !== "unreachable").length > voters.length / 2;
  return hasMajority && nodes.some(({ id, role }) => id === leader && role === "leader");
}

function describeError({ status }) {
  const problem = status === 401 || status === 403 ? "rejected the token" : "is not responding correctly";
  return `The node that serves this page ${problem}`;
}

/** Yields the changes between the results of two polls, each as `[state, text]`. */
function* listChanges({ report: before, error: earlierError }, { report: now, error }) {
  if (error && !earlierError) yield ["bad", describeError(error)];
  if (earlierError && !error) yield ["ok", `Node ${now.id}, which serves this page, is reachable again`];
  if (error || !before) return;
  if (now.leader !== before.leader) {
    if (now.leader === null) yield ["bad", "No leader is known"];
    else yield ["ok", `Node ${now.leader} became the leader in term ${now.term}`];
  } else if (now.term !== before.term && now.leader !== null) {
    yield ["ok", `Node ${now.leader} was elected again, in term ${now.term}`];
  }
  const [wasUp, isUp] = [before, now].map(mapReachability);
  for (const [id, up] of isUp) {
    if (!wasUp.has(id)) yield ["ok", `Node ${id} was added`];
    else if (wasUp.get(id) && !up) yield [isStandby(now, id) ? "warn" : "bad", `Node ${id} is unreachable`];
    else if (!wasUp.get(id) && up) yield ["ok", `Node ${id} is reachable again`];
  }
  for (const id of wasUp.keys()) if (!isUp.has(id)) yield ["warn", `Node ${id} was removed`];
}

const mapReachability = ({ nodes }) => new Map(nodes.map(({ id, role }) => [id, role !== "unreachable"]));
const isStandby = ({ nodes }, id) => nodes.some((node) => node.id === id && node.standby);

/**
 * Renders this node's health findings, critical ones first, and updates them until `signal` is aborted. `hasProblem()`
 * tells whether the view shows a problem of its own, which a verdict above it must not deny.
 */
export function healthFindings(signal, hasProblem = () => false) {
  const element = h("div", { class: "list" });
  const update = () => patch(element, watched.report && renderFindings(watched, hasProblem()));
  listen(update, signal);
  document.addEventListener("recorded", update, { signal });
  return element;
}

function renderFindings({ report, error, atMs }, hasProblem) {
  if (error) return banner("warn", "Out of date.", `This view was last updated at ${timeOfDay(atMs)}.`);
  if (report.findings.length === 0 && !hasProblem) {
    return banner("ok", `Node ${report.id} reports no problems.`, 'To ask every node, run "tallykeep status".');
  }
  return report.findings.map(({ severity, node, message, advice }) => {
    const text = `${toSentence(message)} ${toSentence(advice)}`;
    return banner(severity === "warning" ? "warn" : "bad", node === null ? "Cluster:" : `Node ${node}:`, text);
  });
}

/** Renders a note that the requests below it are only this node's. */
export function scopeNote(signal) {
  const element = h("p", { class: "note" });
  listen(() => {
    if (!watched.report) return;
    const { id, leader } = watched.report;
    const hint = leader !== null && leader !== id && ` Clients prefer the leader, which is node ${leader}.`;
    patch(element, `Only the requests to node ${id} are shown here.`, hint, otherPageLinks());
  }, signal);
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
