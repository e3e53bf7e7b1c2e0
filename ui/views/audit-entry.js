/** A complete audit entry. */

import { facts, fill, h } from "../dom.js";
import { NONE, foreign, time, visible, absolute } from "../format.js";
import { problemBox } from "../problem.js";
import { prove } from "../proof.js";
import { link } from "../router.js";

const KNOWN = ["id", "timestamp", "type", "action", "userId", "ip", "tenant", "details"];
/** The fields that a search can filter by. */
const FIELDS = [
  ["type", "Type"],
  ["action", "Action"],
  ["userId", "User"],
  ["ip", "IP"],
  ["tenant", "Tenant"],
];

/** Shows an entry in a dialog. */
export function showEntry(entry) {
  const more = Object.fromEntries(Object.entries(entry).filter(([name]) => !KNOWN.includes(name)));
  const said = h("span", { role: "status", class: "muted" });
  const copy = async () => {
    try {
      await navigator.clipboard.writeText(JSON.stringify(entry));
      said.textContent = "Copied.";
    } catch {
      said.textContent = "The browser does not let the page copy: select the text instead.";
    }
  };
  const proof = h("div", { role: "status" });
  const verify = async () => {
    try {
      fill(proof, proven(await prove(entry)));
    } catch (error) {
      fill(proof, problemBox(error));
    }
  };
  const dialog = h(
    "dialog",
    { class: "wide", "aria-labelledby": "entry-title", onclose: () => dialog.remove() },
    h("h2", { id: "entry-title" }, "Audit entry"),
    facts([
      ["Time", h("span", {}, absolute(entry.timestamp), " (", time(entry.timestamp), ")")],
      ["Id", h("code", {}, visible(entry.id))],
      ...FIELDS.map(([name, label]) => [label, value(name, entry[name], () => dialog.close())]),
    ]),
    h("h3", {}, "Details"),
    json(entry.details, "Details"),
    Object.keys(more).length > 0 && [h("h3", {}, "Further members"), json(more, "Further members")],
    proof,
    h(
      "div",
      { class: "actions" },
      h("button", { type: "button", class: "main", onclick: () => dialog.close() }, "Close"),
      h("button", { type: "button", onclick: copy }, "Copy as JSON"),
      h("button", { type: "button", onclick: verify }, "Verify"),
      said,
    ),
  );
  document.body.append(dialog);
  dialog.showModal();
}

/** What a proof has shown. */
function proven({ origin, place, size, root, signers, isRedacted, importedMs }) {
  const signed = signers.map(({ name, atMs }) => h("div", {}, `${name}, ${absolute(atMs)}`));
  return [
    h("h3", {}, "Proven"),
    facts([
      ["Log", h("code", {}, origin)],
      ["Entry", `${place} of ${size}`],
      ...(importedMs ? [["Imported", `${absolute(importedMs)}. The entry's own time is not proven.`]] : []),
      ...(isRedacted
        ? [["Redacted", "Only the id and the time are proven here. tallykeep verify checks the redaction."]]
        : []),
      ["Root", h("code", {}, root)],
      ["Signed by", h("div", {}, signed)],
    ]),
  ];
}

/** A value, with a link to all entries that have it. */
function value(name, text, leave) {
  if (text === undefined || text === null) return NONE;
  return h(
    "span",
    {},
    foreign(text, 512),
    " ",
    h(
      "a",
      { href: link(["audit"], { [name]: text, range: "all" }), onclick: leave },
      "find all",
      h("span", { class: "unseen" }, ` entries with this ${name}`),
    ),
  );
}

/** Indented JSON. `label` names it for screen readers. */
export function json(content, label) {
  const text = visible(JSON.stringify(content, null, 2) ?? NONE, true);
  return h("pre", { tabindex: "0", dir: "ltr", "aria-label": label, role: "region" }, text);
}
