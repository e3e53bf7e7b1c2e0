// @ts-check
/**
 * Signing out. A page cannot reach what the browser stores for another node, so a token never stays behind on a node
 * that the user has left. Nor can it delete entries of the history, so it empties them when the user returns to them.
 */

import { link, parseHash } from "./router.js";
import * as token from "./token.js";

/** The key of the number of times that this tab has signed out. Each entry of the history records that number. */
const KEY = "tallykeep-sign-outs";

const otherTabs = new BroadcastChannel("sign-out");

const countSignOuts = () => Number(sessionStorage.getItem(KEY));

/** Removes the search from the current entry of the history, if the user has signed out since it was made. */
function clearEndedSearch() {
  const signOuts = countSignOuts();
  const hasEnded = history.state !== null && history.state.signOuts !== signOuts;
  if (hasEnded) history.replaceState({ signOuts }, "", link([parseHash(location.hash).view]));
  else history.replaceState({ ...history.state, signOuts }, "");
}

function signOutOfTab() {
  if (!token.current()) return;
  sessionStorage.setItem(KEY, String(countSignOuts() + 1));
  clearEndedSearch();
  token.store(undefined);
}

/** Signs out of this node, in all tabs. */
export function signOut() {
  otherTabs.postMessage(null);
  signOutOfTab();
}

/**
 * Signs out, and opens the current view on another node.
 * @param {string} address the node's client address
 */
export function switchNode(address) {
  const url = `${location.protocol}//${address}/ui${location.hash}`;
  signOut();
  location.assign(url);
}

/** Makes the tab sign out when another tab does, or when the user leaves the page. Only a reload keeps the token. */
export function installSignOut() {
  otherTabs.addEventListener("message", signOutOfTab);
  window.addEventListener("hashchange", clearEndedSearch);
  window.addEventListener("pagehide", ({ persisted }) => persisted && signOutOfTab());
  // A page that the browser does not cache cannot tell whether it is left or reloaded. Its successor can.
  const [arrival] = /** @type {PerformanceNavigationTiming[]} */ (performance.getEntriesByType("navigation"));
  if (arrival?.type !== "reload") signOutOfTab();
  clearEndedSearch();
}
