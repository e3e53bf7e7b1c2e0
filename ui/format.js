/** Formats numbers, sizes, times and untrusted text for display. */

import { nowMs } from "./clock.js";
import { h } from "./dom.js";

const whole = new Intl.NumberFormat("en", { maximumFractionDigits: 0 });
const figures = new Intl.NumberFormat("en", { maximumSignificantDigits: 3 });

const NEAR_PERCENT = 80;

/** The placeholder for a missing value. */
export const NONE = "–";

/** Formats an integer with thousands separators: `1,234,567`. */
export function formatCount(number) {
  return Number.isFinite(number) ? whole.format(number) : NONE;
}

/** Formats a measurement with about three significant digits: `12.3`, `0.04`, `1,240`. */
function formatMeasure(number) {
  if (!Number.isFinite(number)) return NONE;
  return Math.abs(number) >= 100 ? whole.format(number) : figures.format(number);
}

export function formatRate(number) {
  return Number.isFinite(number) ? `${formatMeasure(number)}/s` : NONE;
}

/** Formats a number of bytes in binary units: `12.3 MiB`. */
export function formatBytes(number) {
  if (!Number.isFinite(number)) return NONE;
  const units = ["B", "KiB", "MiB", "GiB", "TiB"];
  const power = units.findLastIndex((_, power) => power === 0 || Math.abs(number) >= 1024 ** power);
  return `${formatMeasure(number / 1024 ** power)} ${units[power]}`;
}

/** Formats a short duration, given in seconds: `640 µs`, `2.1 ms`, `1.4 s`. */
export function formatLatency(seconds) {
  if (!Number.isFinite(seconds)) return NONE;
  if (seconds === 0) return "0 s";
  if (seconds < 0.001) return `${formatMeasure(seconds * 1e6)} µs`;
  if (seconds < 1) return `${formatMeasure(seconds * 1e3)} ms`;
  return `${formatMeasure(seconds)} s`;
}

/** Formats a long duration, given in milliseconds: `4 s`, `3 min`, `2 h 5 min`, `40 days`. */
export function formatDuration(ms) {
  const seconds = Math.round(Math.abs(ms) / 1000);
  if (seconds < 60) return `${seconds} s`;
  const minutes = Math.floor(seconds / 60);
  if (minutes < 60) return seconds % 60 && minutes < 5 ? `${minutes} min ${seconds % 60} s` : `${minutes} min`;
  const hours = Math.floor(minutes / 60);
  if (hours < 48) return minutes % 60 ? `${hours} h ${minutes % 60} min` : `${hours} h`;
  return `${Math.floor(hours / 24)} days`;
}

/** Formats a timestamp relative to `now`: `3 s ago`, `in 2 h`. */
export function relativeTime(ms, now = nowMs()) {
  if (Math.abs(now - ms) < 1000) return "now";
  return ms < now ? `${formatDuration(now - ms)} ago` : `in ${formatDuration(ms - now)}`;
}

/** Formats a timestamp as `2026-11-27 05:22:12.214 UTC`, or as a plain number if it is out of range for a `Date`. */
export function utcTime(ms) {
  const date = new Date(ms);
  if (Number.isNaN(date.getTime())) return String(ms);
  return `${date.toISOString().replace("T", " ").replace("Z", "")} UTC`;
}

/** Formats a timestamp as `2026-11-27 05:22:12 UTC`. */
export const utcSecond = (ms) => utcTime(ms).replace(/\.\d+/, "");

/** Formats a timestamp as `05:22:12`, in the user's time zone. */
export function timeOfDay(ms, withSeconds = true) {
  return new Date(ms).toLocaleTimeString("en-GB", { timeStyle: withSeconds ? "medium" : "short" });
}

/** Formats a timestamp as `05:22:12.214`, in the user's time zone. */
export function timeOfDayMs(ms) {
  return `${timeOfDay(ms)}.${String(ms % 1000).padStart(3, "0")}`;
}

/** Formats the start of an interval in UTC, with the precision that its length requires: `27 Nov, 05:00`. */
export function dateLabel(ms, lengthMs) {
  if (lengthMs < 900_000) return new Date(ms).toISOString().slice(11, lengthMs < 60_000 ? 19 : 16);
  const more = lengthMs < 86_400_000 ? { hour: "2-digit", minute: "2-digit" } : { year: "numeric" };
  return new Date(ms).toLocaleString("en-GB", { day: "numeric", month: "short", timeZone: "UTC", ...more });
}

/**
 * Renders how much of `total` is used, or only `used` if `total` is null or 0. The bar turns amber at `NEAR_PERCENT`, and
 * red when nothing is left, unless `canExceed` says that credits or a soft limit allow more.
 */
export function usageBar(used, total, canExceed) {
  if (!total) return formatCount(used);
  const percent = Math.floor((100 * used) / total);
  const state = percent >= 100 && !canExceed ? "bad" : percent >= NEAR_PERCENT ? "warn" : "ok";
  return h(
    "span",
    { class: "share", "data-state": state },
    `${formatCount(used)} of ${formatCount(total)} `,
    h("strong", {}, `${formatCount(percent)}%`),
    h("meter", { min: 0, max: 100, value: percent, "aria-hidden": "true" }),
  );
}

/** Capitalizes a message of the API, and adds the full stop. */
export function toSentence(text) {
  const end = text === "" || /[.…!?]$/.test(text) ? "" : ".";
  return text.charAt(0).toUpperCase() + text.slice(1) + end;
}

/** Renders a relative time, which `refreshTimes` keeps up to date. Its tooltip shows the absolute time. */
export function timeTag(ms) {
  const date = new Date(ms);
  if (Number.isNaN(date.getTime())) return h("span", {}, String(ms));
  return h("time", { datetime: date.toISOString(), title: utcTime(ms), "data-ms": ms }, relativeTime(ms));
}

/** Renders an exact time in UTC, without the name of the zone: `2026-11-27 05:22:12.214`. */
export function exactTimeTag(ms) {
  const date = new Date(ms);
  if (Number.isNaN(date.getTime())) return h("span", {}, String(ms));
  return h("time", { datetime: date.toISOString() }, utcTime(ms).replace(" UTC", ""));
}

/** Updates all elements that `timeTag` has created. Called every second. */
export function refreshTimes() {
  for (const element of document.querySelectorAll("time[data-ms]")) {
    const text = relativeTime(Number(element.dataset.ms));
    if (element.textContent !== text) element.textContent = text;
  }
}

// Control characters, and characters that are invisible or change the direction of the text around them. Line breaks
// and tabs are kept where `pre` shows them.
// biome-ignore lint/suspicious/noControlCharactersInRegex: the pattern must match them
const INVISIBLE = /[\u0000-\u001f\u007f-\u009f\u00ad\u061c\u200b-\u200f\u2028-\u202e\u2060-\u2069\ufeff]/gu;
const LINES = /[\n\t]/;

/**
 * Escapes the invisible characters of untrusted text as JSON does: `\u202e`. With `keepLines`, keeps newlines and tabs.
 */
export function escapeText(text, keepLines = false) {
  return String(text).replace(INVISIBLE, (character) => {
    if (keepLines && LINES.test(character)) return character;
    return `\\u${character.charCodeAt(0).toString(16).padStart(4, "0")}`;
  });
}

/** Renders untrusted text inline, truncated to `lengthMax`. Its direction does not affect the surrounding text. */
export function safeText(text, lengthMax = 200) {
  if (text === undefined || text === null) return h("span", { class: "muted" }, NONE);
  const complete = typeof text === "object" ? JSON.stringify(text) : String(text);
  const shown = escapeText(complete.slice(0, lengthMax + 1));
  return h("bdi", {}, shown.length > lengthMax ? `${shown.slice(0, lengthMax)}…` : shown);
}

/** Renders each untrusted text on its own line. */
export const safeLines = (lines) => lines.map((line) => h("div", {}, safeText(line, 4096)));
