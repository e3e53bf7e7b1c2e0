/** The cluster as this node sees it, and what has changed since the page was opened. */

import { getJson } from "./api.js";
import { h } from "./dom.js";
import { poll } from "./poll.js";

const INTERVAL_MS = 1_000;
const CHANGES_MAX = 50;

/** `{ report, atMs, error, changes }`: each change is `{ atMs, text, state }`, newest first. */
export const watched = { report: undefined, atMs: undefined, error: undefined, changes: [] };

const listeners = new Set();

/** Calls `listener(newChanges)` after each poll, and at once if there was one. Returns a function that removes it. */
export function listen(listener) {
  listeners.add(listener);
  if (watched.report || watched.error) listener([]);
  return () => listeners.delete(listener);
}

export function begin() {
  poll(INTERVAL_MS, async (signal) => {
    const before = watched.report;
    const wasLost = watched.error !== undefined;
    let changes = [];
    try {
      watched.report = await getJson("admin/cluster", { signal, timeoutMs: 5_000 });
      watched.atMs = Date.now();
      watched.error = undefined;
      if (wasLost)
        changes.push({ text: `Node ${watched.report.id}, which serves this page, answers again`, state: "ok" });
      if (before) changes.push(...differences(before, watched.report));
    } catch (error) {
      if (signal.aborted) return;
      watched.error = error;
      if (!wasLost)
        changes.push({
          text: refusedOr(error, "The node that serves this page does not answer as it should"),
          state: "bad",
        });
    }
    changes = changes.map((change) => ({ atMs: Date.now(), ...change }));
    watched.changes = [...changes.toReversed(), ...watched.changes].slice(0, CHANGES_MAX);
    for (const listener of listeners) listener(changes);
  });
}

function refusedOr({ status }, text) {
  return status === 401 || status === 403 ? "The node that serves this page refuses the token" : text;
}

/** What changed between two reports. */
function differences(before, now) {
  const changes = [];
  if (now.leader !== before.leader) {
    const text = now.leader === null ? "No leader is known" : `Node ${now.leader} leads now, in term ${now.term}`;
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
    const answered = was.role !== "unreachable";
    const answers = node.role !== "unreachable";
    if (answered && !answers) changes.push({ text: `Node ${node.id} does not answer any more`, state: "bad" });
    if (!answered && answers) changes.push({ text: `Node ${node.id} answers again`, state: "ok" });
  }
  for (const id of old.keys()) changes.push({ text: `Node ${id} was removed`, state: "warn" });
  return changes;
}

/** The other nodes' pages, as text and links. */
export function otherPages() {
  const { report } = watched;
  const others = report?.nodes.filter((node) => node.id !== report.id && node.role !== "unreachable") ?? [];
  if (others.length === 0) return [];
  const links = others.flatMap((node, place) => [place ? ", " : "", h("a", { href: pageOn(node) }, `node ${node.id}`)]);
  return ["Each node counts its own: ", ...links, "."];
}

/** This page on another node, at its address for clients. */
export function pageOn(node) {
  return `${location.protocol}//${node.http}/ui${location.hash}`;
}
