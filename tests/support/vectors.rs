//! Reads `vectors.json`, for the tests of the server and of the Rust client.

use serde_json::{Map, Value};

/// Returns the top-level section `name` of the file.
pub(crate) fn section(name: &str) -> Value {
    let mut directories = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).ancestors();
    let read =
        |directory: &std::path::Path| std::fs::read(directory.join("tests/data/vectors.json")).ok();
    let file = directories.find_map(read).expect("the tests run in the repository");
    serde_json::from_slice::<Value>(&file).expect("the file is JSON")[name].take()
}

/// Returns the test cases of the section `name`.
pub(crate) fn cases(name: &str) -> Vec<Value> {
    let cases = section(name)["cases"].as_array().expect("cases").clone();
    assert!(!cases.is_empty());
    cases
}

/// Expands `shorthand` with [`json`], and parses the result. Returns `None` if `serde_json` rejects it.
pub(crate) fn value(shorthand: &Value) -> Option<Value> {
    serde_json::from_str(&json(shorthand)).ok()
}

/// Expands the file's shorthand notation (`$text`, `$array`, `$object` and `$number`) to JSON text. The result may
/// contain lone surrogates or `NaN`.
pub(crate) fn json(shorthand: &Value) -> String {
    let repeat_count =
        |pair: &Value| usize::try_from(pair[1].as_u64().expect("a number")).expect("a small count");
    let list = |items: Vec<String>| items.join(",");
    let object = |members: &Map<String, Value>| {
        let member = |(name, value): (&String, _)| format!("{name:?}:{}", json(value));
        format!("{{{}}}", list(members.iter().map(member).collect()))
    };
    if let Some(parts) = shorthand["$text"].as_array() {
        let strip_quotes = |text: String| text[1..text.len() - 1].to_owned();
        let part = |part: &Value| match part {
            Value::Number(code) => format!("\\u{:04x}", code.as_u64().expect("a code")),
            Value::Array(pair) => strip_quotes(pair[0].to_string()).repeat(repeat_count(part)),
            text => strip_quotes(text.to_string()),
        };
        format!("\"{}\"", parts.iter().map(part).collect::<String>())
    } else if let Some(pair) = shorthand.get("$array") {
        format!("[{}]", list(vec![json(&pair[0]); repeat_count(pair)]))
    } else if let Some(pair) = shorthand.get("$object") {
        object(
            &(0..repeat_count(pair))
                .map(|index| (format!("m{index:06}"), pair[0].clone()))
                .collect(),
        )
    } else if let Some(number) = shorthand["$number"].as_str() {
        number.to_owned()
    } else {
        match shorthand {
            Value::Object(members) => object(members),
            Value::Array(items) => format!("[{}]", list(items.iter().map(json).collect())),
            plain => plain.to_string(),
        }
    }
}
