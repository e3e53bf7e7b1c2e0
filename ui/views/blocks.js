// @ts-check
/** The customers who are blocked, under all types. */

import { getJson, withQuery } from "../api.js";
import { button, fill, h } from "../dom.js";
import { safeText, utcSecond } from "../format.js";
import { pagedList } from "../list.js";
import { customerLink } from "./customer.js";
import { confirmUnblock, policyPath } from "./policy-change.js";

/** @typedef {{ binding: string, type: string, identifiers?: number, blocks?: number }} Type */
/** @typedef {Type & { identifier: string, block: { expiresTime: number | null } }} Block */
/** @typedef {{ types: Type[], cursor?: string }} Cursor The types that remain, and the position in the first. */

/** @returns {Promise<Type[]>} the types under which a customer has terms */
async function listTypes() {
  const { policies, typesWithoutPolicy = [] } = await getJson("admin/policies");
  return [...typesWithoutPolicy, ...policies].filter((one) => one.binding !== null && (one.blocks || one.identifiers));
}

/** @param {Cursor} [position] */
async function readBlocks(position) {
  const { types, cursor } = position ?? { types: await listTypes() };
  const [first, ...rest] = types;
  if (!first) return { rows: [] };
  /** @type {{ identifiers: Block[], cursor?: string }} */
  const page = await getJson(withQuery(policyPath(first, "terms"), { binding: first.binding, cursor }));
  const rows = page.identifiers.filter(({ block }) => block).map((one) => ({ ...first, ...one }));
  return { rows, cursor: page.cursor ? { types, cursor: page.cursor } : rest.length > 0 && { types: rest } };
}

/**
 * @param {Element} container
 * @param {unknown} _route
 * @param {AbortSignal} signal
 */
export function mount(container, _route, signal) {
  const noPolicy = "No policy: only checks of exactly this type are denied.";
  /** @type {{ title: string, kind?: string, cell: (row: Block) => unknown }[]} */
  const columns = [
    { title: "Identifier", cell: (row) => customerLink({ ...row, name: undefined, id: undefined }) },
    { title: "Type", cell: (row) => [safeText(row.type), row.blocks && h("div", { class: "note" }, noPolicy)] },
    { title: "Binding", kind: "code", cell: (row) => row.binding },
    { title: "Until", cell: ({ block }) => (block.expiresTime ? utcSecond(block.expiresTime) : "no end") },
    { title: "Actions", cell: (row) => button("Unblock…", () => confirmUnblock(row)) },
  ];
  const key = (/** @type {Block} */ row) => row;
  const expiryTime = (/** @type {Block} */ row) => row.block.expiresTime;
  const texts = { caption: "Blocks", none: "No customer is blocked." };
  fill(container, pagedList({ signal, read: readBlocks, key, columns, expiryTime, ...texts }));
}
