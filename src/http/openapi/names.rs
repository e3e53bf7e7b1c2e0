//! The binding names and example objects that the OpenAPI document uses.

use serde_json::{Value, json};

use crate::bindings::{Bindings, Class};

/// This node's binding names of one class or of all classes, and an example object of the first binding.
pub(super) struct Names {
    pub(super) bindings: Vec<String>,
    pub(super) object: &'static str,
    /// The id of the example object.
    pub(super) id: Option<String>,
}

impl Names {
    /// Collects the bindings of `class` or, without one, those of each class in turn.
    pub(super) fn new(bindings: &Bindings, class: Option<Class>) -> Self {
        let classes = Class::ALL.into_iter().filter(|one| class.is_none_or(|class| class == *one));
        let of_class = |class| bindings.iter().filter(move |binding| binding.class == class);
        let bound: Vec<_> = classes.flat_map(of_class).collect();
        let object = match class.or(bound.first().map(|binding| binding.class)) {
            Some(Class::RateLimiter) => "wix:user-123",
            Some(Class::AuditLogger) | None => "2026-01-15",
        };
        let id = bound.first().map(|it| it.namespace.format_id(it.namespace.object(object).id));
        Self { bindings: bound.iter().map(|binding| binding.name.clone()).collect(), object, id }
    }

    /// Returns the JSON schema for a binding name.
    pub(super) fn binding_schema(&self) -> Value {
        match self.bindings.is_empty() {
            true => json!({"type": "string", "minLength": 1}),
            false => json!({"type": "string", "enum": self.bindings}),
        }
    }
}
