// @ts-check
/** Keeps a customer's card up to date, because time and other users change what it shows. */

import { banner, fill, h } from "../dom.js";
import { toSentence } from "../format.js";
import { schedule } from "../load.js";
import { poll } from "../poll.js";
import { customerCard } from "./customer-card.js";

/** @typedef {{ rule: object, limiter: object, credits: object[], periods: object[] }} Card */

const INTERVAL_MS = 3_000;

/** @param {Card} card */
const serialize = ({ rule, limiter, credits }) => JSON.stringify([rule, { ...limiter, now: undefined }, credits]);

/**
 * Replaces a card, and keeps its unfolded parts and the focus.
 * @param {Element} old
 * @param {Element} card
 */
function replaceCard(old, card) {
  const focused = old.contains(document.activeElement) && document.activeElement?.textContent;
  const oldParts = old.querySelectorAll("details");
  for (const [index, part] of card.querySelectorAll("details").entries()) part.open = oldParts[index]?.open;
  old.replaceWith(card);
  const controls = /** @type {HTMLElement[]} */ ([...card.querySelectorAll("a, button, summary")]);
  controls.find(({ textContent }) => textContent === focused)?.focus({ preventScroll: true });
}

/**
 * Renders a card, and redraws it whenever its data changes, until `signal` is aborted.
 * @param {Card & { readState: () => Promise<Card>, readPeriods: () => Promise<object[]> }} found
 * @param {AbortSignal} signal
 */
export function liveCard(found, signal) {
  let shown = serialize(found);
  let drawn = new AbortController();
  let card = customerCard(found, AbortSignal.any([drawn.signal, signal]));
  const trouble = h("div");

  async function refresh() {
    const state = await found.readState();
    if (serialize(state) === shown) return;
    // Listing the periods is a scan, so it waits for a change.
    const periods = await found.readPeriods();
    drawn.abort();
    drawn = new AbortController();
    const next = customerCard({ ...state, periods }, AbortSignal.any([drawn.signal, signal]));
    replaceCard(card, next);
    [card, shown] = [next, serialize(state)];
  }
  const update = () =>
    refresh().then(
      () => fill(trouble),
      (error) => signal.aborted || fill(trouble, banner("warn", "Out of date.", toSentence(error.message))),
    );
  schedule(INTERVAL_MS, signal, () => poll(INTERVAL_MS, update, signal));
  return h("div", { class: "list" }, trouble, card);
}
