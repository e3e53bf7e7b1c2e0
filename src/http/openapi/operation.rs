//! A builder for one operation of the OpenAPI document.

use schemars::generate::SchemaSettings;
use schemars::transform::transform_subschemas;
use schemars::{JsonSchema, Schema, SchemaGenerator};
use serde_json::{Map, Value, json};

use super::names::Names;
use crate::bindings::{Bindings, Class};

/// Builds the route-specific part of an OpenAPI operation. [`super::build_document`] adds the parts that all routes
/// share.
pub(crate) struct Operation<'a> {
    pub(super) bindings: &'a Bindings,
    schemas: &'a mut Schemas,
    pub(super) json: Value,
    /// The error statuses that are specific to this operation.
    pub(super) problems: Vec<u16>,
    /// Whether a request without an `Idempotency-Key` is rejected.
    pub(super) is_key_required: bool,
}

impl<'a> Operation<'a> {
    pub(super) fn new(bindings: &'a Bindings, schemas: &'a mut Schemas) -> Self {
        Self {
            bindings,
            schemas,
            json: json!({"parameters": [], "responses": {}}),
            problems: Vec::new(),
            is_key_required: false,
        }
    }

    /// Sets the operation's description, which supplements its summary.
    pub(crate) fn description(mut self, text: &str) -> Self {
        self.json["description"] = json!(text);
        self
    }

    /// Adds error responses with these statuses.
    pub(crate) fn error_statuses(mut self, statuses: &[u16]) -> Self {
        self.problems.extend(statuses);
        self
    }

    /// Marks the request body as optional.
    pub(crate) fn optional_body(mut self) -> Self {
        self.json["requestBody"]["required"] = false.into();
        self
    }

    /// Adds the fields of `T` as query parameters. The schema of `binding` lists this node's bindings of rate limiters,
    /// or all its bindings if the field's schema has the keyword `anyClass`.
    pub(crate) fn query_params<T: JsonSchema>(mut self) -> Self {
        let settings = SchemaSettings::draft2020_12().with(|it| it.inline_subschemas = true);
        let all = T::json_schema(&mut settings.into_generator()).to_value();
        for (name, field) in all["properties"].as_object().into_iter().flatten() {
            let schema = match (name.as_str(), field.get("anyClass")) {
                ("binding", Some(_)) => Names::new(self.bindings, None).binding_schema(),
                ("binding", None) => {
                    Names::new(self.bindings, Some(Class::RateLimiter)).binding_schema()
                }
                _ => parameter_schema(field),
            };
            let required =
                all["required"].as_array().is_some_and(|names| names.contains(&json!(name)));
            self.add_parameter(json!({
                "name": name, "in": "query", "required": required, "description": field["description"], "schema": schema,
            }));
        }
        self
    }

    /// Adds an optional query parameter that is not the field of a struct.
    pub(super) fn query_param(mut self, name: &str, description: &str, schema: Value) -> Self {
        self.add_parameter(
            json!({"name": name, "in": "query", "description": description, "schema": schema}),
        );
        self
    }

    /// Adds a path parameter.
    pub(super) fn path_param(
        mut self,
        name: &str,
        description: &str,
        schema: Value,
        example: &str,
    ) -> Self {
        self.add_parameter(json!({
            "name": name, "in": "path", "required": true, "description": description, "schema": schema,
            "example": example,
        }));
        self
    }

    /// Declares `T` as the request body.
    pub(crate) fn request_body<T: JsonSchema>(self) -> Self {
        let schema = self.schemas.requests.subschema_for::<T>();
        self.request_schema(schema)
    }

    /// Declares `T` as the request body, and forbids unknown fields.
    pub(crate) fn strict_request_body<T: JsonSchema>(self) -> Self {
        let mut schema = T::json_schema(&mut self.schemas.requests);
        schema.insert("additionalProperties".to_owned(), false.into());
        self.request_schema(schema)
    }

    fn request_schema(mut self, schema: Schema) -> Self {
        self.json["requestBody"] =
            json!({"required": true, "content": {"application/json": {"schema": schema}}});
        self
    }

    /// Declares `T` as the body of the 200 response.
    pub(crate) fn response_body<T: JsonSchema>(self) -> Self {
        self.response_for_status::<T>(200)
    }

    pub(super) fn response_for_status<T: JsonSchema>(mut self, status: u16) -> Self {
        let schema = self.schemas.responses.subschema_for::<T>();
        let description = T::json_schema(&mut self.schemas.responses).remove("description");
        self.json["responses"][status.to_string()] = json!({"description": description, "content": {"application/json": {"schema": schema}}});
        self
    }

    /// Declares a 200 response with a text body of this content type, alone or in addition to JSON.
    pub(crate) fn text_response(self, content_type: &str, description: &str) -> Self {
        self.add_ok_body("string", content_type, description)
    }

    /// Declares a 200 response with a JSON object whose fields are not described.
    pub(crate) fn object_response(self, description: &str) -> Self {
        self.add_ok_body("object", "application/json", description)
    }

    fn add_ok_body(mut self, json_type: &str, content_type: &str, description: &str) -> Self {
        let response = &mut self.json["responses"]["200"];
        if response.is_null() {
            *response = json!({"description": description});
        }
        let schema = json!({"type": json_type, "description": description});
        response["content"][content_type] = json!({"schema": schema});
        self
    }

    pub(super) fn add_parameter(&mut self, parameter: Value) {
        self.json["parameters"].as_array_mut().expect("created as an array").push(parameter);
    }

    /// Adds a header to the response with this status.
    pub(crate) fn response_header(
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

/// Converts the schema of a field to that of a query parameter, which may be left out, but cannot be `null`.
fn parameter_schema(field: &Value) -> Value {
    let mut schema = field.pointer("/anyOf/0").unwrap_or(field).clone();
    if let Some(not_null) = schema.pointer("/type/0") {
        schema["type"] = not_null.clone();
    }
    if let Some(Value::Array(values)) = schema.get_mut("enum") {
        values.retain(|value| !value.is_null());
    }
    schema
}

/// The schemas of bodies, which refer to each other by their names.
pub(super) struct Schemas {
    /// Generates the schemas of request bodies.
    requests: SchemaGenerator,
    /// Generates the schemas of response bodies.
    responses: SchemaGenerator,
}

impl Schemas {
    pub(super) fn new() -> Self {
        let settings = SchemaSettings::draft2020_12().with(|settings| {
            settings.definitions_path = "/components/schemas".into();
            settings.meta_schema = None;
        });
        let taken = settings.clone().for_deserialize().into_generator();
        let given = settings.for_serialize().with_transform(forbid_unknown_fields).into_generator();
        Self { requests: taken, responses: given }
    }

    /// Returns all generated schemas, by name.
    pub(super) fn into_json(mut self) -> Map<String, Value> {
        let mut schemas = self.responses.take_definitions(true);
        // A type that is used in both requests and responses gets the request schema.
        schemas.append(&mut self.requests.take_definitions(true));
        schemas
    }
}

/// Forbids undeclared fields in a response schema. Uses `unevaluatedProperties`, because with `additionalProperties`,
/// generated clients would fail on the responses of a later version.
fn forbid_unknown_fields(schema: &mut Schema) {
    if schema.get("properties").is_some() && schema.get("additionalProperties").is_none() {
        schema.insert("unevaluatedProperties".to_owned(), false.into());
    }
    transform_subschemas(&mut forbid_unknown_fields, schema);
}
