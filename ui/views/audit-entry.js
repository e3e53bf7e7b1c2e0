/** The dialog that shows a complete audit entry. */

import { actions, button, factList, fill, h, showDialog } from "../dom.js";
import { NONE, safeText, timeTag, escapeText, utcTime } from "../format.js";
import { problemBox } from "../problem.js";
import { verifyEntry } from "../proof.js";
import { link } from "../router.js";
import { listValues } from "./audit-fields.js";
import { FIELDS, logPath, parseList, toggleColumnLink, valueLink } from "./audit-filter.js";

const STANDARD_FIELDS = ["id", "timestamp", "details", ...FIELDS.map(([name]) => name)];

const LISTED_VALUES_MAX = 200;

/** Shows an entry in a dialog. `query` contains the URL parameters of the audit view. */
export function showEntry(entry, query) {
  const log = query.binding;
  const more = Object.fromEntries(Object.entries(entry).filter(([name]) => !STANDARD_FIELDS.includes(name)));
  const status = h("span", { role: "status", class: "muted" });
  const copy = async () => {
    try {
      await navigator.clipboard.writeText(JSON.stringify(entry));
      status.textContent = "Copied.";
    } catch {
      status.textContent = "The browser denied clipboard access. Select the text instead.";
    }
  };
  const proof = h("div", { role: "status" });
  const verify = async () => {
    try {
      const path = await logPath(log, "proof", { id: entry.id, timestamp: entry.timestamp });
      fill(proof, renderProof(await verifyEntry(entry, path)));
    } catch (error) {
      fill(proof, problemBox(error));
    }
  };
  const dialog = showDialog(
    "Audit entry",
    { class: "wide" },
    factList([
      ["Time", h("span", {}, utcTime(entry.timestamp), " (", timeTag(entry.timestamp), ")")],
      ["Id", h("code", {}, escapeText(entry.id))],
      ...FIELDS.map(([name, label]) => [label, fieldValue(log, name, entry[name], () => dialog.close())]),
    ]),
    valueList(listValues(entry), query, () => dialog.close()),
    Object.keys(entry.details ?? {}).length > 0 && [h("h3", {}, "Details"), jsonBlock(entry.details, "Details")],
    Object.keys(more).length > 0 && [h("h3", {}, "Other fields"), jsonBlock(more, "Other fields")],
    proof,
    actions(
      button("Close", () => dialog.close(), "main"),
      button("Copy as JSON", copy),
      button("Verify", verify),
      status,
    ),
  );
}

/** Renders the result of a successful verification. */
function renderProof({ origin, position, size, root, signers, isRedacted, importedMs }) {
  const signed = signers.map(({ name, atMs }) => h("div", {}, `${name}, ${utcTime(atMs)}`));
  return [
    h("h3", {}, "Verified"),
    factList([
      ["Log", h("code", {}, origin)],
      ["Entry", `${position} of ${size}`],
      importedMs && ["Imported", `${utcTime(importedMs)}. The entry's own time is not proven.`],
      isRedacted && ["Redacted", "Only the id and the time are proven here. tallykeep verify checks the redaction."],
      ["Root hash", h("code", {}, root)],
      ["Signed by", h("div", {}, signed)],
    ]),
  ];
}

/** Renders the value of a field, with a link to all entries that have the same value. */
function fieldValue(log, name, text, onNavigate) {
  if (text === undefined || text === null) return NONE;
  const href = link(["audit"], { [name]: JSON.stringify(text), range: "all", binding: log });
  const hint = h("span", { class: "unseen" }, ` entries with this ${name}`);
  return h("span", {}, safeText(text, 512), " ", h("a", { href, onclick: onNavigate }, "find all", hint));
}

/** Renders the values of an entry's own fields, each with links that filter by it and show it as a column. */
function valueList(values, query, onclick) {
  if (values.length === 0) return undefined;
  const columns = parseList(query.columns);
  const anchor = (href, text, label) => h("a", { href, onclick, "aria-label": `${text}: ${label}` }, text);
  const rows = values.slice(0, LISTED_VALUES_MAX).map((one) => {
    const label = escapeText(one.path.slice(0, 200));
    const filter = anchor(valueLink(query, one), "filter", label);
    const column = anchor(
      toggleColumnLink(query, one.path),
      columns.includes(one.path) ? "remove column" : "add column",
      label,
    );
    return [safeText(one.path), h("span", {}, safeText(one.text, 512), h("span", { class: "links" }, filter, column))];
  });
  return [h("h3", {}, "Fields"), factList(rows, { class: "facts values" })];
}

/** Renders indented JSON. `label` names it for screen readers. */
function jsonBlock(content, label) {
  const text = escapeText(JSON.stringify(content, null, 2) ?? NONE, true);
  return h("pre", { tabindex: "0", dir: "ltr", "aria-label": label, role: "region" }, text);
}
