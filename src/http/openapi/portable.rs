//! Rewrites schemas into forms that client generators support (docs/guide/generated-clients.md).
//!
//! Generators read `type`, `format`, `properties`, `required`, `items` and `enum`. For `anyOf` and `oneOf`, they
//! produce poor code, or code that does not compile. They ignore `if`, `dependentRequired` and `unevaluatedProperties`,
//! so these keywords express the constraints that only validators need.

use schemars::Schema;
use schemars::transform::transform_subschemas;
use serde_json::{Map, Value, json};

type JsonObject = Map<String, Value>;

/// Rewrites every schema of an OpenAPI document into a form that client generators support.
pub(super) fn make_schemas_portable(document: &mut Value) {
    let named = document["components"]["schemas"].clone();
    let mut rewrite = |value: &mut Value| {
        rewrite_schema(value.try_into().expect("a schema is an object or a boolean"), &named);
    };
    let schemas = document["components"]["schemas"].as_object_mut().expect("created as an object");
    schemas.values_mut().for_each(&mut rewrite);
    for_each_schema(&mut document["components"]["responses"], &mut rewrite);
    for_each_schema(&mut document["paths"], &mut rewrite);
}

/// Replaces an inline request body schema with a reference, and returns the schema with its new name. Otherwise client
/// generators would name the schema after an arbitrary operation that uses it.
pub(super) fn extract_body_schema(operation: &mut Value, id: &str) -> Option<(String, Value)> {
    let schema = operation.pointer_mut("/requestBody/content/application~1json/schema")?;
    let name = format!("{}{}Request", id[..1].to_uppercase(), &id[1..]);
    let reference = json!({"$ref": format!("#/components/schemas/{name}")});
    schema.get("$ref").is_none().then(|| (name, std::mem::replace(schema, reference)))
}

/// Calls `visit` with the schema of each parameter, header and body.
fn for_each_schema(value: &mut Value, visit: &mut impl FnMut(&mut Value)) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(|item| for_each_schema(item, visit)),
        Value::Object(members) => {
            for (name, member) in members {
                if name == "schema" { visit(member) } else { for_each_schema(member, visit) }
            }
        }
        _ => {}
    }
}

/// Rewrites a schema and its subschemas. `definitions` contains the targets of references.
fn rewrite_schema(schema: &mut Schema, definitions: &Value) {
    if let Some(members) = schema.as_object_mut() {
        for keyword in ["anyOf", "oneOf"] {
            if let Some(Value::Array(variants)) = members.remove(keyword) {
                add_union(members, keyword, variants, definitions);
            }
        }
        // Without this format, an integer gets 32 bits, which is too few for a time.
        if has_type(members, "integer") {
            members.insert("format".to_owned(), "int64".into());
        }
        // Generators write such defaults into their code as if they were texts.
        if members.contains_key("$ref") || members.get("default") == Some(&Value::Null) {
            members.remove("default");
        }
    }
    transform_subschemas(&mut |inner: &mut Schema| rewrite_schema(inner, definitions), schema);
}

fn has_type(schema: &JsonObject, name: &str) -> bool {
    match schema.get("type") {
        Some(Value::Array(types)) => types.iter().any(|one| one == name),
        one => one.is_some_and(|one| one == name),
    }
}

/// Adds the union of `variants` to `schema`, in a form that generators support. `keyword` is `anyOf` or `oneOf`.
fn add_union(schema: &mut JsonObject, keyword: &str, variants: Vec<Value>, definitions: &Value) {
    let resolved = variants.iter().map(|variant| match variant["$ref"].as_str() {
        Some(path) => &definitions[path.rsplit('/').next().unwrap_or_default()],
        None => variant,
    });
    let resolved: Vec<&Value> = resolved.collect();
    if resolved.iter().all(|variant| variant["const"].is_string()) {
        add_enum(schema, &resolved);
    } else if resolved.iter().all(|variant| variant["properties"].is_object()) {
        merge_objects(schema, &resolved);
        if keyword == "oneOf" {
            // The name of the only field identifies the variant.
            schema.extend(["minProperties", "maxProperties"].map(|it| (it.to_owned(), 1.into())));
        }
    } else if matches!(&variants[..], [one, null] if null["type"] == "null" && one.get("anyOf").is_none())
    {
        // Generators know this form of an optional value.
        schema.insert(keyword.to_owned(), variants.into());
    } else {
        schema.extend(to_if_then_else(variants));
    }
}

/// Converts string variants to an `enum`, and lists their descriptions in the schema's description.
fn add_enum(schema: &mut JsonObject, variants: &[&Value]) {
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let meanings = variants.iter().map(|variant| {
        format!("- `{}`: {}", text(&variant["const"]), text(&variant["description"]))
    });
    let head = schema.get("description").map(|head| text(head) + "\n");
    let lines: Vec<String> = head.into_iter().chain(meanings).collect();
    schema.insert("description".to_owned(), lines.join("\n").into());
    schema.insert("type".to_owned(), "string".into());
    schema.insert("enum".to_owned(), variants.iter().map(|it| it["const"].clone()).collect());
}

/// Merges object variants into one object with all their fields. Otherwise a Java client would parse every response as
/// the first variant.
fn merge_objects(schema: &mut JsonObject, variants: &[&Value]) {
    let mut properties = JsonObject::new();
    for variant in variants {
        for (name, property) in variant["properties"].as_object().into_iter().flatten() {
            let mut property = property.clone();
            if variant["properties"].as_object().is_some_and(|all| all.len() == 1)
                && property.get("description").is_none()
                && let Some(description) = variant.get("description")
            {
                property["description"] = description.clone();
            }
            properties.entry(name).or_insert(property);
        }
    }
    // The fields that are required by all variants that contain `field`, or by all variants if it is `None`.
    let required = |field: Option<&str>| -> Vec<&String> {
        let has = |variant: &&&Value| field.is_none_or(|it| !variant["properties"][it].is_null());
        let is_required = |name: &&String| {
            let mut lists =
                variants.iter().filter(has).map(|variant| variant["required"].as_array());
            lists.all(|list| list.is_some_and(|list| list.iter().any(|it| it == *name)))
        };
        properties.keys().filter(is_required).collect()
    };
    let always = required(None);
    let dependent = properties.keys().filter_map(|field| {
        let mut others = required(Some(field));
        others.retain(|other| *other != field && !always.contains(other));
        (!others.is_empty()).then(|| (field.clone(), json!(others)))
    });
    let dependent: JsonObject = dependent.collect();
    schema.insert("type".to_owned(), "object".into());
    if !always.is_empty() {
        schema.insert("required".to_owned(), json!(always));
    }
    if !dependent.is_empty() {
        schema.insert("dependentRequired".to_owned(), dependent.into());
    }
    schema.insert("properties".to_owned(), properties.into());
    for closed in ["additionalProperties", "unevaluatedProperties"] {
        if variants.iter().any(|variant| variant[closed] == false) {
            schema.insert(closed.to_owned(), false.into());
        }
    }
}

/// Converts a union of different JSON types, such as a limit or an array of limits, to a chain of `if`/`then`/`else`
/// conditions on the type. Client generators ignore these conditions, and generate a field that accepts any value. Only
/// the first variant may lack a `type`.
fn to_if_then_else(variants: Vec<Value>) -> JsonObject {
    let flat = variants.into_iter().flat_map(|variant| match variant["anyOf"].as_array() {
        Some(inner) => inner.clone(),
        None => vec![variant],
    });
    let chain = flat.reduce(
        |rest, variant| json!({"if": {"type": variant["type"]}, "then": variant, "else": rest}),
    );
    chain.and_then(|chain| chain.as_object().cloned()).unwrap_or_default()
}
