/** Who has changed policies and exceptions, as the admin audit log has it. */

import { bindingNames, pathOfNames, postJson } from "../api.js";
import { h } from "../dom.js";
import { absolute, foreign, time } from "../format.js";
import { formatRule } from "../limits.js";
import { pagedList } from "../list.js";

/** The changes of a policy, also by imports of Envoy's domains. */
export function policyHistory({ binding, type }, signal) {
  const imported = (entry) => {
    const { target, what } = entry.details;
    const into = new URLSearchParams(target.split("?")[1]).get("binding") ?? binding;
    const changes = what?.dryRun || into !== binding ? [] : (what?.changes ?? []);
    const own = changes.filter((change) => change.type === type);
    return own.map(({ before, after }) => ({ entry, before: before ?? "none", after: after ?? "none" }));
  };
  return history(signal, {
    searches: [changesOf({ kind: "policy", binding, type }), { filter: { action: "policies.post" }, rows: imported }],
    caption: "History",
    none: "The admin audit log has no change of this policy. It keeps changes as long as other entries.",
  });
}

/** The changes of an identifier's exceptions, from all policies. */
export function exceptionHistory(identifier, signal) {
  return history(signal, {
    searches: [changesOf({ identifier })],
    caption: "History of its exceptions",
    none: "The admin audit log has no change of an exception for this identifier.",
    columns: [{ title: "Type", cell: ({ entry }) => foreign(entry.details.what.changed.type) }],
  });
}

/** A search for the entries that have these members in `what.changed`. */
function changesOf(changed) {
  const details = Object.fromEntries(Object.entries(changed).map(([name, value]) => [`what.changed.${name}`, value]));
  const text = (rule) => {
    if (rule === null) return "none";
    return formatRule(rule) + (rule.until ? ` until ${absolute(rule.until).replace(/\.\d+/, "")}` : "");
  };
  const rows = (entry) => {
    const { what } = entry.details;
    const before = what.before === undefined ? "not recorded" : text(what.before);
    return [{ entry, before, after: text(entry.action === "policies.delete" ? null : what) }];
  };
  return { filter: { action: ["policies.put", "policies.delete"], details }, rows };
}

function history(signal, { searches, columns = [], ...options }) {
  /** Reads a page of each search. One that is at its end has the cursor `null`. */
  async function read(cursors = []) {
    const [binding] = await bindingNames("AuditLogger", signal);
    if (binding === undefined) return { rows: [] };
    const path = `do/${pathOfNames(binding)}/name/tallykeep.system/query`;
    const pages = await Promise.all(
      searches.map(({ filter }, place) =>
        cursors[place] === null ? { entries: [] } : postJson(path, { ...filter, cursor: cursors[place] }, { signal }),
      ),
    );
    const rows = pages.flatMap(({ entries }, place) => entries.flatMap(searches[place].rows));
    const next = pages.map(({ cursor }) => cursor ?? null);
    return { rows: rows.filter(({ before, after }) => before !== after), cursor: next.some(Boolean) && next };
  }
  const who = ({ details, ip }) => (details.tokenName ? `${details.tokenName} (${ip})` : ip);
  return pagedList({
    ...options,
    signal,
    read,
    order: (one, other) => (one.entry.id < other.entry.id ? 1 : -1),
    key: ({ entry }) => entry.id,
    columns: [
      { title: "When", kind: "brief", cell: ({ entry }) => time(entry.timestamp) },
      { title: "Who", kind: "brief", cell: ({ entry }) => foreign(who(entry)) },
      ...columns,
      { title: "From", cell: ({ before }) => h("code", {}, foreign(before, 4096)) },
      { title: "To", cell: ({ after }) => h("code", {}, foreign(after, 4096)) },
    ],
  });
}
