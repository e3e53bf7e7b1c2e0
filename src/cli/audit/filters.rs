//! The filters of `query`, `count`, `export` and `redact`.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use tallykeep_client::{Exclusions, Filter};

use crate::errln;
use crate::time::{format_millis, parse_past, parse_past_end};

/// The standard fields that an event may contain itself, with the options that search them.
const STANDARD_OPTIONS: [(&str, &str); 5] = [
    ("type", "type"),
    ("action", "action"),
    ("userId", "user"),
    ("ip", "ip"),
    ("tenant", "tenant"),
];

/// Filter conditions. An entry must meet all of them.
#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "Filters")]
pub(crate) struct Conditions {
    /// Match only entries of this type. Repeat a filter to allow several values.
    #[arg(long = "type", value_name = "TYPE", allow_hyphen_values = true)]
    kind: Vec<String>,
    /// Match only entries with this action.
    #[arg(long, value_name = "ACTION", allow_hyphen_values = true)]
    action: Vec<String>,
    /// Match only entries of this user.
    #[arg(long, value_name = "ID", allow_hyphen_values = true)]
    pub(super) user: Vec<String>,
    /// Match only entries with this IP address.
    #[arg(long, value_name = "ADDRESS", allow_hyphen_values = true)]
    ip: Vec<String>,
    /// Match only entries of this tenant.
    #[arg(long, value_name = "TENANT", allow_hyphen_values = true)]
    pub(super) tenant: Vec<String>,
    /// Match only entries that were logged with the token that has this id.
    #[arg(long, value_name = "TOKEN_ID")]
    written_by: Vec<String>,
    /// Match only entries with a string or a number that contains this text.
    #[arg(long, value_name = "TEXT", allow_hyphen_values = true)]
    contains: Option<String>,
    /// Ignore case in `--contains`.
    #[arg(long)]
    ignore_case: bool,
    /// Match only entries with this value in their details or additional fields, such as `order.status=paid`.
    ///
    /// `17` and `true` match the number or the boolean, and also the string.
    #[arg(long, value_name = "PATH=VALUE", value_parser = parse_detail, allow_hyphen_values = true)]
    detail: Vec<(String, String)>,
    /// Match only entries from this time on.
    ///
    /// The time is a duration before now (`1h`, `7d`), a date (UTC), RFC 3339, or ms since the Unix epoch.
    #[arg(long, value_name = "TIME", value_parser = parse_past)]
    since: Option<u64>,
    /// Match only entries up to this time, in the same formats as `--since`. A date includes that whole day.
    #[arg(long, value_name = "TIME", value_parser = parse_past_end)]
    until: Option<u64>,
}

/// The conditions that `redact` does not accept.
#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "Filters")]
struct Refinements {
    /// Match entries whose type begins with this text.
    #[arg(long, value_name = "TEXT", allow_hyphen_values = true)]
    type_prefix: Vec<String>,
    /// Match entries whose action begins with this text.
    #[arg(long, value_name = "TEXT", allow_hyphen_values = true)]
    action_prefix: Vec<String>,
    /// Omit entries of this type.
    #[arg(long, value_name = "TYPE", allow_hyphen_values = true)]
    exclude_type: Vec<String>,
    /// Omit entries with this action.
    #[arg(long, value_name = "ACTION", allow_hyphen_values = true)]
    exclude_action: Vec<String>,
    /// Omit entries of this user.
    #[arg(long, value_name = "ID", allow_hyphen_values = true)]
    exclude_user: Vec<String>,
    /// Omit entries with this IP address.
    #[arg(long, value_name = "ADDRESS", allow_hyphen_values = true)]
    exclude_ip: Vec<String>,
    /// Omit entries of this tenant.
    #[arg(long, value_name = "TENANT", allow_hyphen_values = true)]
    exclude_tenant: Vec<String>,
    /// Omit entries that this token logged.
    #[arg(long, value_name = "TOKEN_ID")]
    exclude_written_by: Vec<String>,
    /// Omit entries that `--detail` would match.
    #[arg(long, value_name = "PATH=VALUE", value_parser = parse_detail, allow_hyphen_values = true)]
    exclude_detail: Vec<(String, String)>,
}

/// The conditions of a command that reads entries.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct ReadConditions {
    #[command(flatten)]
    common: Conditions,
    #[command(flatten)]
    refinements: Refinements,
}

/// The filters and the sort order for reading entries.
#[derive(Clone, Debug, clap::Args)]
pub struct Filters {
    #[command(flatten)]
    conditions: ReadConditions,
    /// Order of the entries.
    #[arg(long, value_enum, default_value = "desc")]
    order: Order,
}

/// The order of entries.
#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum Order {
    /// The newest first.
    Desc,
    /// The oldest first.
    Asc,
}

fn parse_detail(text: &str) -> Result<(String, String), &'static str> {
    let (path, value) = text.split_once('=').ok_or("expected PATH=VALUE")?;
    Ok((path.to_owned(), value.to_owned()))
}

/// Groups values by their paths. Prints a note for each path that probably means a standard field, which no path matches.
/// The options in that note begin with `prefix`.
fn group_details(pairs: &[(String, String)], prefix: &str) -> BTreeMap<String, Vec<Value>> {
    let mut details = BTreeMap::<String, Vec<_>>::new();
    for (path, text) in pairs {
        details.entry(path.clone()).or_default().push(json!(text));
    }
    for (field, option) in STANDARD_OPTIONS {
        if details.contains_key(field) {
            errln!(
                "note: {prefix}detail finds {field} in details and as a renamed field ({field}#2), and {prefix}{option} \
                 finds the standard field; an entry may match only one of them"
            );
        }
    }
    details
}

/// Returns the values of an option, or `None` if it was not given.
fn to_list(texts: &[String]) -> Option<Vec<String>> {
    (!texts.is_empty()).then(|| texts.to_vec())
}

fn to_unordered_json(filter: &Filter) -> Value {
    let mut body = json!(filter);
    body.as_object_mut().expect("a filter is an object").remove("order");
    body
}

impl Conditions {
    /// Returns the filters as a JSON object without the `order` field.
    pub(crate) fn to_json(&self) -> Value {
        to_unordered_json(&self.to_filter())
    }

    /// Describes the time range in a sentence, if the conditions have one.
    pub(crate) fn describe_range(&self) -> Option<String> {
        let since = self.since.map(|ms| format!(" from {}", format_millis(ms))).unwrap_or_default();
        let until =
            self.until.map(|ms| format!(" up to {}", format_millis(ms))).unwrap_or_default();
        self.since.or(self.until).map(|_| format!("The filters select entries{since}{until}."))
    }

    /// Converts the conditions to the client library's filter type.
    pub(crate) fn to_filter(&self) -> Filter {
        Filter {
            start_time_ms: self.since,
            end_time_ms: self.until,
            type_: to_list(&self.kind),
            action: to_list(&self.action),
            user_id: to_list(&self.user),
            ip: to_list(&self.ip),
            tenant: to_list(&self.tenant),
            written_by: to_list(&self.written_by),
            contains: self.contains.clone(),
            ignore_case: self.ignore_case,
            details: group_details(&self.detail, "--"),
            ..Filter::default()
        }
    }
}

impl ReadConditions {
    /// Returns the filters as a JSON object without the `order` field.
    pub(crate) fn to_json(&self) -> Value {
        to_unordered_json(&self.to_filter())
    }

    /// Converts the conditions to the client library's filter type. Prints a note if a value looks like a pattern.
    fn to_filter(&self) -> Filter {
        let Self { common, refinements } = self;
        for (option, texts) in [("--type", &common.kind), ("--action", &common.action)] {
            if texts.iter().any(|text| text.ends_with('*')) {
                errln!(
                    "note: * is not a wildcard in {option}; to match a beginning, use {option}-prefix without the *"
                );
            }
        }
        Filter {
            type_prefix: to_list(&refinements.type_prefix),
            action_prefix: to_list(&refinements.action_prefix),
            exclude: Exclusions {
                type_: to_list(&refinements.exclude_type),
                action: to_list(&refinements.exclude_action),
                user_id: to_list(&refinements.exclude_user),
                ip: to_list(&refinements.exclude_ip),
                tenant: to_list(&refinements.exclude_tenant),
                written_by: to_list(&refinements.exclude_written_by),
                details: group_details(&refinements.exclude_detail, "--exclude-"),
            },
            ..common.to_filter()
        }
    }
}

impl Filters {
    /// Converts the conditions and the sort order to the client library's filter type.
    pub(crate) fn to_filter(&self) -> Filter {
        let order = match self.order {
            Order::Desc => tallykeep_client::Order::Desc,
            Order::Asc => tallykeep_client::Order::Asc,
        };
        Filter { order, ..self.conditions.to_filter() }
    }
}
