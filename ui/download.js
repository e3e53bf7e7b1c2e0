// @ts-check
/** Saves the node's CSV exports as files. */

import { request, toError } from "./api.js";
import { showNotice } from "./change.js";
import { banner, button, download, fill, h } from "./dom.js";
import { formatBytes } from "./format.js";
import { viewSignal } from "./lifetime.js";
import { describeGap, readGap } from "./list.js";
import { problemBox } from "./problem.js";

/** Maximum length of the line of column names, and of the last line of a failed export, which says why it failed. */
const LINE_BYTES_MAX = 1024;

/**
 * Reads a whole export into a blob.
 * @param {Response} response
 * @param {(bytes: number) => void} onProgress
 */
async function readBody(response, onProgress) {
  // Without a byte order mark, Excel misreads all characters outside ASCII.
  const pieces = [new TextEncoder().encode("\ufeff")];
  let length = 0;
  try {
    for (const reader = /** @type {ReadableStream} */ (response.body).getReader(); ; ) {
      const { done, value } = await reader.read();
      if (done) return new Blob(pieces, { type: "text/csv" });
      pieces.push(value);
      length += value.length;
      onProgress(length);
    }
  } catch {
    const end = await new Blob(pieces).slice(-LINE_BYTES_MAX).text();
    const detail = /\nerror: ([^\n]*)$/.exec(end)?.[1] ?? "The response ended early. Try again.";
    throw toError({ title: "Export interrupted", detail });
  }
}

/**
 * Creates a button that saves an export. It uses `fetch`, because a link cannot send the token, and would keep the
 * beginning of a failed export.
 * @param {string} label
 * @param {Element} status shows the progress and the result
 * @param {() => Promise<{ path: string, name: string }>} locate returns the export's path, and the stem of its file name
 */
export function downloadButton(label, status, locate) {
  // The second click of a double click must not save the file again.
  const element = button(label, (/** @type {MouseEvent} */ event) => event.detail > 1 || save());

  async function save() {
    const cancelled = new AbortController();
    const signal = AbortSignal.any([cancelled.signal, viewSignal()]);
    const progress = h("span", {}, "Exporting…");
    fill(
      status,
      progress,
      " ",
      button("Cancel the export", () => cancelled.abort()),
    );
    element.disabled = true;
    try {
      const { path, name } = await locate();
      const response = await request(path, { signal, timeoutMs: 0 });
      const blob = await readBody(response, (length) => fill(progress, `${formatBytes(length)} so far…`));
      const hasRows = /\n./.test(await blob.slice(0, LINE_BYTES_MAX).text());
      signal.throwIfAborted();
      const gap = describeGap(readGap(response));
      if (!hasRows) return fill(status, `Nothing matches, so no file was saved. ${gap}`);
      // The name warns those who receive the file without seeing the page.
      download(blob, `${name}${gap && "-incomplete"}.csv`);
      fill(status, `Exported ${formatBytes(blob.size)}.`, gap && ` The file is incomplete. ${gap}`);
    } catch (error) {
      if (!signal.aborted) return fill(status, problemBox(error, undefined, h("p", {}, "Nothing was saved.")));
      const notice = banner("neutral", "The export was cancelled.", "Nothing was saved.");
      if (status.isConnected) fill(status, notice);
      else showNotice(notice);
    } finally {
      element.disabled = false;
    }
  }

  return element;
}
