//! Reads `vectors.json`, for the tests of the server and of the Rust client.

use serde_json::{Map, Value};

/// A section of the file.
pub(crate) fn section(name: &str) -> Value {
    let mut folders = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).ancestors();
    let read = |folder: &std::path::Path| std::fs::read(folder.join("tests/data/vectors.json")).ok();
    let file = folders.find_map(read).expect("the tests run in the repository");
    serde_json::from_slice::<Value>(&file).expect("the file is JSON")[name].take()
}

/// The cases of a section.
pub(crate) fn cases(name: &str) -> Vec<Value> {
    let cases = section(name)["cases"].as_array().expect("cases").clone();
    assert!(!cases.is_empty());
    cases
}

/// The value that a part of the file stands for, unless Rust cannot express it.
pub(crate) fn value(short: &Value) -> Option<Value> {
    serde_json::from_str(&json(short)).ok()
}

/// The JSON that a part of the file stands for. It may have lone surrogates, or `NaN`.
pub(crate) fn json(short: &Value) -> String {
    let times = |pair: &Value| usize::try_from(pair[1].as_u64().expect("a number")).expect("few");
    let list = |items: Vec<String>| items.join(",");
    let object = |members: &Map<String, Value>| {
        let member = |(name, value): (&String, _)| format!("{name:?}:{}", json(value));
        format!("{{{}}}", list(members.iter().map(member).collect()))
    };
    if let Some(parts) = short["$text"].as_array() {
        let inner = |text: String| text[1..text.len() - 1].to_owned();
        let part = |part: &Value| match part {
            Value::Number(code) => format!("\\u{:04x}", code.as_u64().expect("a code")),
            Value::Array(pair) => inner(pair[0].to_string()).repeat(times(part)),
            text => inner(text.to_string()),
        };
        format!("\"{}\"", parts.iter().map(part).collect::<String>())
    } else if let Some(pair) = short.get("$array") {
        format!("[{}]", list(vec![json(&pair[0]); times(pair)]))
    } else if let Some(pair) = short.get("$object") {
        object(&(0..times(pair)).map(|index| (format!("m{index:06}"), pair[0].clone())).collect())
    } else if let Some(number) = short["$number"].as_str() {
        number.to_owned()
    } else {
        match short {
            Value::Object(members) => object(members),
            Value::Array(items) => format!("[{}]", list(items.iter().map(json).collect())),
            plain => plain.to_string(),
        }
    }
}
