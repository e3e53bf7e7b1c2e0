/** Polls this node's view of the cluster, and records what has changed since the page was opened. */

import { getJson } from "./api.js";
import { nowMs } from "./clock.js";
import { announce, banner, h, patch } from "./dom.js";
import { timeOfDay, toSentence } from "./format.js";
import { poll } from "./poll.js";
import { switchNode } from "./sign-out.js";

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
      watched.atMs = nowMs();
      watched.error = undefined;
    } catch (error) {
      if (signal.aborted) return;
      watched.error = error;
    }
    const changes = [...listChanges(before, watched)].map(([state, text]) => ({ atMs: nowMs(), state, text }));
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
    const isFollower = !watched.error && leader !== null && leader !== id;
    const hint = isFollower && ` Clients prefer the leader, which is node ${leader}.`;
    patch(element, `Only the requests to node ${id} are shown here.`, hint, otherNodeButtons());
  }, signal);
  return element;
}

/** Renders buttons that open this page on the other nodes. */
export function otherNodeButtons() {
  const others = watched.report?.nodes.filter((node) => node.id !== watched.report.id) ?? [];
  const buttons = others.map((node) => nodeButton(node, `node ${node.id}`));
  return buttons.length > 0 && [...buttons.flatMap((one, index) => [index ? " or " : " Switch to ", one]), "."];
}

/** Renders a button that switches to another node. A link could open a second tab, which signing out would not reach. */
export function nodeButton(node, text) {
  // `patch` keeps a button's listener, so the listener reads the address from the button.
  const onclick = ({ target }) => switchNode(target.value);
  return h("button", { type: "button", class: "link", value: node.http, onclick }, text);
}
