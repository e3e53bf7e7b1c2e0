/** A histogram of the matching audit entries over time. */

import { nextPage, postJson, readPages } from "../api.js";
import { Chart } from "../chart.js";
import { nowMs } from "../clock.js";
import { fill } from "../dom.js";
import { formatCount, dateLabel, formatDuration } from "../format.js";
import { logPath } from "./audit-filter.js";

const BARS_MAX = 100;
const HEIGHT_PX = 92;
const DAY_MS = 86_400_000;
const INTERVALS_MS = [1, 10, 60, 300, 900, 3_600, 10_800, 21_600].map((seconds) => seconds * 1000);

/**
 * Fills `element` with a histogram of the entries that match `filter`, if there are any. Dragging over it calls
 * `onSelect(startTime, endTime)`. `signal` cancels it.
 */
export async function showHistogram(element, log, filter, onSelect, signal) {
  const post = (route, fields) => async (cursor) =>
    postJson(await logPath(log, route), { ...filter, ...fields, cursor }, { signal });
  const oldest = () => nextPage("entries", undefined, post("query", { order: "asc", limit: 1 }));
  const first = filter.startTime === undefined ? await oldest() : undefined;
  const startTime = filter.startTime ?? first.entries[0]?.timestamp;
  const endTime = filter.endTime ?? nowMs();
  if (!(startTime <= endTime)) return fill(element);
  const leastMs = (endTime - startTime) / BARS_MAX;
  const intervalMs = INTERVALS_MS.find((ms) => ms >= leastMs) ?? Math.ceil(leastMs / DAY_MS) * DAY_MS;
  const counted = await readPages("counts", undefined, post("count", { intervalMs }), Infinity);
  const { counts, cursor } = counted;
  if (counts.length === 0 && !cursor) return fill(element);
  // After an import, a day's first entry need not be its oldest.
  const oldestTime = counts.reduce((oldest, one) => Math.min(oldest, one.time), Infinity);
  if (oldestTime + intervalMs <= startTime) {
    return showHistogram(element, log, { ...filter, startTime: oldestTime }, onSelect, signal);
  }

  const { archivedUntil = -1, expiredUntil = -1 } = first ?? counted;
  const missingUntil = Math.max(archivedUntil, expiredUntil);
  const bars = new Map();
  for (let ms = startTime - (startTime % intervalMs); ms <= endTime; ms += intervalMs) {
    bars.set(ms, ms <= missingUntil ? null : 0);
  }
  // An interval can span several pages.
  for (const one of counts) bars.set(one.time, (bars.get(one.time) ?? 0) + one.count);
  const total = formatCount(counts.reduce((sum, one) => sum + one.count, 0));
  const points = [...bars].sort(([one], [other]) => one - other).map(([ms, entries]) => ({ ms, entries }));
  const scope = missingUntil < 0 ? "in total" : "still in the cluster";
  const chart = new Chart(signal, {
    title: "Entries over time",
    note: cursor
      ? `Incomplete: counting has stopped at ${total}. Choose a shorter range.`
      : `${total} ${scope}. Each bar is ${formatDuration(intervalMs)}. Drag to select a time (UTC).`,
    format: formatCount,
    lines: { entries: "Entries" },
    barLabel: ({ ms }) => dateLabel(ms, intervalMs),
    heightPx: HEIGHT_PX,
    shade: {
      bars: (missingUntil - points[0].ms) / intervalMs,
      label: expiredUntil > archivedUntil ? "Expired" : "Archived",
    },
    onSelect: (from, to) => onSelect(points[from].ms, points[to].ms + intervalMs - 1),
  });
  fill(element, chart.element);
  chart.update(points);
}
