/** Exports the matching audit entries to a file. */

import { request } from "../api.js";
import { fill, h } from "../dom.js";
import { formatBytes } from "../format.js";
import { problemBox } from "../problem.js";
import { logPath } from "./audit-filter.js";

/**
 * Creates a button that saves the entries matching `query()` as CSV. It uses `fetch`, because a link cannot send the
 * token.
 */
export function exportButton(log, query) {
  let running;
  const status = h("div", { class: "status", role: "status" });
  const button = h("button", { type: "button", onclick: () => (running ? running.abort() : save()) }, "Export CSV");

  async function save() {
    running = new AbortController();
    fill(button, "Cancel the export");
    try {
      const { details, ...filter } = query();
      const path = await logPath(log, "export", { ...filter, details: JSON.stringify(details), format: "csv" });
      const response = await request(path, { signal: running.signal, timeoutMs: 0 });
      const pieces = [];
      let length = 0;
      for (const reader = response.body.getReader(); ; ) {
        const { done, value } = await reader.read();
        if (done) break;
        pieces.push(value);
        length += value.length;
        fill(status, `${formatBytes(length)} so far…`);
      }
      const timestamp = new Date().toISOString().slice(0, 19).replaceAll(":", "");
      download(new Blob(pieces, { type: "text/csv" }), `audit-${timestamp}.csv`);
      fill(status, `Exported ${formatBytes(length)}.`);
    } catch (error) {
      // An interrupted response has no problem details.
      const interrupted = { title: "Export interrupted", detail: "Nothing was saved. Try again." };
      if (running.signal.aborted) fill(status, "The export was cancelled; nothing was saved.");
      else fill(status, problemBox(error.status === undefined ? interrupted : error));
    } finally {
      running = undefined;
      fill(button, "Export CSV");
    }
  }

  return { button, status };
}

function download(blob, name) {
  const url = URL.createObjectURL(blob);
  const anchor = document.createElement("a");
  anchor.href = url;
  anchor.download = name;
  anchor.click();
  // The browser has started the download by then.
  setTimeout(() => URL.revokeObjectURL(url), 60_000);
}
