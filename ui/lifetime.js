// @ts-check
/**
 * The two lifetimes of the page. A session lasts as long as its token, and a view until the user leaves it or the
 * session ends. Reads, downloads and dialogs end with the view that began them.
 */

let session = new AbortController();
let view = new AbortController();

export const sessionSignal = () => session.signal;
export const viewSignal = () => view.signal;

export function endView() {
  view.abort();
  view = new AbortController();
}

export function endSession() {
  endView();
  session.abort();
  session = new AbortController();
}
