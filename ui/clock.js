// @ts-check
/** The cluster's clock. All times in the data are on that clock, and the browser's may differ by minutes. */

let offsetMs = 0;

/** Returns the cluster's current time, in ms since the Unix epoch. */
export const nowMs = () => Date.now() + offsetMs;

/**
 * Sets the clock to the time in a response. It is then behind by the time that the response took to arrive.
 * @param {number} nodeMs
 */
export function setClock(nodeMs) {
  offsetMs = nodeMs - Date.now();
}
