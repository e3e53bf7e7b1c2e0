//! The bindings and objects that a client of this node can name.

use serde_json::{Value, json};

use crate::bindings::{Bindings, Class};

/// The bindings and objects of each class that a client of this node can name.
pub(crate) struct Names {
    limiters: Named,
    logs: Named,
}

/// The bindings of one class, and an object of the first one.
pub(crate) struct Named {
    pub(super) bindings: Vec<String>,
    pub(super) object: &'static str,
    /// The object's id.
    pub(super) id: Option<String>,
}

impl Named {
    /// The schema of a binding's name.
    pub(super) fn schema(&self) -> Value {
        match self.bindings.is_empty() {
            true => json!({"type": "string", "minLength": 1}),
            false => json!({"type": "string", "enum": self.bindings}),
        }
    }
}

impl Names {
    pub(super) fn of(bindings: &Bindings) -> Self {
        let named = |class: Class, object: &'static str| {
            let bound = || bindings.iter().filter(|binding| binding.class == class);
            let id = |namespace: &tallykeep_machine::Namespace| {
                namespace.hex(namespace.object(object).id)
            };
            Named {
                bindings: bound().map(|binding| binding.name.clone()).collect(),
                object,
                id: bound().next().map(|binding| id(&binding.namespace)),
            }
        };
        Self {
            limiters: named(Class::RateLimiter, "wix:user-123"),
            logs: named(Class::AuditLogger, "2026-01-15"),
        }
    }

    /// The names for all classes together. The object belongs to the first binding.
    pub(super) fn any(&self) -> Named {
        let first = if self.limiters.bindings.is_empty() { &self.logs } else { &self.limiters };
        let bindings = [&self.limiters.bindings[..], &self.logs.bindings].concat();
        Named { bindings, object: first.object, id: first.id.clone() }
    }

    /// The names for one class.
    pub(super) fn class(&self, class: Class) -> &Named {
        match class {
            Class::RateLimiter => &self.limiters,
            Class::AuditLogger => &self.logs,
        }
    }
}
