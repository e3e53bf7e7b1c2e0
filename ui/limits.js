/** Describes limits, policies, plans and terms in words. */

import { formatCount, utcSecond } from "./format.js";

export const UNITS_MS = { day: 86_400_000, hour: 3_600_000, minute: 60_000, second: 1_000, millisecond: 1 };
export const PERIODS = ["day", "week", "month", "year"];
const WEEKDAYS = ["Monday", "Tuesday", "Wednesday", "Thursday", "Friday", "Saturday", "Sunday"];
/** The units of the command line's syntax, in which a year has its average length. */
const SYNTAX_UNITS_MS = { ms: 1, s: 1e3, m: 6e4, h: 36e5, day: 864e5, year: 31_557_600e3 };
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

/** Describes a cap, which has an effect only on a soft limit. `isSoft` is null if that is not known. */
function describeCap(overage, isSoft) {
  if (isSoft === false) return `a cap of ${formatCount(overage)} that has no effect while the limit is hard`;
  return `overage capped at ${formatCount(overage)}${isSoft ? "" : " if soft"}`;
}

/** Describes the options of a limit, of a change to a limit, or of a billing period: `metered, alerts at 80%`. */
export function describeOptions(limit, isSoft = Boolean(limit.soft)) {
  const { algorithm, burst, period, anchorDay, anchorTime, timeZone, metered, alertPercents, alertRemaining } = limit;
  const options = [
    { "sliding-window": "sliding window", "token-bucket": "token bucket" }[algorithm],
    burst && `bursts of up to ${formatCount(burst)}`,
    anchorDay && `starts on ${period === "week" ? WEEKDAYS[anchorDay - 1] : `day ${anchorDay}`}`,
    Number.isInteger(anchorTime) && `anchored at ${utcSecond(anchorTime)}`,
    timeZone && `${timeZone} time`,
    metered && "metered",
    alertPercents?.length && `alerts at ${alertPercents.join("% and ")}%`,
    alertRemaining?.length && `alerts at ${alertRemaining.map(formatCount).join(" and ")} remaining`,
    { true: "soft", false: "hard" }[limit.soft],
    Number.isInteger(limit.overage) && describeCap(limit.overage, isSoft),
    limit.overage === "unlimited" && "no overage cap",
  ];
  return options.filter(Boolean).join(", ");
}

function describeLimit(limit) {
  const options = describeOptions(limit);
  return describeRate(limit) + (options && ` (${options})`);
}

/** Describes the limits of a policy, as a list of lines. */
export const describeLimits = ({ limits }) => (limits.length > 0 ? limits.map(describeLimit) : ["No limits"]);

/** Describes what a plan or an override changes in one limit: `10,000, soft`. */
function describeChange(change) {
  const amount = change.requests !== null && formatCount(change.requests);
  const percents = change.alertPercents?.length === 0 && "no percentage alerts";
  const remaining = change.alertRemaining?.length === 0 && "no low-balance alerts";
  const options = describeOptions(change, change.soft ?? null);
  return [amount, options, percents, remaining].filter(Boolean).join(", ") || "unchanged";
}

/** Describes what a plan changes, as a list of lines. */
export const describePlan = ({ limits }) =>
  Object.entries(limits).map(([key, one]) => `${key}: ${describeChange(one)}`);

/** Lists the terms that are set, each with its title, its value in words, and the request fields that remove it. */
export function listTerms(terms) {
  const { plan, pendingPlan: next, caps = {}, block, billingPeriod } = terms;
  const overrides = terms.overrides ?? {};
  const until = ({ expiresTime }) => (expiresTime ? `until ${utcSecond(expiresTime)}` : "until removed");
  const isSoft = (key) => terms.limits?.some((limit) => limit.soft && toLimitKey(limit) === key) ?? null;
  const term = (name, title, text) => ({ title, text, removal: { remove: [name] } });
  const override = (key, text) => ({ title: `Override of ${key}`, text, removal: { removeOverrides: [key] } });
  const cap = (key, text) => ({ title: `Cap of ${key}`, text, removal: { removeCaps: [key] } });
  return [
    plan && term("plan", "Plan", plan),
    next && term("pendingPlan", "Pending plan", `${next.plan ?? "none"}, from ${utcSecond(next.time)}`),
    ...Object.entries(overrides).map(([key, change]) => override(key, `${describeChange(change)}, ${until(change)}`)),
    ...Object.entries(caps).map(([key, one]) => cap(key, `${describeOptions(one, isSoft(key))}, ${until(one)}`)),
    block && term("block", "Block", until(block)),
    billingPeriod && term("billingPeriod", "Billing period", describeOptions(billingPeriod) || "default"),
  ].filter(Boolean);
}

/** Describes an identifier's terms, as a list of lines. */
export const describeTerms = (terms) => listTerms(terms).map(({ title, text }) => `${title}: ${text}`);

/** Returns the key by which plans and overrides refer to a policy's limit: its name, or else its window. */
export function toLimitKey({ name, period, windowMs, algorithm }) {
  if (name || period || !windowMs) return name ?? period ?? algorithm;
  const [unit, unitMs] = Object.entries(SYNTAX_UNITS_MS).findLast(([, unitMs]) => windowMs % unitMs === 0);
  return `${windowMs / unitMs}${unit}${unitMs >= UNITS_MS.day && windowMs > unitMs ? "s" : ""}`;
}

/** Replaces the limits in a node's message with their descriptions. */
export function rewordLimits(text) {
  return text.replace(SYNTAX, (rule, name) => describeLimit(parseLimit({ rule, name })));
}

/**
 * Parses `rule`, a limit that a node reports in the command line's syntax. Its `name` can contain any character. The
 * result's `key` identifies the limit in plans and overrides.
 */
export function parseLimit({ rule, name }) {
  const [rate, ...options] = rule.slice(name ? name.length + 1 : 0).split(",");
  const [requests, window = ""] = rate.split("/");
  const limit = { name, requests: Number(requests), windowMs: 0, alertPercents: [], alertRemaining: [] };
  if (PERIODS.includes(window)) limit.period = window;
  for (const [, number, unit] of window.matchAll(/(\d+)(year|day|ms|h|m|s)/g)) {
    limit.windowMs += number * SYNTAX_UNITS_MS[unit];
  }
  for (const [key, value] of options.map((option) => option.split("="))) {
    if (key === "burst" || key === "overage") limit[key] = Number(value);
    else if (key === "timezone") limit.timeZone = value;
    else if (key === "anchor" && /^\d+$/.test(value)) limit.anchorDay = Number(value);
    else if (key === "anchor") limit.anchorTime = Date.parse(value);
    else if (key === "alert") limit.alertPercents.push(Number.parseInt(value, 10));
    else if (key === "alert-remaining") limit.alertRemaining.push(Number(value));
    else if (key === "metered" || key === "soft") limit[key] = true;
    else if (key) limit.algorithm = key;
  }
  return { ...limit, key: name ?? (window || limit.algorithm) };
}
