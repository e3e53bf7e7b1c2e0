//! The binding names and example objects that the OpenAPI document uses.

use serde_json::{Value, json};

use tallykeep_machine::Namespace;

use crate::bindings::{Bindings, Class};

/// This node's binding names and an example object, for each class.
pub(crate) struct Names {
    limiters: ClassNames,
    logs: ClassNames,
}

/// The binding names of one class, and an example object of the first binding.
pub(crate) struct ClassNames {
    pub(super) bindings: Vec<String>,
    pub(super) object: &'static str,
    /// The id of the example object.
    pub(super) id: Option<String>,
}

impl ClassNames {
    /// Returns the JSON schema for a binding name.
    pub(super) fn binding_schema(&self) -> Value {
        match self.bindings.is_empty() {
            true => json!({"type": "string", "minLength": 1}),
            false => json!({"type": "string", "enum": self.bindings}),
        }
    }
}

impl Names {
    pub(super) fn new(bindings: &Bindings) -> Self {
        let named = |class: Class, object: &'static str| {
            let bound = || bindings.iter().filter(|binding| binding.class == class);
            let id = |namespace: &Namespace| namespace.format_id(namespace.object(object).id);
            ClassNames {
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

    /// Returns the binding names of all object classes together. The example object belongs to the first binding.
    pub(super) fn all_classes(&self) -> ClassNames {
        let first = if self.limiters.bindings.is_empty() { &self.logs } else { &self.limiters };
        let bindings = [&self.limiters.bindings[..], &self.logs.bindings].concat();
        ClassNames { bindings, object: first.object, id: first.id.clone() }
    }

    /// Returns the binding names and the example object for one object class.
    pub(super) fn for_class(&self, class: Class) -> &ClassNames {
        match class {
            Class::RateLimiter => &self.limiters,
            Class::AuditLogger => &self.logs,
        }
    }
}
