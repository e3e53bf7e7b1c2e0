/** The form for the limits of a policy. The node validates whether their options are compatible. */

import { actions, button, field, h, numberInput, select, textInput } from "../dom.js";
import { readName, readTime } from "../input.js";
import { PERIODS, UNITS_MS, splitWindow } from "../limits.js";

const ALGORITHMS = ["fixed-window", "sliding-window", "token-bucket", "concurrency"];
const ALGORITHM_OPTIONS = ALGORITHMS.map((name) => [name, name.replace("-", " ")]);
const MODES = Object.entries({ "": "Unchanged", false: "Hard: can deny", true: "Soft: can be exceeded" });
const CAP_ATTRIBUTES = { pattern: "unlimited|\\d{1,15}", title: "A number, or unlimited to remove the cap" };
const UNIT_OPTIONS = [
  ...Object.entries(UNITS_MS)
    .map(([unit, ms]) => [ms, `${unit}s`])
    .reverse(),
  ...PERIODS.map((period) => [period, `calendar ${period}`]),
];

/** Renders a group of fields for each limit. `readLimits` returns their values. */
export function limitEditor(limits = [{}]) {
  const add = actions(button("Add a limit", () => add.before(limitFields({}))));
  return h("fieldset", { class: "stack" }, limits.map(limitFields), add);
}

function limitFields(limit) {
  const [length, unit] = splitWindow(limit.windowMs || UNITS_MS.minute);
  // The anchor is in UTC, because a local time can be ambiguous, and saving it could then move the period.
  const anchor = Number.isInteger(limit.anchorTime) && new Date(limit.anchorTime).toISOString().slice(0, 19);
  const group = h(
    "fieldset",
    { class: "limit", "aria-label": "Limit", onchange: () => disableUnusedFields(group.elements) },
    field("Name", textInput("label", limit.name, { placeholder: "required if metered" })),
    field("Amount", numberInput("requests", limit.requests, { min: 0, required: true })),
    field("Per", numberInput("window", length, { required: true })),
    field("Unit", select({ name: "unit" }, UNIT_OPTIONS, limit.period ?? UNITS_MS[unit])),
    field("Algorithm", select({ name: "algorithm" }, ALGORITHM_OPTIONS, limit.algorithm)),
    field("Burst", numberInput("burst", limit.burst)),
    field("Time zone", textInput("timeZone", limit.timeZone, { placeholder: "UTC" })),
    field("First day", numberInput("anchorDay", limit.anchorDay, { max: 31, placeholder: 1 })),
    field("Or anchor time (UTC)", h("input", { name: "anchorTime", type: "datetime-local", step: 1, value: anchor })),
    field("Metered", h("input", { name: "metered", type: "checkbox", checked: limit.metered })),
    field("Soft", h("input", { name: "soft", type: "checkbox", checked: limit.soft })),
    field("Overage cap, if soft", numberInput("overage", limit.overage, { min: 0, placeholder: "unlimited" })),
    alertFields(limit),
    button("Remove", () => group.remove(), "quiet"),
  );
  disableUnusedFields(group.elements);
  return group;
}

/** Renders the fields for the alerts of a limit or an override. An override can remove alerts with `none`. */
function alertFields({ alertPercents, alertRemaining }) {
  // The pattern rejects `1,000`, which would otherwise be read as two amounts.
  const attributes = { pattern: "none|\\d+%?((, +| +)\\d+%?)*", title: "Numbers such as 80, 100" };
  const input = (name, list) => textInput(name, list && (list.join(", ") || "none"), attributes);
  return [
    field("Alerts at (%)", input("percents", alertPercents)),
    field("Alerts at (remaining)", input("remaining", alertRemaining)),
  ];
}

function readAlerts({ percents, remaining }) {
  const read = (input) => (input?.value ? (input.value.match(/\d+/g) ?? []).map(Number) : undefined);
  return { alertPercents: read(percents), alertRemaining: read(remaining) };
}

/** Renders the fields in which a plan or an override changes a limit, except for the cap. */
export function changeFields({ algorithm, metered }, change) {
  return [
    field("Amount", numberInput("requests", change.requests, { min: 0 })),
    algorithm === "token-bucket" && field("Burst", numberInput("burst", change.burst)),
    field("Mode", select({ name: "soft" }, MODES, String(change.soft))),
    ...(metered ? alertFields(change) : []),
  ];
}

export function readChange(inputs) {
  const [requests, burst] = [inputs.requests, inputs.burst].map((one) => (one?.value ? one.valueAsNumber : undefined));
  return { requests, burst, soft: inputs.soft.value ? inputs.soft.value === "true" : undefined, ...readAlerts(inputs) };
}

export function capField({ overage }, required) {
  const input = textInput("cap", overage, { ...CAP_ATTRIBUTES, required });
  return field("Overage cap, if soft (a number, or unlimited)", input);
}

export function readCap({ cap }) {
  return cap?.value ? { overage: cap.value === "unlimited" ? cap.value : Number(cap.value) } : {};
}

function disableUnusedFields({ algorithm, unit, window, burst, timeZone, anchorDay, anchorTime }) {
  unit.disabled = algorithm.value === "concurrency";
  const isCalendar = !unit.disabled && PERIODS.includes(unit.value);
  window.disabled = unit.disabled || isCalendar;
  burst.disabled = algorithm.value !== "token-bucket";
  timeZone.disabled = anchorDay.disabled = anchorTime.disabled = !isCalendar;
}

export function readLimits(editor) {
  const read = (input, convert = String) => (input.disabled || !input.value ? undefined : convert(input.value));
  return [...editor.querySelectorAll(".limit")].map(({ elements: inputs }) => ({
    name: readName(inputs.label) || undefined,
    requests: read(inputs.requests, Number),
    windowMs: read(inputs.window, (length) => length * inputs.unit.value),
    period: PERIODS.find((period) => period === read(inputs.unit)),
    algorithm: read(inputs.algorithm),
    burst: read(inputs.burst, Number),
    timeZone: read(inputs.timeZone, () => readName(inputs.timeZone)),
    anchorDay: read(inputs.anchorDay, Number),
    anchorTime: read(inputs.anchorTime, () => readTime(inputs.anchorTime, "Z")),
    metered: inputs.metered.checked,
    soft: inputs.soft.checked,
    overage: read(inputs.overage, Number),
    ...readAlerts(inputs),
  }));
}
