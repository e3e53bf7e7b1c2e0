/** Records this node's `/metrics` since the page was opened. */

import { request } from "./api.js";
import { Snapshot } from "./metrics.js";
import { poll } from "./poll.js";

const INTERVAL_MS = 2_000;
/** The window over which rates and quantiles are computed. It is shorter just after the page was opened. */
const WINDOW_MS = 10_000;
/** Maximum number of recorded points, which is an hour's worth. */
const POINTS_MAX = 1_800;

/**
 * The key for all client requests together. Requests from operators, probes and this page have no binding, and are
 * excluded.
 */
export const ALL = "all";
const isFromClient = ({ binding }) => binding !== "";

/**
 * The recording: `points` for charts, the snapshots `latest` and `before` for tiles, and the `error` of the last poll.
 */
export const recorded = { points: [], latest: undefined, before: undefined, error: undefined };

let window_ = [];
const listeners = new Set();

/** Calls `listener()` after each poll until `signal` is aborted, and immediately if a poll has finished. */
export function listen(listener, signal) {
  listeners.add(listener);
  if (recorded.latest || recorded.error) listener();
  signal?.addEventListener("abort", () => listeners.delete(listener));
}

export function start() {
  poll(INTERVAL_MS, async (signal) => {
    try {
      const text = await (await request("metrics", { signal })).text();
      record(new Snapshot(text, Date.now()));
      recorded.error = undefined;
    } catch (error) {
      if (signal.aborted) return;
      recorded.error = error;
    }
    for (const listener of listeners) listener();
  });
}

function record(snapshot) {
  const last = window_.at(-1);
  // After a pause, such as while the tab was hidden, leave a gap in the line.
  if (last && snapshot.atMs - last.atMs > 3 * WINDOW_MS) {
    window_ = [];
    recorded.points.push({ atMs: last.atMs + INTERVAL_MS });
  }
  while (window_.length > 1 && snapshot.atMs - window_[1].atMs >= WINDOW_MS) window_.shift();
  recorded.latest = snapshot;
  recorded.before = window_[0];
  window_.push(snapshot);
  if (!recorded.before) return;
  recorded.points.push(computePoint(recorded.before, snapshot));
  if (recorded.points.length > POINTS_MAX) recorded.points.shift();
}

function computePoint(before, now) {
  const endpoints = new Map([[ALL, computeTraffic(before, now, isFromClient)]]);
  for (const { labels } of now.findSamples("tallykeep_http_request_seconds_count", isFromClient)) {
    const { binding, endpoint } = labels;
    const where = (other) => other.binding === binding && other.endpoint === endpoint;
    endpoints.set(`${binding} ${endpoint}`, computeTraffic(before, now, where));
  }
  const p99 = (name) => now.quantile(before, name, 0.99);
  return {
    atMs: now.atMs,
    endpoints,
    queue: p99("tallykeep_proposal_queue_seconds"),
    sync: p99("tallykeep_log_sync_seconds"),
    batch: p99("tallykeep_batch_seconds"),
    apply: p99("tallykeep_apply_seconds"),
    windows: now.rate(before, "tallykeep_alarm_windows_total"),
    removed: now.rate(before, "tallykeep_alarm_entries_total"),
    resident: now.sum("process_resident_memory_bytes"),
    memtables: now.sum("tallykeep_rocksdb_memtable_bytes"),
    cache: now.sum("tallykeep_rocksdb_block_cache_bytes"),
    state: now.sum("tallykeep_state_bytes"),
  };
}

/** Computes the request rates by outcome, and the latency quantiles in seconds, between two snapshots. */
export function computeTraffic(before, now, where) {
  const statusRate = (is) =>
    now.rate(before, "tallykeep_http_requests_total", (labels) => where(labels) && is(labels.status));
  const quantile = (q) => now.quantile(before, "tallykeep_http_request_seconds", q, where);
  return {
    requests: statusRate(() => true),
    denied: statusRate((status) => status === "429"),
    errors: statusRate((status) => status >= "400" && status !== "429"),
    p50: quantile(0.5),
    p90: quantile(0.9),
    p99: quantile(0.99),
  };
}
