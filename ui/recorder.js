/** Records this node's `/metrics` and the cluster's `/admin/activity` since the page was opened. */

import { getJson, getText } from "./api.js";
import { Snapshot } from "./metrics.js";
import { poll } from "./poll.js";

const INTERVAL_MS = 2_000;
/** The window over which rates and quantiles are computed. It is shorter just after the page was opened. */
const WINDOW_MS = 10_000;
/** Maximum number of recorded points, which is 15 minutes' worth. */
const POINTS_MAX = 450;

/** Requests from operators, probes and this page have no binding. */
const isFromClient = ({ binding }) => binding !== "";

/** Creates a recording: the `points` for charts, the `latest` and `recent` snapshots, and the last poll's `error`. */
const createRecording = () => ({ points: [], latest: undefined, recent: [], error: undefined });

/** The recording of this node's metrics. */
export const recorded = createRecording();
/** The recording of the whole cluster's checks. */
export const activity = createRecording();

/** Calls `listener` immediately, and after each poll until `signal` is aborted. */
export function listen(listener, signal) {
  document.addEventListener("recorded", listener, { signal });
  listener();
}

/** Records until `signal` is aborted. */
export function start(signal) {
  const readMetrics = async () => new Snapshot(await getText("metrics", { signal }), Date.now());
  const readActivity = async () => ({ ...(await getJson("admin/activity?limit=10", { signal })), atMs: Date.now() });
  keepRecording(recorded, readMetrics, computeRequestPoint, signal);
  keepRecording(activity, readActivity, computeCheckPoint, signal);
}

function keepRecording(recording, read, computePoint, signal) {
  const update = async () => {
    try {
      record(recording, await read(), computePoint);
      recording.error = undefined;
    } catch (error) {
      if (signal.aborted) return;
      recording.error = error;
    }
    document.dispatchEvent(new Event("recorded"));
  };
  Object.assign(recording, createRecording());
  poll(INTERVAL_MS, update, signal);
}

function record(recording, snapshot, computePoint) {
  const { points, recent, latest } = recording;
  // After a pause, such as while the tab was hidden, leave a gap in the line.
  if (latest && snapshot.atMs - latest.atMs > 3 * WINDOW_MS) {
    recent.length = 0;
    points.push({ atMs: latest.atMs + INTERVAL_MS });
  }
  while (recent.length > 1 && snapshot.atMs - recent[1].atMs >= WINDOW_MS) recent.shift();
  recording.latest = snapshot;
  if (recent.length > 0) points.push(computePoint(recent, snapshot));
  recent.push(snapshot);
  if (points.length > POINTS_MAX) points.shift();
}

/** Computes the rates of requests and errors, and the latency quantiles in seconds, since the oldest snapshot. */
function computeRequestPoint([before], now) {
  const statusRate = (is) =>
    now.rate(before, "tallykeep_http_requests_total", (labels) => isFromClient(labels) && is(labels.status));
  const quantile = (q) => now.quantile(before, "tallykeep_http_request_seconds", q, isFromClient);
  return {
    atMs: now.atMs,
    requests: statusRate(() => true),
    errors: statusRate((status) => status >= "400" && status !== "429"),
    p50: quantile(0.5),
    p99: quantile(0.99),
  };
}

/**
 * Adds up the nodes' rates of allowed and denied checks. A node is compared only with its own earlier counts, because
 * the cluster's total jumps whenever a node restarts, disappears or returns.
 */
function computeCheckPoint(recent, now) {
  const earlier = recent.flatMap(({ nodes }) => nodes);
  const point = { atMs: now.atMs, allowed: 0, denied: 0 };
  for (const counts of now.nodes) {
    const before = earlier.find(({ node, startTime }) => node === counts.node && startTime === counts.startTime);
    // Without earlier counts, the node's rate is not known until the next poll.
    if (!before) return { atMs: now.atMs };
    const seconds = (counts.elapsedMs - before.elapsedMs) / 1000;
    for (const name of ["allowed", "denied"]) point[name] += (counts[name] - before[name]) / seconds;
  }
  return point;
}
