//! Rewrites schemas in forms that generators of clients understand (docs/guide/generated-clients.md).
//!
//! Generators read `type`, `format`, `properties`, `required`, `items` and `enum`. They make poor code of `anyOf` and
//! `oneOf`, or code that does not compile. They ignore `if`, `dependentRequired` and `unevaluatedProperties`, so those
//! say what only validators need to know.

use schemars::Schema;
use schemars::transform::transform_subschemas;
use serde_json::{Map, Value, json};

type Members = Map<String, Value>;

/// Rewrites every schema of a document.
pub(super) fn rewrite(document: &mut Value) {
    let named = document["components"]["schemas"].clone();
    let mut rewrite = |value: &mut Value| {
        rewrite_schema(value.try_into().expect("a schema is an object or a boolean"), &named);
    };
    let schemas = document["components"]["schemas"].as_object_mut().expect("made as an object");
    schemas.values_mut().for_each(&mut rewrite);
    each_schema(&mut document["components"]["responses"], &mut rewrite);
    each_schema(&mut document["paths"], &mut rewrite);
}

/// Replaces the schema of a request's body by a reference, if it is none, and returns the schema with its name.
/// Generators would name it after any of the operations that have it.
pub(super) fn name_body(operation: &mut Value, id: &str) -> Option<(String, Value)> {
    let schema = operation.pointer_mut("/requestBody/content/application~1json/schema")?;
    let name = format!("{}{}Request", id[..1].to_uppercase(), &id[1..]);
    let reference = json!({"$ref": format!("#/components/schemas/{name}")});
    schema.get("$ref").is_none().then(|| (name, std::mem::replace(schema, reference)))
}

/// Calls `see` with the schema of each parameter, header and body.
fn each_schema(value: &mut Value, see: &mut impl FnMut(&mut Value)) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(|item| each_schema(item, see)),
        Value::Object(members) => {
            for (name, member) in members {
                if name == "schema" { see(member) } else { each_schema(member, see) }
            }
        }
        _ => {}
    }
}

/// `named` has the schemas that references lead to.
fn rewrite_schema(schema: &mut Schema, named: &Value) {
    if let Some(members) = schema.as_object_mut() {
        for keyword in ["anyOf", "oneOf"] {
            if let Some(Value::Array(variants)) = members.remove(keyword) {
                unite(members, keyword, variants, named);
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
    transform_subschemas(&mut |inner: &mut Schema| rewrite_schema(inner, named), schema);
}

fn has_type(schema: &Members, name: &str) -> bool {
    match schema.get("type") {
        Some(Value::Array(types)) => types.iter().any(|one| one == name),
        one => one.is_some_and(|one| one == name),
    }
}

/// Makes `schema` say that it is any, or exactly one, of `variants`.
fn unite(schema: &mut Members, keyword: &str, variants: Vec<Value>, named: &Value) {
    let resolved = variants.iter().map(|variant| match variant["$ref"].as_str() {
        Some(path) => &named[path.rsplit('/').next().unwrap_or_default()],
        None => variant,
    });
    let resolved: Vec<&Value> = resolved.collect();
    if resolved.iter().all(|variant| variant["const"].is_string()) {
        enumerate(schema, &resolved);
    } else if resolved.iter().all(|variant| variant["properties"].is_object()) {
        merge(schema, &resolved);
        if keyword == "oneOf" {
            // The name of the only member says which variant it is.
            schema.extend(["minProperties", "maxProperties"].map(|it| (it.to_owned(), 1.into())));
        }
    } else if matches!(&variants[..], [one, null] if null["type"] == "null" && one.get("anyOf").is_none())
    {
        // Generators know this form of an optional value.
        schema.insert(keyword.to_owned(), variants.into());
    } else {
        schema.extend(by_type(variants));
    }
}

/// Texts become an `enum`. Their descriptions become a list in that of the schema.
fn enumerate(schema: &mut Members, variants: &[&Value]) {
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

/// Objects become one with the members of all. A Java client would take every answer for the first variant.
fn merge(schema: &mut Members, variants: &[&Value]) {
    let mut properties = Members::new();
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
    // The members that are required by all variants that have `member`, or by all.
    let required = |member: Option<&str>| -> Vec<&String> {
        let has = |variant: &&&Value| member.is_none_or(|it| !variant["properties"][it].is_null());
        let is_required = |name: &&String| {
            let mut lists =
                variants.iter().filter(has).map(|variant| variant["required"].as_array());
            lists.all(|list| list.is_some_and(|list| list.iter().any(|it| it == *name)))
        };
        properties.keys().filter(is_required).collect()
    };
    let always = required(None);
    let dependent = properties.keys().filter_map(|member| {
        let mut others = required(Some(member));
        others.retain(|other| *other != member && !always.contains(other));
        (!others.is_empty()).then(|| (member.clone(), json!(others)))
    });
    let dependent: Members = dependent.collect();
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

/// Variants of different JSON types, such as a limit or an array of limits, become conditions. Clients get a member that
/// takes any value. Only the first variant may lack a `type`.
fn by_type(variants: Vec<Value>) -> Members {
    let flat = variants.into_iter().flat_map(|variant| match variant["anyOf"].as_array() {
        Some(inner) => inner.clone(),
        None => vec![variant],
    });
    let chain = flat.reduce(
        |rest, variant| json!({"if": {"type": variant["type"]}, "then": variant, "else": rest}),
    );
    chain.and_then(|chain| chain.as_object().cloned()).unwrap_or_default()
}
