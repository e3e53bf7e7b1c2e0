//! One operation of the document, as its entry in the table of routes describes it.

use schemars::generate::SchemaSettings;
use schemars::transform::transform_subschemas;
use schemars::{JsonSchema, Schema, SchemaGenerator};
use serde_json::{Map, Value, json};

use super::names::Names;

/// What a route's own entry says about it. [`super::describe`] adds what is the same for every route.
pub(crate) struct Operation<'a> {
    pub(crate) names: &'a Names,
    schemas: &'a mut Schemas,
    pub(super) json: Value,
    /// Statuses of problems that only this operation has.
    pub(super) problems: Vec<u16>,
}

impl<'a> Operation<'a> {
    pub(super) fn new(names: &'a Names, schemas: &'a mut Schemas) -> Self {
        Self {
            names,
            schemas,
            json: json!({"parameters": [], "responses": {}}),
            problems: Vec::new(),
        }
    }

    /// Adds a description to the summary.
    pub(crate) fn note(mut self, text: &str) -> Self {
        self.json["description"] = json!(text);
        self
    }

    /// The operation has problems of these statuses too.
    pub(crate) fn problems(mut self, statuses: &[u16]) -> Self {
        self.problems.extend(statuses);
        self
    }

    /// The body may be missing.
    pub(crate) fn optional_body(mut self) -> Self {
        self.json["requestBody"]["required"] = false.into();
        self
    }

    /// Adds an optional parameter of the query string.
    pub(crate) fn query(mut self, name: &str, description: &str, schema: Value) -> Self {
        self.parameter(
            json!({"name": name, "in": "query", "description": description, "schema": schema}),
        );
        self
    }

    /// Describes a part of the path.
    pub(super) fn path(
        mut self,
        name: &str,
        description: &str,
        schema: Value,
        example: &str,
    ) -> Self {
        self.parameter(json!({
            "name": name, "in": "path", "required": true, "description": description, "schema": schema,
            "example": example,
        }));
        self
    }

    /// The operation accepts a `T` as its body.
    pub(crate) fn takes<T: JsonSchema>(self) -> Self {
        let schema = self.schemas.taken.subschema_for::<T>();
        self.takes_json(schema)
    }

    /// The operation accepts a `T` without other fields as its body.
    pub(crate) fn takes_exactly<T: JsonSchema>(self) -> Self {
        let mut schema = T::json_schema(&mut self.schemas.taken);
        schema.insert("additionalProperties".to_owned(), false.into());
        self.takes_json(schema)
    }

    fn takes_json(mut self, schema: Schema) -> Self {
        self.json["requestBody"] =
            json!({"required": true, "content": {"application/json": {"schema": schema}}});
        self
    }

    /// The operation answers 200 with a `T`.
    pub(crate) fn answers<T: JsonSchema>(self) -> Self {
        self.answers_as::<T>(200)
    }

    pub(super) fn answers_as<T: JsonSchema>(mut self, status: u16) -> Self {
        let schema = self.schemas.given.subschema_for::<T>();
        let description = T::json_schema(&mut self.schemas.given).remove("description");
        self.json["responses"][status.to_string()] = json!({"description": description, "content": {"application/json": {"schema": schema}}});
        self
    }

    /// The operation answers 200 with text of this type, alone or beside JSON.
    pub(crate) fn answers_text(self, content_type: &str, description: &str) -> Self {
        self.answers_any("string", content_type, description)
    }

    /// The operation answers 200 with an object whose members are not described.
    pub(crate) fn answers_object(self, description: &str) -> Self {
        self.answers_any("object", "application/json", description)
    }

    fn answers_any(mut self, kind: &str, content_type: &str, description: &str) -> Self {
        let response = &mut self.json["responses"]["200"];
        if response.is_null() {
            *response = json!({"description": description});
        }
        let schema = json!({"type": kind, "description": description});
        response["content"][content_type] = json!({"schema": schema});
        self
    }

    pub(super) fn parameter(&mut self, parameter: Value) {
        self.json["parameters"].as_array_mut().expect("made as an array").push(parameter);
    }

    /// Adds a header to the answer with this status.
    pub(crate) fn header(
        mut self,
        status: u16,
        name: &str,
        description: &str,
        type_: &str,
    ) -> Self {
        let header = json!({"description": description, "schema": {"type": type_}});
        self.json["responses"][status.to_string()]["headers"][name] = header;
        self
    }
}

/// The schemas of bodies, which refer to each other by their names.
pub(super) struct Schemas {
    /// For what clients send.
    taken: SchemaGenerator,
    /// For what clients get.
    given: SchemaGenerator,
}

impl Schemas {
    pub(super) fn new() -> Self {
        let settings = SchemaSettings::draft2020_12().with(|settings| {
            settings.definitions_path = "/components/schemas".into();
            settings.meta_schema = None;
        });
        let taken = settings.clone().for_deserialize().into_generator();
        let given = settings.for_serialize().with_transform(close).into_generator();
        Self { taken, given }
    }

    /// All schemas, by their names.
    pub(super) fn into_json(mut self) -> Map<String, Value> {
        let mut schemas = self.given.take_definitions(true);
        // A type that is both has the schema of what the node accepts.
        schemas.append(&mut self.taken.take_definitions(true));
        schemas
    }
}

/// Forbids fields that are not described, because an answer has none. With `additionalProperties`, generated clients
/// would fail on the answers of a later version.
fn close(schema: &mut Schema) {
    if schema.get("properties").is_some() && schema.get("additionalProperties").is_none() {
        schema.insert("unevaluatedProperties".to_owned(), false.into());
    }
    transform_subschemas(&mut close, schema);
}
