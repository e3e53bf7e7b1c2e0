/** The change history of policies and plans, from the admin audit log. */

import { listBindings, postJson } from "../api.js";
import { actions, button } from "../dom.js";
import { safeLines, safeText, timeTag } from "../format.js";
import { describeLimits, describePlan, rewordLimits } from "../limits.js";
import { pagedList } from "../list.js";
import { link } from "../router.js";
import { ADMIN_LOG, logPath } from "./audit-filter.js";

/** A node records a change only after it has responded. */
const RECORDING_MS = 1_000;

/**
 * Renders the changes to a policy and its plans, including those made by imports of Envoy domains.
 * `restore(plan, limits)` opens an editor with earlier limits: those of a plan, or else of the policy.
 */
export function policyHistory({ binding, type }, restore, signal) {
  const imported = (entry) => {
    const { target, what } = entry.details;
    const into = new URLSearchParams(target.split("?")[1]).get("binding") ?? binding;
    const changes = what?.dryRun || into !== binding ? [] : (what?.changes ?? []);
    const own = changes.filter((change) => change.type === type);
    return own.map(({ before, after }) => ({
      entry,
      before: [rewordLimits(before ?? "None")],
      after: [rewordLimits(after ?? "None")],
    }));
  };
  const details = { "what.changed.binding": binding, "what.changed.type": type };
  return historyTable(restore, signal, [
    { filter: { action: ["policies.put", "policies.delete"], details }, rows: toPolicyRows },
    { filter: { action: "policies.post" }, rows: imported },
  ]);
}

function toPolicyRows(entry) {
  const { what } = entry.details;
  const { kind, plan } = what.changed;
  const describe = kind === "plan" ? (stored) => [`Plan ${plan}`, ...describePlan(stored)] : describeLimits;
  const text = (stored) => (stored ? describe(stored) : []);
  const versions = { before: what.before, after: entry.action === "policies.put" && what };
  return [{ entry, plan, versions, before: text(versions.before), after: text(versions.after) }];
}

function historyTable(restore, signal, searches) {
  /** Fetches one page of each search. A finished search has the cursor `null`. */
  async function read(cursors = []) {
    if ((await listBindings("AuditLogger", signal)).length === 0) return { rows: [] };
    const path = await logPath(ADMIN_LOG, "query");
    const pages = await Promise.all(
      searches.map(({ filter }, index) =>
        cursors[index] === null ? { entries: [] } : postJson(path, { ...filter, cursor: cursors[index] }, { signal }),
      ),
    );
    const rows = pages.flatMap(({ entries }, index) => entries.flatMap(searches[index].rows));
    const next = pages.map(({ cursor }) => cursor ?? null);
    const { archivedUntil, expiredUntil } = Object.assign({}, ...pages);
    return {
      archivedUntil,
      expiredUntil,
      rows: rows.filter(({ before, after }) => before.join() !== after.join()),
      cursor: next.some(Boolean) && next,
    };
  }
  const cell = (lines) => safeLines(lines.length > 0 ? lines : ["None"]);
  const author = ({ details, ip }) => (details.tokenName ? `${details.tokenName} (${ip})` : ip);
  const restoreButtons = ({ plan, versions = {} }) =>
    Object.entries(versions).map(([side, one]) => one && button(`Restore ${side}…`, () => restore(plan, one.limits)));
  return pagedList({
    lagMs: RECORDING_MS,
    caption: "History",
    none: "The admin audit log contains no changes to this policy.",
    signal,
    read,
    auditLink: link(["audit"], { binding: ADMIN_LOG, actionPrefix: "policies.", range: "all" }),
    order: (one, other) => (one.entry.id < other.entry.id ? 1 : -1),
    key: ({ entry }) => entry.id,
    columns: [
      { title: "Time", kind: "brief", cell: ({ entry }) => timeTag(entry.timestamp) },
      { title: "Changed by", kind: "brief", cell: ({ entry }) => safeText(author(entry)) },
      { title: "Before", cell: ({ before }) => cell(before) },
      { title: "After", cell: ({ after }) => cell(after) },
      { title: "Actions", cell: (row) => actions(restoreButtons(row)) },
    ],
  });
}
