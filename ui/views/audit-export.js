/** Exports the matching audit entries to a file. */

import { request, toError } from "../api.js";
import { button, download, fill, h, readForm, showDialog } from "../dom.js";
import { formatBytes } from "../format.js";
import { describeGap } from "../list.js";
import { problemBox } from "../problem.js";
import { logPath } from "./audit-filter.js";

/** Maximum length of the last line of a failed export, in which the node says why it failed. */
const ERROR_BYTES_MAX = 1024;

/** Converts the filters of `/query` to the parameters of `/export`. */
function toParameters({ details, exclude, ...filter }) {
  const excluded = Object.entries(exclude ? toParameters(exclude) : {});
  const exclusions = Object.fromEntries(excluded.map(([name, values]) => [`exclude.${name}`, values]));
  return { ...filter, details: JSON.stringify(details), ...exclusions };
}

function readGap({ headers }) {
  const readTime = (name) => (headers.has(name) ? Number(headers.get(name)) : undefined);
  return { archivedUntil: readTime("X-Archived-Until"), expiredUntil: readTime("X-Expired-Until") };
}

/** Reads a whole export into a blob, and calls `onProgress` with the number of bytes so far. */
async function readBody(response, onProgress) {
  const pieces = [];
  let length = 0;
  try {
    for (const reader = response.body.getReader(); ; ) {
      const { done, value } = await reader.read();
      if (done) return new Blob(pieces, { type: "text/csv" });
      pieces.push(value);
      length += value.length;
      onProgress(length);
    }
  } catch {
    const end = await new Blob(pieces).slice(-ERROR_BYTES_MAX).text();
    const detail = /\nerror: ([^\n]*)$/.exec(end)?.[1] ?? "The response ended early. Try again.";
    throw toError({ title: "Export interrupted", detail });
  }
}

/**
 * Creates a button that saves entries as CSV, and reports in the element `status`. `toQuery` converts the values that
 * `form` shows at the click to the filters of `/query`. The button uses `fetch`, because a link cannot send the token,
 * and would keep the beginning of a failed export.
 */
export function exportButton(label, form, toQuery, status) {
  let running;
  const element = button(label, () => (running ? running.abort() : form.reportValidity() && save()));

  async function save() {
    running = new AbortController();
    const { signal } = running;
    fill(element, "Cancel the export");
    fill(status, "Exporting…");
    try {
      const values = readForm(form);
      // Without a byte order mark, Excel misreads all characters outside ASCII.
      const parameters = { ...toParameters(toQuery(values)), format: "csv", csvBom: true };
      const path = await logPath(values.binding, "export", parameters);
      const response = await request(path, { signal, timeoutMs: 0 });
      const blob = await readBody(response, (length) => fill(status, `${formatBytes(length)} so far…`));
      const gap = describeGap(readGap(response));
      const timestamp = new Date().toISOString().slice(0, 19).replaceAll(":", "");
      // The name warns those who receive the file without seeing the page.
      download(blob, `audit-${timestamp}${gap && "-incomplete"}.csv`);
      fill(status, `Exported ${formatBytes(blob.size)}.`, gap && ` The file is incomplete. ${gap}`);
    } catch (error) {
      if (signal.aborted) fill(status, "The export was cancelled; nothing was saved.");
      else fill(status, problemBox(error, undefined, h("p", {}, "Nothing was saved.")));
      // The user may have left the view during a long export.
      if (!status.isConnected) {
        const close = button("Close", () => dialog.close());
        const dialog = showDialog("Export", {}, status, close);
      }
    } finally {
      running = undefined;
      fill(element, label);
    }
  }

  return element;
}
