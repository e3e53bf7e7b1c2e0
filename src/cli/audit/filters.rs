//! The filters of `query`, `count`, `export` and `redact`.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use tallykeep_client::Filter;

use crate::time::{since, until};

/// Conditions; an entry has to meet all of them.
#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "Filters")]
pub(crate) struct Conditions {
    /// Only entries of this type. Repeat a filter to allow several values.
    #[arg(long = "type", value_name = "TYPE", allow_hyphen_values = true)]
    kind: Vec<String>,
    /// Only entries with this action.
    #[arg(long, value_name = "ACTION", allow_hyphen_values = true)]
    action: Vec<String>,
    /// Only entries of this user.
    #[arg(long, value_name = "ID", allow_hyphen_values = true)]
    user: Vec<String>,
    /// Only entries with this IP address.
    #[arg(long, value_name = "ADDRESS", allow_hyphen_values = true)]
    ip: Vec<String>,
    /// Only entries of this tenant.
    #[arg(long, value_name = "TENANT", allow_hyphen_values = true)]
    tenant: Vec<String>,
    /// Only entries with this value in their details, such as `order.status=paid`.
    ///
    /// `17` and `true` match the number or the boolean, and also the string.
    #[arg(long, value_name = "PATH=VALUE", value_parser = detail, allow_hyphen_values = true)]
    detail: Vec<(String, String)>,
    /// Only entries from this time on.
    ///
    /// The time is a span before now (`1h`, `7d`), a date (UTC), RFC 3339, or ms since the Unix epoch.
    #[arg(long, value_name = "TIME", value_parser = since)]
    since: Option<u64>,
    /// Only entries up to this time, in the same formats as `--since`. A date includes that whole day.
    #[arg(long, value_name = "TIME", value_parser = until)]
    until: Option<u64>,
}

/// Which entries to read, and in which order.
#[derive(Clone, Debug, clap::Args)]
pub struct Filters {
    #[command(flatten)]
    conditions: Conditions,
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

fn detail(text: &str) -> Result<(String, String), &'static str> {
    let (path, value) = text.split_once('=').ok_or("expected PATH=VALUE")?;
    Ok((path.to_owned(), value.to_owned()))
}

/// The boolean or the plain decimal that is written exactly so. `0e12345` may be an id, and is not taken for 0.
fn typed(text: &str) -> Option<Value> {
    let value: Value = text.parse().ok()?;
    let is_plain = value.is_boolean() || value.is_number() && !text.contains('e');
    let printed = value.to_string();
    (is_plain && printed == text).then_some(value)
}

impl Conditions {
    /// The filters as a JSON object, for a body that has no order.
    pub(crate) fn json(&self) -> Value {
        let mut body = json!(self.filter());
        body.as_object_mut().expect("a filter is an object").remove("order");
        body
    }

    /// The filter for the client library.
    pub(crate) fn filter(&self) -> Filter {
        let mut details = BTreeMap::<_, Vec<_>>::new();
        for (path, text) in &self.detail {
            details
                .entry(path.clone())
                .or_default()
                .extend(typed(text).into_iter().chain([json!(text)]));
        }
        let given = |texts: &[String]| (!texts.is_empty()).then(|| texts.to_vec());
        Filter {
            start_time_ms: self.since,
            end_time_ms: self.until,
            type_: given(&self.kind),
            action: given(&self.action),
            user_id: given(&self.user),
            ip: given(&self.ip),
            tenant: given(&self.tenant),
            details,
            ..Filter::default()
        }
    }
}

impl Filters {
    /// The filter for the client library.
    pub(crate) fn filter(&self) -> Filter {
        let order = match self.order {
            Order::Desc => tallykeep_client::Order::Desc,
            Order::Asc => tallykeep_client::Order::Asc,
        };
        Filter { order, ..self.conditions.filter() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_detail_is_a_number_only_if_nothing_is_lost() {
        for text in ["17", "-1.5", "18446744073709551615", "true"] {
            assert_eq!(typed(text).unwrap().to_string(), text);
        }
        for text in ["0e12345", "1e21", "1.10", "18446744073709551617", " 1", "null"] {
            assert_eq!(typed(text), None, "{text}");
        }
    }
}
