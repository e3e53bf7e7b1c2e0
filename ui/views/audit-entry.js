/** The dialog that shows a complete audit entry. */

import { access, getText } from "../api.js";
import { showNotice } from "../change.js";
import { actions, banner, button, download, factList, fill, h, showDialog } from "../dom.js";
import { NONE, formatCount, safeText, timeTag, escapeText, utcTime } from "../format.js";
import { reload } from "../load.js";
import { problemBox } from "../problem.js";
import { verifyEntry } from "../proof.js";
import { link } from "../router.js";
import { listValues } from "./audit-fields.js";
import { FIELDS, columnLink, logPath, parseList, timeLink, valueLink } from "./audit-filter.js";

const STANDARD_FIELDS = ["id", "timestamp", "details", ...FIELDS.map(([name]) => name)];

const LISTED_VALUES_MAX = 200;
/** Longer JSON is not indented. Deep nesting would make it many times as long, and the browser would stall. */
const INDENTED_CHARACTERS_MAX = 100_000;
/**
 * Matches a part of a long text, up to the end of a line if possible. Browsers stall on a huge paragraph that often
 * changes its direction, so each part is laid out separately, when it becomes visible.
 */
const TEXT_PART = /.{1,2000}(?:\n|$)|.{1,2000}/gsu;
/** An entry's link also lists the entries that are this close to it. */
const CONTEXT_MS = 60_000;

/** Shows an entry of `log` in a dialog, with its proof if it is `verified`. `query` has the search form's values. */
export function showEntry(entry, log, query, verified) {
  const { id, timestamp } = entry;
  const more = Object.fromEntries(Object.entries(entry).filter(([name]) => !STANDARD_FIELDS.includes(name)));
  const status = h("span", { role: "status", class: "muted" });
  const href = timeLink(
    { binding: log, entry: id, at: String(timestamp) },
    timestamp - CONTEXT_MS,
    timestamp + CONTEXT_MS,
  );
  const copy = async (text) => {
    try {
      await navigator.clipboard.writeText(text);
      status.textContent = "Copied.";
    } catch {
      status.textContent = "The browser denied clipboard access. Select the text instead.";
    }
  };
  const proof = h("div", { role: "status" }, verified && renderProof(verified));
  const withProofPath = (task) => async () => {
    try {
      await task(await logPath(log, "proof", { id, timestamp }));
    } catch (error) {
      if (error.code !== "unknown_entry") return fill(proof, problemBox(error));
      // A redacted entry belongs to no tenant, so a tenant's token cannot tell it from an expired one.
      const cause = access.tenant ? "It was redacted, or has expired" : "It has expired";
      showNotice(banner("warn", "The entry is gone.", `${cause}, since it was listed.`));
      dialog.close();
      reload();
    }
  };
  const verify = withProofPath(async (path) => {
    const result = await verifyEntry(entry, path);
    if (JSON.stringify(result.logged) === JSON.stringify(entry)) return fill(proof, renderProof(result));
    // The entry was redacted after it was listed, so its text must leave the dialog and the list.
    if (dialog.open) showEntry(result.logged, log, query, result);
    dialog.close();
    reload();
  });
  const saveReceipt = withProofPath(async (path) => download(new Blob([await getText(path)]), `${id}.tlog-proof`));
  // Of the restricted tokens, only a tenant's may read the nodes' keys.
  const canVerify = !access.isAuditOnly || access.tenant;
  const dialog = showDialog(
    "Audit entry",
    { class: "wide" },
    actions(
      button("Close", () => dialog.close(), "main"),
      button("Copy as JSON", () => copy(JSON.stringify(entry))),
      button("Copy link", () => copy(new URL(href, location.href).href)),
      button("Download receipt", saveReceipt),
      canVerify && button("Verify", verify),
      status,
    ),
    proof,
    factList([
      ["Time", h("span", {}, utcTime(timestamp), " (", timeTag(timestamp), ")")],
      ["Id", h("a", { href, title: "Link to this entry" }, h("code", {}, safeText(id, 512)))],
      ...FIELDS.map(([name, label]) => [label, fieldValue(log, name, entry[name], () => dialog.close())]),
    ]),
    valueList(listValues(entry), query, () => dialog.close()),
    Object.keys(entry.details ?? {}).length > 0 && [h("h3", {}, "Details"), jsonBlock(entry.details, "Details")],
    Object.keys(more).length > 0 && [h("h3", {}, "Other fields"), jsonBlock(more, "Other fields")],
  );
}

/** Renders the result of a successful verification. */
function renderProof({ origin, position, size, root, signers, isRedacted, importedMs }) {
  const proven = importedMs ? "the id is" : "the id and the time are";
  const signed = signers.map(({ name, atMs }) => h("div", {}, `${name}, ${utcTime(atMs)}`));
  return [
    h("h3", {}, "Verified"),
    factList([
      ["Log", h("code", {}, origin)],
      ["Entry", `${position} of ${size}`],
      importedMs && ["Imported", `${utcTime(importedMs)}. The entry's own time is not proven.`],
      isRedacted && ["Redacted", `Only ${proven} proven here. tallykeep verify checks the redaction.`],
      ["Root hash", h("code", {}, root)],
      ["Signed by", h("div", {}, signed)],
    ]),
  ];
}

/** Renders the value of a field, with a link to all entries that have the same value. */
function fieldValue(log, name, text, onNavigate) {
  if (text === undefined || text === null) return NONE;
  if (typeof text !== "string") return safeText(text, 512);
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
    if (!one.isFilterable) return [safeText(one.path), safeText(one.text, 512)];
    const label = escapeText(one.path.slice(0, 200));
    const filter = anchor(valueLink(query, one), "filter", label);
    const isShown = columns.includes(one.path);
    const column = anchor(columnLink(query, one.path, !isShown), isShown ? "remove column" : "add column", label);
    return [safeText(one.path), h("span", {}, safeText(one.text, 512), h("span", { class: "links" }, filter, column))];
  });
  const omitted = values.length - rows.length;
  return [
    h("h3", {}, "Fields"),
    factList(rows, { class: "facts values" }),
    omitted > 0 && h("p", { class: "note" }, `The JSON below has ${formatCount(omitted)} more.`),
  ];
}

/** Renders indented JSON. `label` names it for screen readers. */
function jsonBlock(content, label) {
  const indented = JSON.stringify(content, null, 2);
  const text = escapeText(indented.length > INDENTED_CHARACTERS_MAX ? JSON.stringify(content) : indented, true);
  const parts = text.match(TEXT_PART).map((part) => h("span", { class: "part" }, part));
  return h("pre", { tabindex: "0", dir: "ltr", "aria-label": label, role: "region" }, parts);
}
