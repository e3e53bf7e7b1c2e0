/** The dialogs that change policies and terms. */

import { encodePath, postJson, request, withQuery } from "../api.js";
import { confirmChange, subject } from "../change.js";
import { field, h, numberInput, readTime, select, textInput, timeInput } from "../dom.js";
import { escapeText, formatCount } from "../format.js";
import { parseLimit, readOverrides } from "../limits.js";
import { alertFields, limitEditor, readAlerts, readLimits } from "./limit-editor.js";

const MODES = Object.entries({ "": "Unchanged", false: "Hard: can deny", true: "Soft: can be exceeded" });
const CAP_ATTRIBUTES = { pattern: "unlimited|\\d{1,16}", title: "A number, or unlimited to remove the cap" };

export function policyPath({ binding, type }, confirm) {
  return withQuery(`admin/policies/${encodePath(type)}`, { binding, confirm });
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
  confirmChange(isNew ? "Create a policy?" : "Change this policy?", isNew ? "Create" : "Change", status, done, {
    intro: [
      "The policy applies immediately to checks of ",
      isNew ? "its type" : subject(policy.type),
      " that specify no limits.",
    ],
    fields: [isNew && field("Binding", binding), isNew && field("Type", type), limits],
    async apply(confirm) {
      const path = policyPath({ binding: binding.value, type: type.value }, confirm);
      await request(path, { method: "PUT", body: { limits: readLimits(limits) }, revision: policy.revision });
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
      " will need limits of their own. ",
      `Its plans are deleted too, and so are its customers' terms: ${formatCount(policy.identifiers)}.`,
    ],
    async apply(confirm) {
      await request(policyPath(policy, confirm), { method: "DELETE", revision: policy.revision });
      return "The policy was deleted.";
    },
  });
}

const futureTime = (label, ms) => field(label, timeInput("time", ms, Date.now()));
const readNumber = (input) => (input?.value ? input.valueAsNumber : undefined);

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
  const read = () => ({ billingPeriod: { anchorTime: readTime(anchor), timeZone: zone.value || undefined } });
  return { title: "Billing period", fields, read };
}

/** Shows only the stored `change`. Saving the resulting limit would shield it from later edits of the plan or policy. */
function overrideForm({ key, algorithm, metered }, change) {
  const fields = [
    h("p", { class: "note" }, "An empty field keeps the value of the plan, or else of the policy."),
    field("Amount", numberInput("requests", change.requests, { min: 0 })),
    algorithm === "token-bucket" && field("Burst", numberInput("burst", change.burst)),
    field("Mode", select({ name: "soft" }, MODES, String(change.soft))),
    ...(metered ? alertFields(change) : []),
    futureTime("Until, in your local time (optional)", change.expiresTime),
  ];
  function read(inputs) {
    const amounts = { requests: readNumber(inputs.requests), burst: readNumber(inputs.burst) };
    const soft = inputs.soft.value ? inputs.soft.value === "true" : undefined;
    return { overrides: { [key]: { ...amounts, soft, ...readAlerts(inputs), expiresTime: readTime(inputs.time) } } };
  }
  return { title: `Override of ${escapeText(key)}`, fields, read };
}

function capForm({ key }, { overage, expiresTime } = {}) {
  const cap = textInput("cap", overage, { ...CAP_ATTRIBUTES, required: true });
  const fields = [
    field("Overage cap, if soft (a number, or unlimited)", cap),
    futureTime("Until, in your local time (optional)", expiresTime),
  ];
  const read = ({ time }) => {
    const overage = cap.value === "unlimited" ? cap.value : Number(cap.value);
    return { overrides: { [key]: { overage, expiresTime: readTime(time) } } };
  };
  return { title: `Cap of ${escapeText(key)}`, fields, read };
}

function changeTerms({ binding, type, identifier }, change, confirm) {
  return postJson(withQuery("terms", { binding }), { type, identifier, ...change, confirm });
}

/** Opens the dialog that blocks the identifier on a customer's card. This is the only term that needs no policy. */
export function confirmBlock(rule, status, done) {
  const { fields, read } = blockForm(rule);
  const group = h("fieldset", { class: "stack" }, fields);
  confirmChange("Block this customer?", "Block", status, done, {
    isDanger: true,
    intro: [
      "All checks and reservations of ",
      subject(rule.identifier),
      " with the type ",
      subject(rule.type),
      " are denied.",
    ],
    fields: group,
    async apply(confirm) {
      await changeTerms(rule, read(group.elements), confirm);
      return "The customer was blocked.";
    },
  });
}

/** Opens the dialog that sets one term of the identifier on a customer's card. */
export function setTerm({ rule, policy: { plans }, limiter }, status, done) {
  const limits = limiter.limits.filter(({ limit }) => limit !== null).map(parseLimit);
  const overrides = limits.map((limit) => overrideForm(limit, readOverrides(rule)[limit.key] ?? {}));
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
  const choice = select({ name: "term", onchange }, [...forms.map(({ title }) => title).entries()]);
  confirmChange("Set a term?", "Set", status, done, {
    intro: ["This replaces one term of ", subject(rule.identifier), ", and changes no other."],
    fields: [field("Term", choice), group],
    async apply(confirm) {
      await changeTerms(rule, forms[choice.value].read(group.elements), confirm);
      return "The term was saved.";
    },
  });
}

/** Asks the user for confirmation, and removes one of the terms that `listTerms` returns. */
export function removeTerm(rule, { title, removal }, status, done) {
  confirmChange("Remove this term?", "Remove", status, done, {
    isDanger: true,
    intro: [subject(rule.identifier), " loses the term ", subject(title), ", and keeps all others."],
    async apply(confirm) {
      await changeTerms(rule, removal, confirm);
      return "The term was removed.";
    },
  });
}
