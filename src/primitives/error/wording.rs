//! Rewords serde's errors, which describe values in the terms of Rust, for people who have written JSON, TOML or YAML.

/// Returns `message` without Rust's types, as in `invalid type: array, expected an object`. It may have several lines.
pub fn reword_serde_error(message: &str) -> String {
    Vec::from_iter(message.split('\n').map(reword_line)).join("\n")
}

fn reword_line(line: &str) -> String {
    let line = line
        .replacen("invalid type: map,", "invalid type: object,", 1)
        .replacen("invalid type: sequence,", "invalid type: array,", 1)
        .replacen("unknown variant `", "unknown value `", 1)
        .replacen("invalid u32", "expected a non-negative integer", 1);
    let Some((found, expected)) = line.rsplit_once("expected ") else { return line };
    let expected = match expected {
        "a map" => "an object",
        "a sequence" => "an array",
        // serde_json says this if a name from a list of choices is not a string.
        "value" => "a string",
        "u8" => "an integer from 0 to 255",
        "u16" => "an integer from 0 to 65535",
        "u32" | "u64" | "usize" => "a non-negative integer",
        "f32" | "f64" => "a number",
        _ if expected.starts_with("struct ") => "an object",
        _ => expected,
    };
    format!("{found}expected {expected}")
}
