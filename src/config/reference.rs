//! The description of all settings, for docs/reference/settings.md and `tallykeep config settings`.

use super::schema::{Kind, Schema};

/// All settings in Markdown: a heading and a table for each table of the file.
pub fn page() -> String {
    let root = Schema::of_settings();
    let mut sections = vec![format!("## At the top\n\n{}", rows(root))];
    for (name, field) in root.descendants("", true) {
        let head = if field.kind() == Kind::Tables { format!("[{name}]") } else { name };
        // A setting has no fields, and `[tls]` has only tables.
        if field.table().fields().any(|(_, field)| type_name(field).is_some()) {
            let about = field.description.replace('\n', " ");
            let count = field.bounds().map(|bounds| format!(" The list has {bounds}."));
            let (count, rows) = (count.unwrap_or_default(), rows(field.table()));
            sections.push(format!("## `[{head}]`\n\n{about}{count}\n\n{rows}"));
        }
    }
    sections.join("\n")
}

fn rows(table: &Schema) -> String {
    let mut rows =
        "| setting | type | default | bounds | meaning |\n|---|---|---|---|---|\n".to_owned();
    for (name, setting) in table.fields() {
        let Some(type_name) = type_name(setting) else { continue };
        let default = match &setting.default {
            _ if table.required.contains(name) => "required".to_owned(),
            serde_json::Value::Null => String::new(),
            value => match value.as_u64().filter(|_| name.contains("_bytes")).and_then(readable) {
                Some(size) => format!("`{value}` ({size})"),
                None => format!("`{value}`"),
            },
        };
        let bounds = setting.bounds().unwrap_or_default();
        let about = setting.description.replace('\n', " ");
        rows += &format!("| `{name}` | {type_name} | {default} | {bounds} | {about} |\n");
    }
    rows
}

/// `None` for tables, which have sections of their own.
fn type_name(setting: &Schema) -> Option<&'static str> {
    match setting.kind() {
        Kind::Boolean => Some("`true` or `false`"),
        Kind::Number => Some("number"),
        Kind::Duration => Some("duration"),
        Kind::String => Some("string"),
        Kind::Strings => Some("list of strings"),
        Kind::Table | Kind::Tables => None,
    }
}

/// A size in the largest unit that divides it: `64 MiB`.
fn readable(bytes: u64) -> Option<String> {
    let units = [(1 << 30, "GiB"), (1 << 20, "MiB"), (1 << 10, "KiB")];
    let (unit, name) =
        units.into_iter().find(|(unit, _)| bytes > 0 && bytes.is_multiple_of(*unit))?;
    Some(format!("{} {name}", bytes / unit))
}

#[cfg(test)]
mod tests;
