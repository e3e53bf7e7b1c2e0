//! The description of all settings, for docs/reference/settings.md and `tallykeep config settings`.

use super::schema::{Kind, Schema};

/// Renders the settings reference in Markdown, with a heading and a table for each table of the configuration file.
pub fn render_reference() -> String {
    let root = Schema::root();
    let mut sections = vec![format!("## At the top\n\n{}", render_table(root))];
    for (name, field) in root.descendants("", true) {
        let head = if field.kind() == Kind::Tables { format!("[{name}]") } else { name };
        // Skip plain settings, which have no fields, and `[tls]`, which contains only tables.
        if field.item_schema().fields().any(|(_, field)| type_name(field).is_some()) {
            let about = field.description.replace('\n', " ");
            let count = field.describe_bounds().map(|bounds| format!(" The list has {bounds}."));
            let count = count.unwrap_or_default();
            let rows = render_table(field.item_schema());
            sections.push(format!("## `[{head}]`\n\n{about}{count}\n\n{rows}"));
        }
    }
    sections.join("\n")
}

fn render_table(table: &Schema) -> String {
    let mut rows =
        "| setting | type | default | bounds | meaning |\n|---|---|---|---|---|\n".to_owned();
    for (name, setting) in table.fields() {
        let Some(type_name) = type_name(setting) else { continue };
        let default = match &setting.default {
            _ if table.required.contains(name) => "required".to_owned(),
            serde_json::Value::Null => String::new(),
            value => match value.as_u64().and_then(format_size) {
                Some(size) if name.contains("_bytes") => format!("`{value}` ({size})"),
                _ => format!("`{value}`"),
            },
        };
        let bounds = setting.describe_bounds().unwrap_or_default();
        let about = setting.description.replace('\n', " ");
        rows += &format!("| `{name}` | {type_name} | {default} | {bounds} | {about} |\n");
    }
    rows
}

/// Returns the name of a setting's type, or `None` for tables, which get their own sections.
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

/// Formats a size in the largest unit that divides it exactly, such as `64 MiB`. Returns `None` if no unit does.
fn format_size(bytes: u64) -> Option<String> {
    let units = [(1 << 30, "GiB"), (1 << 20, "MiB"), (1 << 10, "KiB")];
    let (unit, name) =
        units.into_iter().find(|(unit, _)| bytes > 0 && bytes.is_multiple_of(*unit))?;
    Some(format!("{} {name}", bytes / unit))
}

#[cfg(test)]
mod tests;
