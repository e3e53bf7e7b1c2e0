/** The dialogs that change policies and exceptions. */

import { encodePath, request, withQuery } from "../api.js";
import { confirmChange, subject } from "../change.js";
import { field, h, select, textInput } from "../dom.js";
import { formatCount } from "../format.js";
import { formatLimits, parseLimits } from "../limits.js";

const LIMITS = "Limits, such as 100/60s calls=1000/month,anchor=31,metered,alert=80%";
const SHADOW = [
  ["no", "no: deny checks over the limits"],
  ["yes", "yes: allow all checks, and only report them"],
];
const EXCEPTIONS = [
  ["limits", "other limits"],
  ["unlimited", "no limit"],
  ["blocked", "blocked: every check is denied"],
];

/** Returns the API path of a policy or, if `identifier` is set, of that identifier's exception. */
export function policyPath({ binding, type, identifier }) {
  const names = identifier === undefined ? [type] : [type, "identifiers", identifier];
  return withQuery(`admin/policies/${encodePath(...names)}`, { binding });
}

/**
 * Opens the dialog that edits a policy. If `policy` has no type, the user creates one, and chooses among `bindings`.
 */
export function editPolicy(policy, bindings, status, done) {
  const isNew = policy.type === undefined;
  const names = bindings.map((name) => [name, name]);
  const binding = select({ name: "binding" }, names, policy.binding);
  const type = textInput("type", policy.type, { required: true });
  const limits = limitsInput(policy.limits);
  const shadow = select({ name: "shadow" }, SHADOW, policy.shadow ? "yes" : "no");
  confirmChange(isNew ? "Create a policy?" : "Change this policy?", isNew ? "Create" : "Change", status, done, {
    intro: [
      "It applies at once, on all nodes, to checks of ",
      isNew ? "its type" : subject(policy.type),
      " that have no limits of their own.",
    ],
    fields: [
      isNew && field("Binding", binding),
      isNew && field("Type", type),
      field(LIMITS, limits),
      field("Shadow", shadow),
    ],
    async apply() {
      const body = { limits: parseLimits(limits.value), shadow: shadow.value === "yes" };
      const path = policyPath({ binding: binding.value, type: type.value });
      await request(path, { method: "PUT", body, revision: policy.revision });
      return "The policy is stored.";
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
      return "The policy is deleted.";
    },
  });
}

/** Opens the dialog that sets an exception for one identifier. `rule` is the policy or exception that applies now. */
export function editException(rule, status, done) {
  const currentKind = EXCEPTIONS.map(([name]) => name).find((name) => rule[name]);
  const kind = select({ name: "kind", onchange: choose }, EXCEPTIONS, currentKind);
  const limits = limitsInput(rule.limits);
  const limitsField = field(LIMITS, limits);
  const until = h("input", {
    name: "until",
    type: "datetime-local",
    step: 1,
    min: toLocalInput(Date.now()),
    value: rule.until && toLocalInput(rule.until),
  });
  function choose() {
    limitsField.hidden = limits.disabled = kind.value !== "limits";
    until.required = kind.value === "blocked";
  }
  choose();
  confirmChange("Set an exception?", "Set", status, done, {
    intro: [
      "It applies to ",
      subject(rule.identifier),
      " instead of the policy, until a given time or permanently. A block needs an end time.",
    ],
    fields: [field("Exception", kind), limitsField, field("Until", until)],
    async apply() {
      const what = kind.value === "limits" ? { limits: parseLimits(limits.value) } : { [kind.value]: true };
      const body = { ...what, until: until.value ? Date.parse(until.value) : undefined };
      await request(policyPath(rule), { method: "PUT", body, revision: rule.revision });
      return "The exception is stored.";
    },
  });
}

export function removeException(rule, status, done) {
  confirmChange("Remove this exception?", "Remove", status, done, {
    isDanger: true,
    intro: ["The exception that it overrides, or else the policy, will apply to ", subject(rule.identifier), " again."],
    async apply() {
      await request(policyPath(rule), { method: "DELETE", revision: rule.revision });
      return "The exception is removed.";
    },
  });
}

/** Formats a timestamp for a `datetime-local` input, in the user's time zone. */
function toLocalInput(ms) {
  return new Date(ms - new Date(ms).getTimezoneOffset() * 60_000).toISOString().slice(0, 19);
}

/** Renders the input for limits. The browser shows syntax errors as validation messages. */
function limitsInput(limits = []) {
  const check = () => {
    let message = "";
    try {
      parseLimits(input.value);
    } catch (error) {
      message = error.message;
    }
    input.setCustomValidity(message);
  };
  const input = h(
    "textarea",
    { name: "limits", rows: 2, required: true, spellcheck: "false", oninput: check },
    formatLimits(limits),
  );
  return input;
}
