/** Describes limits, policies and exceptions in words. */

import { formatCount, utcSecond } from "./format.js";

export const UNITS_MS = { day: 86_400_000, hour: 3_600_000, minute: 60_000, second: 1_000, millisecond: 1 };
export const PERIODS = ["day", "week", "month", "year"];
const WEEKDAYS = ["Monday", "Tuesday", "Wednesday", "Thursday", "Friday", "Saturday", "Sunday"];
/** The units of the command line's syntax, in which months and years have their average lengths. */
const SYNTAX_UNITS_MS = { ms: 1, s: 1e3, m: 6e4, h: 36e5, day: 864e5, month: 2_630_016e3, year: 31_557_600e3 };
/** A limit in the command line's syntax, within a text. The groups are its name and the rest. */
const SYNTAX = /(?<!\S)(?:(\S+?)=)?(\d+(?:\/(?:\d+[a-z]|day|week|month|year)|,concurrency)[^\s;]*)/g;

/** Returns a window as `[number, unit]`, in the largest unit that divides it. */
export function splitWindow(ms) {
  const [unit, unitMs] = Object.entries(UNITS_MS).find(([, unitMs]) => ms % unitMs === 0);
  return [ms / unitMs, unit];
}

function describeWindow({ period, windowMs }) {
  if (period) return `per calendar ${period}`;
  if (!windowMs) return "at a time";
  const [number, unit] = splitWindow(windowMs);
  return number === 1 ? `per ${unit}` : `per ${formatCount(number)} ${unit}s`;
}

/** Describes the name and rate of a limit: `tokens: 1,000 per 15 minutes`. */
export function describeRate(limit) {
  return `${limit.name ? `${limit.name}: ` : ""}${formatCount(limit.requests)} ${describeWindow(limit)}`;
}

/** Describes the options of a limit or of a billing period: `metered, alerts at 80%`. */
export function describeOptions({ algorithm, burst, period, anchorDay, anchorTime, timeZone, metered, alertPercents }) {
  const options = [
    { "sliding-window": "sliding window", "token-bucket": "token bucket" }[algorithm],
    burst && `bursts of up to ${formatCount(burst)}`,
    anchorDay && `starts on ${period === "week" ? WEEKDAYS[anchorDay - 1] : `day ${anchorDay}`}`,
    Number.isInteger(anchorTime) && `anchored at ${utcSecond(anchorTime)}`,
    timeZone && `${timeZone} time`,
    metered && "metered",
    alertPercents?.length && `alerts at ${alertPercents.join("% and ")}%`,
  ];
  return options.filter(Boolean).join(", ");
}

function describeLimit(limit) {
  const options = describeOptions(limit);
  return describeRate(limit) + (options && ` (${options})`);
}

/** Describes a policy or an exception, as a list of lines. */
export function describeRule({ limits, blocked, unlimited, shadow, billingPeriod }) {
  const lines = [
    ...(limits ?? []).map(describeLimit),
    blocked ? "Blocked" : (unlimited || limits?.length === 0) && "Unlimited",
    billingPeriod && `Billing period: ${describeOptions(billingPeriod) || "default"}`,
    shadow && "Shadow policy: allows every check",
  ];
  return lines.filter(Boolean);
}

/** Replaces the limits in a node's message with their descriptions. */
export function rewordLimits(text) {
  return text.replace(SYNTAX, (rule, name) => describeLimit(parseLimit({ rule, name })));
}

/** Parses `rule`, a limit that a node reports in the command line's syntax. Its `name` can contain any character. */
export function parseLimit({ rule, name }) {
  const [rate, ...options] = rule.slice(name ? name.length + 1 : 0).split(",");
  const [requests, window = ""] = rate.split("/");
  const limit = { name, requests: Number(requests), windowMs: 0, alertPercents: [] };
  if (PERIODS.includes(window)) limit.period = window;
  for (const [, number, unit] of window.matchAll(/(\d+)(year|month|day|ms|h|m|s)/g)) {
    limit.windowMs += number * SYNTAX_UNITS_MS[unit];
  }
  for (const [key, value] of options.map((option) => option.split("="))) {
    if (key === "burst") limit.burst = Number(value);
    else if (key === "timezone") limit.timeZone = value;
    else if (key === "anchor" && /^\d+$/.test(value)) limit.anchorDay = Number(value);
    else if (key === "anchor") limit.anchorTime = Date.parse(value);
    else if (key === "alert") limit.alertPercents.push(Number.parseInt(value, 10));
    else if (key === "metered") limit.metered = true;
    else if (key) limit.algorithm = key;
  }
  return limit;
}
