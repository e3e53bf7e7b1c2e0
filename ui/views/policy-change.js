/** The dialogs that change policies and terms. */

import { encodePath, getJson, toError, withQuery } from "../api.js";
import { confirmChange, subject } from "../change.js";
import { nowMs } from "../clock.js";
import { field, h, select, textInput, timeInput } from "../dom.js";
import { escapeText, formatCount } from "../format.js";
import { inputError, readName, readTime } from "../input.js";
import { sessionSignal } from "../lifetime.js";
import { listTerms, parseLimit } from "../limits.js";
import { capField, changeFields, limitEditor, readCap, readChange, readLimits } from "./limit-editor.js";

/** Returns the path of a policy, or of something below it, without the binding. */
export const policyPath = ({ type }, ...rest) => `admin/policies/${encodePath(type, ...rest)}`;

/** Replaces the node's message about a conflict, which speaks of a header. */
const explainConflict = (detail) => (error) => {
  throw error.status === 412 ? Object.assign(error, { title: "Conflict", detail }) : error;
};
const CHANGED = "The policy has changed since you opened it, so this attempt saved nothing.";

/**
 * Opens the dialog that edits a policy. If `policy` has no type, the user creates one, and chooses among `bindings`.
 */
export function editPolicy(policy, bindings = [policy.binding]) {
  const isNew = policy.type === undefined;
  const names = bindings.map((name) => [name, name]);
  const binding = select({ name: "binding" }, names, policy.binding);
  const type = textInput("type", policy.type, { required: true });
  const limits = limitEditor(policy.limits);
  confirmChange(isNew ? "Create a policy?" : "Change this policy?", isNew ? "Create" : "Change", policy.type, {
    intro: [
      "The policy applies immediately to checks of ",
      isNew ? "its type" : subject(policy.type),
      " that specify no limits.",
    ],
    fields: [isNew && field("Binding", binding), isNew && field("Type", type), limits],
    async apply(send, isConfirmed) {
      // The revision 0 replaces nothing. The node would ask to confirm a replacement before it reports the conflict.
      const confirm = isConfirmed || policy.revision === 0;
      const path = withQuery(policyPath({ type: readName(type) }), { binding: binding.value, confirm });
      const options = { body: { limits: readLimits(limits) }, revision: policy.revision };
      await send("PUT", path, options).catch(explainConflict(isNew ? "This type already has a policy." : CHANGED));
      return "The policy was saved.";
    },
  });
}

export function deletePolicy(policy) {
  confirmChange("Delete this policy?", "Delete", policy.type, {
    isDanger: true,
    intro: [
      "Checks of the type ",
      subject(policy.type),
      " will need limits of their own. ",
      `Its plans are deleted too, and so are its customers' terms: ${formatCount(policy.identifiers)}.`,
    ],
    async apply(send, confirm) {
      const path = withQuery(policyPath(policy), { binding: policy.binding, confirm });
      await send("DELETE", path, { revision: policy.revision }).catch(explainConflict(CHANGED));
      return "The policy was deleted.";
    },
  });
}

const futureTime = (label, ms) => field(label, timeInput("time", ms, nowMs()));

// The form of a term has a `title`, `fields` that show the stored value, and `read`, which returns the request fields.

function planForms({ plan: current, pendingPlan: next }, plans) {
  const names = plans.map(({ name }) => [name, escapeText(name)]);
  const fields = [field("Plan", select({ name: "plan" }, names, current))];
  const pendingFields = [
    field("Next plan", select({ name: "plan" }, [["", "No plan"], ...names], next?.plan)),
    futureTime(
      "From, in your local time (by default the end of the period)",
      next?.atPeriodEnd ? undefined : next?.time,
    ),
  ];
  const readPending = ({ plan, time }) => ({ pendingPlan: { plan: plan.value || undefined, time: readTime(time) } });
  return [
    { title: "Plan", fields, read: ({ plan }) => ({ plan: plan.value }) },
    { title: "Pending plan", fields: pendingFields, read: readPending },
  ];
}

function blockForm({ block }) {
  const fields = [futureTime("Until, in your local time (optional)", block?.expiresTime)];
  return { title: "Block", fields, read: ({ time }) => ({ block: { expiresTime: readTime(time) } }) };
}

function billingPeriodForm({ billingPeriod }) {
  const anchor = timeInput("anchor", billingPeriod?.anchorTime);
  const zone = textInput("zone", billingPeriod?.timeZone);
  const fields = [
    h("p", { class: "note" }, "An empty field keeps its value. To clear it, remove the billing period."),
    field("Start of one period, in your local time", anchor),
    field("Time zone, such as Europe/Berlin", zone),
  ];
  const read = () => ({ billingPeriod: { anchorTime: readTime(anchor), timeZone: readName(zone) || undefined } });
  return { title: "Billing period", fields, read };
}

/** Shows only the stored `change`. Saving the resulting limit would shield it from later edits of the plan or policy. */
function overrideForm(limit, change) {
  const { key } = limit;
  const fields = [
    h("p", { class: "note" }, "An empty field keeps the value of the plan, or else of the policy."),
    ...changeFields(limit, change),
    futureTime("Until, in your local time (optional)", change.expiresTime),
  ];
  function read(inputs) {
    const override = readChange(inputs);
    if (JSON.stringify(override) === "{}") throw inputError("Enter a value, or remove the override under Terms.");
    return { overrides: { [key]: { ...override, expiresTime: readTime(inputs.time) } } };
  }
  return { title: `Override of ${key}`, fields, read };
}

function capForm({ key }, cap = {}) {
  const fields = [capField(cap, true), futureTime("Until, in your local time (optional)", cap.expiresTime)];
  const read = (inputs) => ({ overrides: { [key]: { ...readCap(inputs), expiresTime: readTime(inputs.time) } } });
  return { title: `Cap of ${key}`, fields, read };
}

/** Reads an identifier's terms. Under a type without a policy, the node finds only those of blocked identifiers. */
export function readTerms({ binding, type, identifier }, signal) {
  return getJson(withQuery("terms", { binding, type, identifier }), { signal }).catch((error) => {
    if (error.status !== 404) throw error;
    return {};
  });
}

/** Sends a `change` of the term `title`. Terms have no revision, so the page checks that `rule` still has its value. */
async function changeTerm(send, rule, title, change, confirm) {
  const { binding, type, identifier } = rule;
  // Without the limits, the text does not depend on other terms.
  const describe = (terms) => listTerms({ ...terms, limits: undefined }).find((term) => term.title === title)?.text;
  const stored = describe(await readTerms(rule, sessionSignal()));
  if (stored !== describe(rule)) {
    const detail = `This term has changed since you opened it, so this attempt saved nothing. It is now: ${stored ?? "not set"}.`;
    throw toError({ title: "Conflict", code: "revision_changed", detail });
  }
  await send("POST", withQuery("terms", { binding }), { body: { type, identifier, ...change, confirm } });
}

/** Opens the dialog that blocks the identifier on a customer's card. This is the only term that needs no policy. */
export function confirmBlock(rule) {
  const { fields, read } = blockForm(rule);
  const group = h("fieldset", { class: "stack" }, fields);
  confirmChange("Block this customer?", "Block", rule.identifier, {
    isDanger: true,
    intro: [
      "All checks and reservations of ",
      subject(rule.identifier),
      " with the type ",
      subject(rule.type),
      " are denied.",
    ],
    fields: group,
    async apply(send, confirm) {
      await changeTerm(send, rule, "Block", read(group.elements), confirm);
      return "The block was saved.";
    },
  });
}

export function confirmUnblock(rule) {
  confirmChange("Unblock this customer?", "Unblock", rule.identifier, {
    intro: [subject(rule.identifier), " will no longer be blocked under the type ", subject(rule.type), "."],
    async apply(send) {
      await changeTerm(send, rule, "Block", { remove: ["block"] });
      return "The block was removed.";
    },
  });
}

/** Opens the dialog that sets one term of the identifier on a customer's card. */
export function setTerm({ rule, policy: { plans }, limiter }) {
  const limits = limiter.limits.filter(({ limit }) => limit !== null).map(parseLimit);
  const overrides = limits.map((limit) => overrideForm(limit, rule.overrides?.[limit.key] ?? {}));
  const caps = limits.filter(({ metered }) => metered).map((limit) => capForm(limit, rule.caps?.[limit.key]));
  const forms = [
    plans.length > 0 ? planForms(rule, plans) : [],
    overrides,
    caps,
    blockForm(rule),
    billingPeriodForm(rule),
  ].flat();
  const group = h("fieldset", { class: "stack" }, forms[0].fields);
  const onchange = () => group.replaceChildren(...forms[choice.value].fields.filter(Boolean));
  const choice = select({ name: "term", onchange }, [...forms.map(({ title }) => escapeText(title)).entries()]);
  confirmChange("Set a term?", "Set", rule.identifier, {
    intro: ["This replaces one term of ", subject(rule.identifier), ", and changes no other."],
    fields: [field("Term", choice), group],
    async apply(send, confirm) {
      const { title, read } = forms[choice.value];
      await changeTerm(send, rule, title, read(group.elements), confirm);
      return "The term was saved.";
    },
  });
}

/** Asks the user for confirmation, and removes one of the terms that `listTerms` returns. */
export function removeTerm(rule, { title, removal }) {
  const effect = removal.removeCaps
    ? "Unless their plan or the policy has a cap, their overage on a soft limit becomes unlimited."
    : "This can raise or lower what they may use.";
  confirmChange("Remove this term?", "Remove", rule.identifier, {
    isDanger: true,
    intro: [subject(rule.identifier), " loses the term ", subject(title), ` at once. ${effect} All other terms stay.`],
    async apply(send, confirm) {
      await changeTerm(send, rule, title, removal, confirm);
      return "The term was removed.";
    },
  });
}
