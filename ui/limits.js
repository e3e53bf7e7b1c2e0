/**
 * Parses and formats limits in the command line's syntax: `[NAME=]REQUESTS/WINDOW[,ALGORITHM][,OPTION…]`, separated by
 * spaces.
 */

const ALGORITHMS = ["fixed-window", "sliding-window", "token-bucket", "concurrency"];
const PERIODS = ["day", "week", "month", "year"];
const OPTIONS = ["burst=N", "timezone=ZONE", "anchor=DAY|TIME", "metered", "alert=N%", ...ALGORITHMS];
/** A whole second in RFC 3339. Without the offset, the browser would assume the user's time zone. */
const TIME = /^\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(Z|[+-]\d\d:\d\d)$/;
/** The units in which windows are formatted, with their lengths in milliseconds. */
const UNITS = { day: 86_400_000, h: 3_600_000, m: 60_000, s: 1_000, ms: 1 };
/** All units that the parser accepts. The command line prints long windows in months and years of average length. */
const KNOWN_UNITS = {
  ...UNITS,
  d: 86_400_000,
  days: 86_400_000,
  min: 60_000,
  month: 2_630_016_000,
  months: 2_630_016_000,
  year: 31_557_600_000,
};

/** Parses a list of limits. The node validates whether the options of each limit are compatible. */
export function parseLimits(text) {
  return text.trim().split(/\s+/).map(parseLimit);
}

export function formatLimits(limits) {
  return limits.map(formatLimit).join(" ") || "unlimited";
}

/** Formats a policy or an exception. */
export function formatRule({ limits, blocked, unlimited, shadow, billingPeriod: period }) {
  const terms = blocked ? "blocked" : (limits || unlimited) && formatLimits(limits ?? []);
  const options = period && [period.timeZone && `timezone=${period.timeZone}`, formatAnchor(period)];
  const billing = period && `(billing period: ${options.filter(Boolean).join(",") || "that of each limit"})`;
  return [terms, billing, shadow && "(shadow)"].filter(Boolean).join(" ");
}

const formatAnchor = ({ anchorTime: ms }) =>
  Number.isInteger(ms) && `anchor=${new Date(ms).toISOString().replace(".000", "")}`;

function parseLimit(text) {
  const [rate, ...options] = text.split(",");
  const [, name, requests, window] = /^(?:([^=]+)=)?(\d+)(?:\/(.+))?$/.exec(rate) ?? [];
  if (!requests || (!window && !options.includes("concurrency"))) {
    throw new Error(`${text}: expected requests and a window, such as 100/60s or day=1000/24h`);
  }
  const limit = { name, requests: Number(requests) };
  if (PERIODS.includes(window)) limit.period = window;
  else if (window) limit.windowMs = parseWindow(window);
  const alerts = [];
  for (const option of options) {
    const [key, value] = option.split("=");
    if (key === "burst" && /^\d+$/.test(value)) limit.burst = Number(value);
    else if (key === "timezone" && value) limit.timeZone = value;
    else if (key === "anchor" && /^\d+$/.test(value)) limit.anchorDay = Number(value);
    else if (key === "anchor" && TIME.test(value) && Date.parse(value) >= 0) limit.anchorTime = Date.parse(value);
    else if (key === "alert" && /^\d+%$/.test(value)) alerts.push(Number.parseInt(value, 10));
    else if (option === "metered") limit.metered = true;
    else if (ALGORITHMS.includes(option)) limit.algorithm = option;
    else throw new Error(`${option || text}: expected one of ${OPTIONS.join(", ")}`);
  }
  return alerts.length > 0 ? { ...limit, alertPercents: alerts } : limit;
}

function formatLimit(limit) {
  const { name, requests, windowMs, period, timeZone, algorithm, burst, anchorDay, metered, alertPercents } = limit;
  const window = period ?? (windowMs && formatWindow(windowMs));
  const parts = [
    `${name === null ? "" : `${name}=`}${requests}${window ? `/${window}` : ""}`,
    algorithm !== ALGORITHMS[0] && algorithm,
    timeZone && `timezone=${timeZone}`,
    burst && `burst=${burst}`,
    anchorDay && `anchor=${anchorDay}`,
    formatAnchor(limit),
    metered && "metered",
    ...(alertPercents ?? []).map((percent) => `alert=${percent}%`),
  ];
  return parts.filter(Boolean).join(",");
}

/** Parses a duration such as `1h30m` to milliseconds. */
function parseWindow(text) {
  const parts = /^(\d+[a-z]+)+$/.test(text) ? [...text.matchAll(/(\d+)([a-z]+)/g)] : [];
  const ms = parts.reduce((sum, [, number, unit]) => sum + number * KNOWN_UNITS[unit], 0);
  if (!(ms > 0))
    throw new Error(`${text}: expected a window such as 1500ms, 60s, 1h30m or 7days, or day, week, month or year`);
  return ms;
}

function formatWindow(ms) {
  let text = "";
  for (const [unit, length] of Object.entries(UNITS)) {
    const number = Math.floor(ms / length);
    if (number > 0) text += `${number}${unit}${unit === "day" && number > 1 ? "s" : ""}`;
    ms %= length;
  }
  return text;
}
