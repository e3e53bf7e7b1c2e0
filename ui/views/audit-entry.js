/** The dialog that shows a complete audit entry. */

import { actions, button, factList, fill, h, showDialog } from "../dom.js";
import { NONE, safeText, timeTag, escapeText, utcTime } from "../format.js";
import { problemBox } from "../problem.js";
import { verifyEntry } from "../proof.js";
import { link } from "../router.js";
import { FIELDS, logPath } from "./audit-filter.js";

const STANDARD_FIELDS = ["id", "timestamp", "details", ...FIELDS.map(([name]) => name)];

/** Shows an entry in a dialog. */
export function showEntry(entry, log) {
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
    h("h3", {}, "Details"),
    jsonBlock(entry.details, "Details"),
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

/** Renders indented JSON. `label` names it for screen readers. */
function jsonBlock(content, label) {
  const text = escapeText(JSON.stringify(content, null, 2) ?? NONE, true);
  return h("pre", { tabindex: "0", dir: "ltr", "aria-label": label, role: "region" }, text);
}
