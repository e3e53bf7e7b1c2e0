// @ts-check
/** The dialogs that create, change and delete the plans of a policy. */

import { getJson, toError, withQuery } from "../api.js";
import { confirmChange, subject } from "../change.js";
import { field, h, textInput } from "../dom.js";
import { escapeText } from "../format.js";
import { readName } from "../input.js";
import { sessionSignal } from "../lifetime.js";
import { describeRate, toLimitKey } from "../limits.js";
import { capField, changeFields, readCap, readChange } from "./limit-editor.js";
import { policyPath } from "./policy-change.js";

/** @typedef {{ name?: string, limits: Record<string, { overage: number | string }> }} Plan */
/** @typedef {{ name: string | null, metered: boolean, windowMs: number, period: string, algorithm: string }} Limit */
/** @typedef {{ binding: string, type: string, limits: Limit[], plans: Plan[] }} Policy */
/** @typedef {(method: string, path: string, options?: object) => Promise<any>} Send */

const CHANGED = "The plan has changed since you opened it.";

/** @type {(policy: Policy, name?: string) => string | undefined} */
const serializePlan = ({ plans }, name) => JSON.stringify(plans.find((plan) => plan.name === name)?.limits);

/**
 * Throws a conflict unless the stored plan is `expected`. A plan has no revision, so the node would replace or delete
 * one that the user has not seen.
 * @param {Policy} policy
 * @param {string | undefined} name
 * @param {string | undefined} expected
 * @param {string} detail
 */
async function expectPlan(policy, name, expected, detail) {
  const stored = await getJson(withQuery(policyPath(policy), { binding: policy.binding }), { signal: sessionSignal() });
  if (serializePlan(stored, name) !== expected) throw toError({ title: "Conflict", code: "revision_changed", detail });
}

/**
 * Opens the dialog that stores a plan. If `plan` has no name, the user creates one.
 * @param {Policy} policy
 * @param {Plan} plan the values with which the form starts
 */
export function editPlan(policy, plan) {
  const isNew = plan.name === undefined;
  const input = textInput("plan", plan.name, { required: true });
  const groups = policy.limits.map((limit) => {
    const change = plan.limits[toLimitKey(limit)] ?? {};
    const legend = h("legend", {}, escapeText(describeRate(limit)));
    const cap = limit.metered && capField(change);
    return h("fieldset", { class: "limit", name: toLimitKey(limit) }, legend, changeFields(limit, change), cap);
  });
  const dropped = Object.keys(plan.limits).filter((key) => !groups.some(({ name }) => name === key));
  confirmChange(isNew ? "Create a plan?" : "Change this plan?", isNew ? "Create" : "Change", plan.name, {
    intro: [
      isNew ? "A plan" : subject(plan.name),
      " applies immediately to the customers who have it. An empty field keeps the value of the policy.",
      dropped.length > 0 &&
        ` The policy lacks these limits, so restore it first to keep them: ${escapeText(dropped.join(", "))}.`,
    ],
    fields: [isNew && field("Name", input), ...groups],
    /** @type {(send: Send, confirm?: boolean) => Promise<string>} */
    async apply(send, confirm) {
      const { binding } = policy;
      const name = readName(input);
      const changes = groups.map(({ name, elements }) => [name, { ...readChange(elements), ...readCap(elements) }]);
      const limits = Object.fromEntries(changes.filter(([, change]) => JSON.stringify(change) !== "{}"));
      if (isNew) await expectPlan(policy, name, undefined, "A plan with this name already exists.");
      else await expectPlan(policy, name, serializePlan(policy, name), CHANGED);
      await send("PUT", withQuery(policyPath(policy, "plans", name), { binding, confirm }), { body: { limits } });
      return "The plan was saved.";
    },
  });
}

/**
 * @param {Policy} policy
 * @param {Plan} plan
 */
export function deletePlan(policy, { name }) {
  confirmChange("Delete this plan?", "Delete", name, {
    isDanger: true,
    intro: [subject(name), " can be deleted only if it is no customer's current or pending plan."],
    fields: [],
    /** @param {Send} send */
    async apply(send) {
      await expectPlan(policy, name, serializePlan(policy, name), CHANGED);
      const path = withQuery(policyPath(policy, "plans", name), { binding: policy.binding });
      await send("DELETE", path);
      return "The plan was deleted.";
    },
  });
}
