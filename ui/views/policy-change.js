/** Changes of policies, and of exceptions from them. */

import { pathOfNames, request, withQuery } from "../api.js";
import { ask } from "../change.js";
import { field, h, select } from "../dom.js";
import { count, foreign } from "../format.js";
import { formatLimits, parseLimits } from "../limits.js";

const LIMITS = "Limits, such as 100/60s calls=1000/month,anchor=31,metered,alert=80%";
const SHADOW = [
  ["no", "no: refuse what is beyond the limits"],
  ["yes", "yes: refuse nobody, only report it"],
];
const EXCEPTIONS = [
  ["limits", "other limits"],
  ["unlimited", "no limit"],
  ["blocked", "blocked: every check is refused"],
];

/** The path of a policy, or of an identifier of its type. */
export function pathOf({ binding, type, identifier }) {
  const names = identifier === undefined ? [type] : [type, "identifiers", identifier];
  return withQuery(`admin/policies/${pathOfNames(...names)}`, { binding });
}

/** Changes a policy. One without a type is new: the user chooses the type, and one of the `bindings`. */
export function askPolicy(policy, bindings, said, done) {
  const isNew = policy.type === undefined;
  const binding = select(
    { name: "binding" },
    bindings.map((name) => [name, name]),
    policy.binding,
  );
  const type = h("input", {
    name: "type",
    value: policy.type,
    required: true,
    maxlength: 512,
    autocomplete: "off",
    spellcheck: "false",
  });
  const limits = limitsInput(policy.limits);
  const shadow = select({ name: "shadow" }, SHADOW, policy.shadow ? "yes" : "no");
  ask(isNew ? "Create a policy?" : "Change this policy?", isNew ? "Create" : "Change", said, done, {
    says: h(
      "p",
      {},
      "It applies at once, on all nodes, to checks of ",
      isNew ? "its type" : h("strong", {}, foreign(policy.type)),
      " that have no limits of their own.",
    ),
    fields: [
      isNew && field("Binding", binding),
      isNew && field("Type", type),
      field(LIMITS, limits),
      field("Shadow", shadow),
    ],
    async carryOut() {
      const body = { limits: parseLimits(limits.value), shadow: shadow.value === "yes" };
      await request(pathOf({ binding: binding.value, type: type.value }), {
        method: "PUT",
        body,
        revision: policy.revision,
      });
      return "The policy is stored.";
    },
  });
}

export function askDelete(policy, said, done) {
  ask("Delete this policy?", "Delete", said, done, {
    isDanger: true,
    says: h(
      "p",
      {},
      "Checks of the type ",
      h("strong", {}, foreign(policy.type)),
      ` will need limits of their own. Exceptions that are deleted too: ${count(policy.exceptions)}.`,
    ),
    async carryOut() {
      await request(pathOf(policy), { method: "DELETE", revision: policy.revision });
      return "The policy is deleted.";
    },
  });
}

/** Sets what applies to one identifier. `rule` is what applies now. */
export function askException(rule, said, done) {
  const kind = select(
    { name: "kind", onchange: choose },
    EXCEPTIONS,
    EXCEPTIONS.map(([name]) => name).find((name) => rule[name]),
  );
  const limits = limitsInput(rule.limits);
  const limitsField = field(LIMITS, limits);
  const until = h("input", {
    name: "until",
    type: "datetime-local",
    step: 1,
    min: localTime(Date.now()),
    value: rule.until && localTime(rule.until),
  });
  function choose() {
    limitsField.hidden = limits.disabled = kind.value !== "limits";
    until.required = kind.value === "blocked";
  }
  choose();
  ask("Set an exception?", "Set", said, done, {
    says: h(
      "p",
      {},
      "It applies to ",
      h("strong", {}, foreign(rule.identifier)),
      " instead of the policy, until a time or for good. A block needs a time.",
    ),
    fields: [field("Exception", kind), limitsField, field("Until", until)],
    async carryOut() {
      const what = kind.value === "limits" ? { limits: parseLimits(limits.value) } : { [kind.value]: true };
      const body = { ...what, until: until.value ? Date.parse(until.value) : undefined };
      await request(pathOf(rule), { method: "PUT", body, revision: rule.revision });
      return "The exception is stored.";
    },
  });
}

export function askNoException(rule, said, done) {
  ask("Remove this exception?", "Remove", said, done, {
    isDanger: true,
    says: h(
      "p",
      {},
      "An exception that lies beneath it, or else the policy, will apply to ",
      h("strong", {}, foreign(rule.identifier)),
      " again.",
    ),
    async carryOut() {
      await request(pathOf(rule), { method: "DELETE", revision: rule.revision });
      return "The exception is removed.";
    },
  });
}

/** A time as a field has it, in the reader's time zone. */
function localTime(ms) {
  return new Date(ms - new Date(ms).getTimezoneOffset() * 60_000).toISOString().slice(0, 19);
}

/** Where limits are typed. The browser shows what is wrong with them. */
function limitsInput(limits = []) {
  const check = () => {
    let wrong = "";
    try {
      parseLimits(input.value);
    } catch (error) {
      wrong = error.message;
    }
    input.setCustomValidity(wrong);
  };
  const input = h(
    "textarea",
    { name: "limits", rows: 2, required: true, spellcheck: "false", oninput: check },
    formatLimits(limits),
  );
  return input;
}
