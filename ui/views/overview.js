/** The overview: the health findings, the cluster's checks and most denied customers, and this node's requests. */

import { Chart } from "../chart.js";
import { nowMs } from "../clock.js";
import { banner, fill, h, patch, section, tile } from "../dom.js";
import { formatCount, formatDuration, formatLatency, formatRate, safeText } from "../format.js";
import { emptyBox, loadingBox, problemBox } from "../problem.js";
import { activity, listen, recorded } from "../recorder.js";
import { staticTable } from "../table.js";
import { healthFindings, scopeNote } from "../watch.js";
import { customerLink } from "./customer.js";

/** Returns the newest point of a recording, or an empty one if the last poll has failed. */
const currentPoint = ({ points, error }) => (!error && points.at(-1)) || {};

export function mount(container, _route, signal) {
  const hasProblem = () =>
    activity.error || activity.latest?.missingNodes.length > 0 || recorded.error || currentPoint(recorded).errors > 0;
  fill(container, healthFindings(signal, hasProblem), clusterSection(signal), nodeSection(signal));
}

function clusterSection(signal) {
  const lines = { allowed: "Allowed", denied: "Denied" };
  const checks = new Chart(signal, { title: "Checks and reservations", format: formatRate, lines });
  const trouble = h("div", {});
  const tiles = h("dl", { class: "tiles" });
  const ranking = h("div", {});
  listen(() => {
    const { points, latest, error } = activity;
    const now = currentPoint(activity);
    const isPartial = latest?.missingNodes.length > 0;
    const note = isPartial ? "10-second average, incomplete" : "10-second average";
    fill(trouble, error ? problemBox(error) : isPartial && partialBanner(latest));
    patch(tiles, [
      tile("Allowed", formatRate(now.allowed), note),
      tile("Denied", formatRate(now.denied), note),
      tile("Open reservations", formatCount(!recorded.error && recorded.latest?.sum("tallykeep_reservations"))),
    ]);
    checks.update(points);
    patch(ranking, !error && (latest ? mostDenied(latest) : loadingBox()));
  }, signal);
  return section("cluster", "The whole cluster", [trouble, tiles, checks.element, ranking]);
}

function partialBanner({ missingNodes }) {
  const nodes = missingNodes.map((id) => `node ${id}`).join(" and ");
  return banner("warn", "Incomplete.", `The checks and denials of ${nodes}, which did not respond, are missing.`);
}

function mostDenied({ limiters, sinceTime, missingNodes }) {
  const who = missingNodes.length > 0 ? "The included nodes have" : "The cluster has";
  if (limiters.length === 0) return emptyBox(`${who} not denied any checks recently.`);
  return staticTable(`Most denied in the last ${formatDuration(nowMs() - sinceTime)}`, limiters, [
    { title: "Identifier", cell: customerLink },
    { title: "Limiter", cell: (row) => safeText(row.name ?? row.id) },
    { title: "Outcome", cell: (row) => (row.wouldDeny ? "Allowed, but a soft limit would deny" : "Denied") },
    { title: "Denials (estimated)", kind: "number", cell: (row) => formatCount(row.denied) },
  ]);
}

function nodeSection(signal) {
  const requests = new Chart(signal, {
    title: "Requests",
    format: formatRate,
    lines: { requests: "All", errors: "Errors" },
  });
  const latency = new Chart(signal, {
    title: "Latency",
    format: formatLatency,
    minTop: 0.001,
    lines: { p50: "Median", p99: "99th percentile" },
  });
  const trouble = h("div", {});
  const tiles = h("dl", { class: "tiles" });
  listen(() => {
    const now = currentPoint(recorded);
    fill(trouble, recorded.error && problemBox(recorded.error));
    patch(tiles, [
      tile("Requests", formatRate(now.requests), "A batch is one request"),
      tile("Errors", formatRate(now.errors), "4xx and 5xx, except 429", now.errors > 0 && "warn"),
      tile("Median latency", formatLatency(now.p50)),
    ]);
    requests.update(recorded.points);
    latency.update(recorded.points);
  }, signal);
  const charts = h("div", { class: "charts" }, requests.element, latency.element);
  return section("node", "This node only", [scopeNote(signal), trouble, tiles, charts]);
}
