//! Writes the JSON of decisions, which make up nearly all of a busy node's responses.
//!
//! serde_json would search each field's name for characters to escape, which takes longer than deciding the check. The `serde`
//! attributes of these types only describe their schemas.

use core::fmt::NumBuffer;

use serde::Serialize;

use super::limiters::{
    AppliedLimits, AtomicDecision, CheckResult, CheckResults, Decision, LimitDecision,
    NamedLimitDecision, ReserveResult, ReserveResults,
};
use crate::Results;

/// The JSON of a usual decision fits into this size.
const DECISION_BYTES: usize = 128;

/// A JSON object that writes itself.
pub trait JsonObject {
    /// Appends the object's fields.
    fn write_fields(&self, out: &mut FieldWriter);

    /// Returns the object's JSON.
    fn to_json(&self) -> Vec<u8> {
        let mut out = FieldWriter(Vec::with_capacity(DECISION_BYTES));
        out.write_object(self);
        out.0.pop();
        out.0
    }
}

/// Appends fields, each followed by a comma. The last comma of an object or a list becomes its bracket.
pub struct FieldWriter(Vec<u8>);

impl FieldWriter {
    /// Must be inlined, so that a name is copied without a call.
    #[inline(always)]
    fn write_name(&mut self, name: &'static str) {
        self.0.push(b'"');
        self.0.extend_from_slice(name.as_bytes());
        self.0.extend_from_slice(b"\":");
    }

    #[inline(always)]
    fn write_number(&mut self, name: &'static str, number: impl Into<Option<u64>>) {
        let Some(number) = number.into() else { return };
        self.write_name(name);
        self.0.extend_from_slice(number.format_into(&mut NumBuffer::new()).as_bytes());
        self.0.push(b',');
    }

    #[inline(always)]
    fn write_if_true(&mut self, name: &'static str, is_true: bool) {
        if is_true {
            self.write_name(name);
            self.0.extend_from_slice(b"true,");
        }
    }

    #[inline(always)]
    fn write_value(&mut self, name: &'static str, value: &impl Serialize) {
        self.write_name(name);
        serde_json::to_writer(&mut self.0, value).expect("a body of the API serializes to JSON");
        self.0.push(b',');
    }

    /// Appends the fields of `object`, which must have at least one.
    fn write_flattened(&mut self, object: &impl Serialize) {
        let start = self.0.len();
        serde_json::to_writer(&mut self.0, object).expect("a body of the API serializes to JSON");
        self.0.remove(start);
        self.0.pop();
        self.0.push(b',');
    }

    /// Appends a list of objects, unless it is empty.
    #[inline(always)]
    fn write_list(&mut self, name: &'static str, objects: &[impl JsonObject]) {
        if !objects.is_empty() {
            self.0.reserve(objects.len() * DECISION_BYTES);
            self.write_name(name);
            self.0.push(b'[');
            objects.iter().for_each(|object| self.write_object(object));
            self.close(b']');
        }
    }

    fn write_object(&mut self, object: &(impl JsonObject + ?Sized)) {
        self.0.push(b'{');
        object.write_fields(self);
        self.close(b'}');
    }

    fn close(&mut self, bracket: u8) {
        self.0.pop();
        self.0.extend_from_slice(&[bracket, b',']);
    }

    fn write_result(&mut self, status: u16, limit: u64, decision: &impl JsonObject) {
        self.write_number("status", u64::from(status));
        self.write_number("limit", limit);
        decision.write_fields(self);
    }
}

impl JsonObject for LimitDecision {
    fn write_fields(&self, out: &mut FieldWriter) {
        let Self { allowed, reason, remaining, reset_time, retry_after, retry_after_ms, balance } =
            *self;
        out.write_value("allowed", &allowed);
        if let Some(reason) = reason {
            out.write_value("reason", &reason);
        }
        out.write_number("remaining", remaining);
        out.write_number("resetTime", reset_time);
        out.write_number("retryAfter", retry_after);
        out.write_number("retryAfterMs", retry_after_ms);
        out.write_number("balance", balance);
    }
}

impl JsonObject for NamedLimitDecision {
    fn write_fields(&self, out: &mut FieldWriter) {
        let Self {
            name,
            limit,
            limit_decision,
            held,
            overage_cap,
            overage,
            skipped,
            soft,
            would_deny,
        } = self;
        out.write_value("name", name);
        out.write_number("limit", *limit);
        limit_decision.write_fields(out);
        out.write_number("held", *held);
        out.write_number("overageCap", *overage_cap);
        out.write_number("overage", *overage);
        out.write_if_true("skipped", *skipped);
        out.write_if_true("soft", *soft);
        out.write_if_true("wouldDeny", *would_deny);
    }
}

impl JsonObject for Decision {
    fn write_fields(&self, out: &mut FieldWriter) {
        let Self { limit_decision, limits, would_deny } = self;
        limit_decision.write_fields(out);
        out.write_list("limits", limits);
        out.write_if_true("wouldDeny", *would_deny);
    }
}

impl JsonObject for AtomicDecision {
    fn write_fields(&self, out: &mut FieldWriter) {
        let Self { decision, results, policies, reservation } = self;
        decision.write_fields(out);
        out.write_list("results", results);
        out.write_list("policies", policies);
        reservation.iter().for_each(|reservation| out.write_flattened(reservation));
    }
}

impl JsonObject for CheckResult {
    fn write_fields(&self, out: &mut FieldWriter) {
        match self {
            Self::Decided { status, limit, decision, results, replayed } => {
                out.write_result(*status, *limit, decision);
                out.write_list("results", results);
                out.write_if_true("replayed", *replayed);
            }
            Self::Failed(problem) => out.write_flattened(problem),
        }
    }
}

impl JsonObject for ReserveResult {
    fn write_fields(&self, out: &mut FieldWriter) {
        match self {
            Self::Decided { status, limit, decision, replayed } => {
                out.write_result(*status, *limit, decision);
                out.write_if_true("replayed", *replayed);
            }
            Self::Failed(problem) => out.write_flattened(problem),
        }
    }
}

impl JsonObject for AppliedLimits {
    fn write_fields(&self, out: &mut FieldWriter) {
        out.write_flattened(self);
    }
}

impl JsonObject for CheckResults {
    fn write_fields(&self, out: &mut FieldWriter) {
        match self {
            Self::Each { results, policies } => {
                out.write_list("results", results);
                out.write_list("policies", policies);
            }
            Self::Together(decision) => decision.write_fields(out),
        }
    }
}

impl JsonObject for ReserveResults {
    fn write_fields(&self, out: &mut FieldWriter) {
        out.write_list("results", &self.results);
        out.write_list("policies", &self.policies);
    }
}

impl JsonObject for Results<CheckResult> {
    fn write_fields(&self, out: &mut FieldWriter) {
        out.write_list("results", &self.results);
    }
}
