/** The dialogs that change policies and exceptions. */

import { encodePath, request, withQuery } from "../api.js";
import { confirmChange, subject } from "../change.js";
import { field, h, readTime, select, textInput, timeInput } from "../dom.js";
import { formatCount } from "../format.js";
import { limitEditor, readLimits } from "./limit-editor.js";

const SHADOW = [
  ["no", "Enforce: deny checks that exceed a limit"],
  ["yes", "Shadow: allow every check, and report those that exceed a limit"],
];
const EXCEPTIONS = [
  ["limits", "Replace or add limits, and keep the others"],
  ["unlimited", "Unlimited: allow every check"],
  ["blocked", "Blocked: deny every check"],
  ["billingPeriod", "Set the billing period of all calendar limits"],
];

/** Returns the API path of a policy or, if `identifier` is set, of that identifier's exception. */
export function policyPath({ binding, type, identifier }, confirm) {
  const names = identifier === undefined ? [type] : [type, "identifiers", identifier];
  return withQuery(`admin/policies/${encodePath(...names)}`, { binding, confirm });
}

/**
 * Opens the dialog that edits a policy. If `policy` has no type, the user creates one, and chooses among `bindings`.
 */
export function editPolicy(policy, bindings, status, done) {
  const isNew = policy.type === undefined;
  const names = bindings.map((name) => [name, name]);
  const binding = select({ name: "binding" }, names, policy.binding);
  const type = textInput("type", policy.type, { required: true });
  const limits = limitEditor(policy.limits);
  const shadow = select({ name: "shadow" }, SHADOW, policy.shadow ? "yes" : "no");
  confirmChange(isNew ? "Create a policy?" : "Change this policy?", isNew ? "Create" : "Change", status, done, {
    intro: [
      "The policy applies immediately to checks of ",
      isNew ? "its type" : subject(policy.type),
      " that specify no limits.",
    ],
    fields: [isNew && field("Binding", binding), isNew && field("Type", type), limits, field("Mode", shadow)],
    async apply(confirm) {
      const body = { limits: readLimits(limits), shadow: shadow.value === "yes" };
      const path = policyPath({ binding: binding.value, type: type.value }, confirm);
      await request(path, { method: "PUT", body, revision: policy.revision });
      return "The policy was saved.";
    },
  });
}

export function deletePolicy(policy, status, done) {
  confirmChange("Delete this policy?", "Delete", status, done, {
    isDanger: true,
    intro: [
      "Checks of the type ",
      subject(policy.type),
      ` will need limits of their own. Exceptions that are deleted too: ${formatCount(policy.exceptions)}.`,
    ],
    async apply() {
      await request(policyPath(policy), { method: "DELETE", revision: policy.revision });
      return "The policy was deleted.";
    },
  });
}

/**
 * Opens the dialog that sets an exception for one identifier. It starts from the stored `exceptions`, the timed one
 * first, because saving the resulting limits of `rule` would shield the identifier from later changes of the policy.
 */
export function editException(rule, exceptions, status, done) {
  const currentKind = EXCEPTIONS.map(([name]) => name).find((name) => exceptions[0]?.[name]);
  const kind = select({ name: "kind", onchange: choose }, EXCEPTIONS, currentKind);
  // A new exception starts as a replacement of one limit, because an additional limit could never allow more.
  const { name, windowMs, period, algorithm } = rule.limits?.find(({ metered }) => metered) ?? rule.limits?.[0] ?? {};
  const limits = limitEditor(exceptions[0]?.limits ?? [{ name, windowMs, period, algorithm }]);
  const help =
    "A limit replaces the policy's limit with the same name, and inherits its metering and any empty billing options. " +
    "A limit with a new name applies in addition.";
  limits.prepend(h("p", { class: "note" }, help));
  const until = timeInput("until", rule.until, Date.now());
  const anchor = timeInput("anchor", exceptions.at(-1)?.billingPeriod?.anchorTime);
  const zone = textInput("zone", exceptions.at(-1)?.billingPeriod?.timeZone);
  const fields = [
    field("Exception", kind),
    limits,
    field("Until (required for a block)", until),
    field("Start of one period, in your local time (optional)", anchor),
    field("Time zone, such as Europe/Berlin (optional)", zone),
  ];
  function choose() {
    limits.disabled = kind.value !== "limits";
    until.required = kind.value === "blocked";
    until.disabled = kind.value === "billingPeriod";
    anchor.disabled = zone.disabled = !until.disabled;
  }
  choose();
  confirmChange("Set an exception?", "Set", status, done, {
    intro: [
      "This replaces the permanent exception of ",
      subject(rule.identifier),
      " or, with an end time, the timed one. A billing period is set independently of both.",
    ],
    fields,
    async apply(confirm) {
      const what = kind.value === "limits" ? { limits: readLimits(limits) } : { [kind.value]: true };
      const billingPeriod = { anchorTime: readTime(anchor), timeZone: zone.value || undefined };
      const body = kind.value === "billingPeriod" ? { billingPeriod } : { ...what, until: readTime(until) };
      await request(policyPath(rule, confirm), { method: "PUT", body, revision: rule.revision });
      return "The exception was saved.";
    },
  });
}

export function removeException(rule, status, done) {
  const what = rule.until ? "timed exception" : "permanent exception, or else the billing period,";
  confirmChange("Remove this exception?", "Remove", status, done, {
    isDanger: true,
    intro: [`This removes the ${what} of `, subject(rule.identifier), "."],
    async apply(confirm) {
      await request(policyPath(rule, confirm), { method: "DELETE", revision: rule.revision });
      return "The exception was removed.";
    },
  });
}
