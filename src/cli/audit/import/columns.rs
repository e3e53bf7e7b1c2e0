//! Converts a row of a table, as a JSON object, into an entry.
//!
//! A column becomes a field if an option points to it or, without that option, if it has the field's name. Other columns are kept. Without
//! options, a row of our own export keeps its bytes, so that the cluster recognizes an entry that it already has.

use std::collections::BTreeSet;
use std::io;

use serde_json::value::RawValue;
use serde_json::{Value, from_str};

use tallykeep_primitives::altered::Source;
use tallykeep_primitives::codec::invalid_data;
use tallykeep_primitives::mapping::{UNKNOWN, evaluate_rule, map_field, value_at};

use super::preview::to_stored_form;
use super::rows::Entry;
use super::values::{parse_time_ms, parse_whole_float};
use crate::bounds::IMPORT_ROW_BYTES_MAX;

/// The fields that a column can become, in their order in an entry.
const FIELDS: [&str; 8] =
    ["id", "timestamp", "type", "action", "userId", "ip", "details", "tenant"];

/// The options that name the columns of a table.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct Rules {
    /// The column with the entry's id, such as /event_id.
    #[arg(long, value_name = "/COLUMN", value_parser = parse_pointer)]
    id: Option<String>,
    /// The column with the entry's time, such as /created_at.
    #[arg(long, value_name = "/COLUMN", value_parser = parse_pointer)]
    time: Option<String>,
    /// The column with the entry's type, or a type for all rows.
    #[arg(long = "type", value_name = "/COLUMN|TYPE")]
    kind: Option<String>,
    /// The column with the entry's action, or an action for all rows.
    #[arg(long, value_name = "/COLUMN|ACTION")]
    action: Option<String>,
    /// The column with the user's id, or a user for all rows.
    #[arg(long, value_name = "/COLUMN|ID")]
    user: Option<String>,
    /// The column with the user's IP address, or an address for all rows.
    #[arg(long, value_name = "/COLUMN|ADDRESS")]
    ip: Option<String>,
    /// The column with the entry's details. JSON text in it is stored as JSON.
    #[arg(long, value_name = "/COLUMN", value_parser = parse_pointer)]
    details: Option<String>,
    /// The column with the entry's tenant, or a tenant for all rows.
    #[arg(long, value_name = "/COLUMN|TENANT")]
    tenant: Option<String>,
}

fn parse_pointer(text: &str) -> Result<String, String> {
    match text.starts_with('/') {
        true => Ok(text.to_owned()),
        false => Err(format!("a column is named with a slash, as in /{text}")),
    }
}

/// The kind of file that a row comes from.
#[derive(Clone, Copy)]
pub(super) enum Origin {
    Json,
    /// The first `cells` fields of the row are cells, which are strings whatever they contain.
    Csv {
        cells: usize,
        is_export: bool,
    },
}

/// Applies the rules to the rows of one file.
pub(super) struct Mapping<'a> {
    /// The rule for each of [`FIELDS`].
    rules: [Option<&'a str>; FIELDS.len()],
    /// The pointers that have matched nothing so far.
    unmatched: BTreeSet<&'a str>,
    /// A rule for all rows whose text is the name of a column.
    ambiguous: Option<&'a str>,
}

impl<'a> Mapping<'a> {
    pub(super) fn new(
        Rules { id, time, kind, action, user, ip, details, tenant }: &'a Rules,
    ) -> Self {
        let rules = [id, time, kind, action, user, ip, details, tenant].map(Option::as_deref);
        let unmatched = rules.into_iter().flatten().filter(|rule| rule.starts_with('/')).collect();
        Self { rules, unmatched, ambiguous: None }
    }

    /// Checks that the first line of a CSV file names the columns that are needed.
    pub(super) fn check_header(&mut self, names: &[String]) -> io::Result<()> {
        self.unmatched.retain(|pointer| find_target(names, pointer).is_none());
        for pointer in &self.unmatched {
            if let Some(column) = find_column(names, &pointer[1..]) {
                return Err(invalid_data(format!(
                    "there is no column {pointer}, and letter case matters: write /{}",
                    names[column].replace('~', "~0").replace('/', "~1")
                )));
            }
        }
        let required = [("id", "--id"), ("timestamp", "--time")].into_iter().zip(self.rules);
        let unnamed = required
            .filter(|((field, _), rule)| rule.is_none() && find_column(names, field).is_none())
            .map(|((field, option), _)| format!("{field} (name another with {option} /COLUMN)"));
        let missing: Vec<_> =
            unnamed.chain(self.unmatched.iter().map(|it| it.to_string())).collect();
        if missing.is_empty() {
            return Ok(());
        }
        Err(invalid_data(format!(
            "the first line is not a header with the columns {}. It has \"{:.300}\". Remove any title above the header",
            missing.join(", "),
            names.join(", ")
        )))
    }

    /// Checks that each pointer has matched in some row, and that none lacks its slash. Its field would be wrong for good.
    pub(super) fn check_matched(&self) -> io::Result<()> {
        if let Some(name) = self.ambiguous {
            return Err(invalid_data(format!(
                "every row would get the text {name:?}, which is the name of a column: to use the column, write /{name}"
            )));
        }
        let error = |pointer| {
            invalid_data(format!("no row has the column {pointer} (letter case matters)"))
        };
        self.unmatched.first().map(error).map_or(Ok(()), Err)
    }

    /// Converts a row, or returns the reason why it is invalid. The nodes validate the entry further.
    pub(super) fn convert(&mut self, row: &str, origin: Origin) -> Result<Entry, String> {
        // The JSON text in a cell is escaped here, so it is longer than in the entry.
        check_length(row, 4 * IMPORT_ROW_BYTES_MAX)?;
        let source = Source::new(row.as_bytes());
        let wrong = |error| format!("expected an entry with an id and a timestamp: {error}");
        let columns: Vec<_> = source.fields().map_err(wrong)?.collect();
        let names: Vec<String> =
            columns.iter().map(|it| from_str(it.0).unwrap_or_default()).collect();
        self.unmatched.retain(|pointer| {
            find_target(&names, pointer).is_none() && value_at(row.as_bytes(), pointer).is_none()
        });
        let mut texts = self.rules.into_iter().flatten().filter(|rule| !rule.starts_with('/'));
        self.ambiguous =
            self.ambiguous.or(texts.find(|text| names.iter().any(|name| name == text)));
        let has_rules = self.rules.iter().any(Option::is_some);
        let (cells, is_export) = match origin {
            Origin::Json => (0, !has_rules && to_stored_form(row).is_some_and(|it| it == row)),
            Origin::Csv { cells, is_export } => (cells, is_export),
        };
        let mut entry = Entry::default();
        // The members of the entry, each after the index of the column whose place it takes. The others come first.
        let mut members = Vec::new();
        let mut moved = Vec::new();
        for (field, rule) in FIELDS.into_iter().zip(self.rules) {
            let own = find_column(&names, field).filter(|it| !is_export || names[*it] == field);
            let target = rule.and_then(|rule| find_target(&names, rule));
            let mapped = rule.and_then(|_| map_field(field, rule, row.as_bytes(), None));
            if mapped.as_deref() == Some(UNKNOWN.as_bytes())
                && rule.is_some_and(|rule| evaluate_rule(rule, row.as_bytes()) != mapped)
            {
                entry.invented.push(field);
            }
            let (value, column) = match &mapped {
                Some(value) => (str::from_utf8(value).ok(), target),
                // A column that is kept under the field's exact name would become the field, unless that is taken.
                None if rule.is_some() => {
                    let is_displaced = own != target && own.is_some_and(|it| names[it] == field);
                    (choose_empty_value(field).filter(|_| is_displaced), None)
                }
                None => (own.map(|column| columns[column].1), own),
            };
            moved.extend(column.into_iter().chain(target));
            // CSV has no null, and a table must yield the same fields in every format.
            let Some(value) = value.filter(|value| !has_rules || *value != "null") else {
                continue;
            };
            let is_cell = column.is_some_and(|column| column < cells);
            let value = match field {
                "timestamp" => {
                    entry.at_ms =
                        parse_time_ms(from_str::<String>(value).as_deref().unwrap_or(value))?;
                    entry.at_ms.to_string()
                }
                "id" | "userId" | "tenant" if !is_export => {
                    convert_key(value, is_cell).map_err(|why| format!("{field}: {why}"))?
                }
                "details" if is_cell || rule.is_some() => convert_details(value, rule.is_some())?,
                _ => value.to_owned(),
            };
            if field == "id" {
                entry.id = from_str(&value).unwrap_or_else(|_| value.clone());
            }
            let is_in_place = !has_rules && (cells == 0 || field == "tenant");
            let own_name =
                own.filter(|it| !has_rules && names[*it] == field).map(|it| columns[it].0);
            let name = own_name.map_or_else(|| format!("\"{field}\""), str::to_owned);
            members.push((own.filter(|_| is_in_place), format!("{name}:{value}")));
        }
        if entry.id.is_empty() || entry.at_ms == 0 {
            return Err(
                "it lacks an id or a timestamp: name their columns with --id and --time".into()
            );
        }
        let kept = columns.iter().enumerate().filter(|(column, _)| !moved.contains(column));
        members
            .extend(kept.map(|(column, (name, value))| (Some(column), format!("{name}:{value}"))));
        members.sort_by_key(|(column, _)| *column);
        let members: Vec<_> = members.into_iter().map(|(_, member)| member).collect();
        entry.text = format!("{{{}}}", members.join(","));
        check_length(&entry.text, IMPORT_ROW_BYTES_MAX)?;
        Ok(entry)
    }
}

/// Returns the index of the column with this name, or else of one whose name differs only in letter case.
pub(super) fn find_column(names: &[String], field: &str) -> Option<usize> {
    let exact = names.iter().position(|name| name == field);
    exact.or_else(|| names.iter().position(|name| name.eq_ignore_ascii_case(field)))
}

/// Returns the JSON that stands for no value in `field`, unless the field is required.
fn choose_empty_value(field: &str) -> Option<&'static str> {
    match field {
        "userId" | "ip" | "tenant" => Some(r#""""#),
        "details" => Some("{}"),
        _ => None,
    }
}

/// Returns the index of the column that `rule` points to as a whole.
fn find_target(names: &[String], rule: &str) -> Option<usize> {
    let step = rule.strip_prefix('/').filter(|step| !step.contains('/'))?;
    let target = step.replace("~1", "/").replace("~0", "~");
    names.iter().position(|name| *name == target)
}

fn check_length(text: &str, bytes_max: usize) -> Result<(), String> {
    match text.len() > bytes_max {
        true => Err(format!("it is longer than {IMPORT_ROW_BYTES_MAX} bytes")),
        false => Ok(()),
    }
}

/// Converts the JSON of an id, a user or a tenant, so that `42.0` is 42.
fn convert_key(value: &str, is_cell: bool) -> Result<String, String> {
    let text = if is_cell { value.trim_matches('"') } else { value };
    if is_cell && matches!(text, "NULL" | r"\\N") {
        return Err("it is a database's NULL: export a missing value as an empty cell".to_owned());
    }
    let integer = parse_whole_float(text, is_cell)?;
    Ok(integer.map_or_else(|| value.to_owned(), |it| Value::from(it.to_string()).to_string()))
}

/// Replaces a string that contains JSON with that JSON. Only `--details` allows other text.
fn convert_details(value: &str, is_mapped: bool) -> Result<String, String> {
    let Ok(text) = from_str::<String>(value) else { return Ok(value.to_owned()) };
    match from_str::<&RawValue>(&text) {
        Ok(json) => Ok(json.to_string()),
        Err(_) if is_mapped => Ok(value.to_owned()),
        Err(error) => Err(format!(
            "its details are not JSON: {error}. To keep them as text, name their column with --details"
        )),
    }
}
