/** The change history of policies and exceptions, read from the admin audit log. */

import { listBindings, encodePath, postJson } from "../api.js";
import { utcSecond, safeLines, safeText, timeTag } from "../format.js";
import { describeRule, rewordLimits } from "../limits.js";
import { pagedList } from "../list.js";

/** Renders the changes to a policy, including those made by imports of Envoy domains. */
export function policyHistory({ binding, type }, signal) {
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
  return historyTable(signal, {
    searches: [findChanges({ kind: "policy", binding, type }), { filter: { action: "policies.post" }, rows: imported }],
    caption: "History",
    none: "The admin audit log contains no changes to this policy.",
  });
}

/** Renders the changes to an identifier's exceptions, across all policies. */
export function exceptionHistory(identifier, signal) {
  return historyTable(signal, {
    searches: [findChanges({ identifier })],
    caption: "History of exceptions",
    none: "The admin audit log contains no changes to this customer's exceptions.",
    columns: [{ title: "Type", cell: ({ entry }) => safeText(entry.details.what.changed.type) }],
  });
}

/** Builds a search for the entries whose `what.changed` contains the fields of `changed`. */
function findChanges(changed) {
  const details = Object.fromEntries(Object.entries(changed).map(([name, value]) => [`what.changed.${name}`, value]));
  const text = (rule) => {
    if (rule === null) return ["None"];
    return describeRule(rule).concat(rule.until ? `Until ${utcSecond(rule.until)}` : []);
  };
  const rows = (entry) => {
    const { what } = entry.details;
    const before = what.before === undefined ? ["Not recorded"] : text(what.before);
    return [{ entry, before, after: text(entry.action === "policies.delete" ? null : what) }];
  };
  return { filter: { action: ["policies.put", "policies.delete"], details }, rows };
}

function historyTable(signal, { searches, columns = [], ...options }) {
  /** Fetches one page of each search. A finished search has the cursor `null`. */
  async function read(cursors = []) {
    const [binding] = await listBindings("AuditLogger", signal);
    if (binding === undefined) return { rows: [] };
    const path = `do/${encodePath(binding)}/name/tallykeep.system/query`;
    const pages = await Promise.all(
      searches.map(({ filter }, index) =>
        cursors[index] === null ? { entries: [] } : postJson(path, { ...filter, cursor: cursors[index] }, { signal }),
      ),
    );
    const rows = pages.flatMap(({ entries }, index) => entries.flatMap(searches[index].rows));
    const next = pages.map(({ cursor }) => cursor ?? null);
    return {
      rows: rows.filter(({ before, after }) => before.join() !== after.join()),
      cursor: next.some(Boolean) && next,
    };
  }
  const who = ({ details, ip }) => (details.tokenName ? `${details.tokenName} (${ip})` : ip);
  return pagedList({
    ...options,
    signal,
    read,
    order: (one, other) => (one.entry.id < other.entry.id ? 1 : -1),
    key: ({ entry }) => entry.id,
    columns: [
      { title: "Time", kind: "brief", cell: ({ entry }) => timeTag(entry.timestamp) },
      { title: "Changed by", kind: "brief", cell: ({ entry }) => safeText(who(entry)) },
      ...columns,
      { title: "Before", cell: ({ before }) => safeLines(before) },
      { title: "After", cell: ({ after }) => safeLines(after) },
    ],
  });
}
