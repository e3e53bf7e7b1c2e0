//! The filters of `query`, `export` and `redact`.

use tallykeep_client::Filter;

use super::time::{since, until};

/// Conditions; an entry has to meet all of them.
#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "Filters")]
pub(super) struct Conditions {
    /// Only entries of this type.
    #[arg(long = "type", value_name = "TYPE", allow_hyphen_values = true)]
    kind: Option<String>,
    /// Only entries with this action.
    #[arg(long, value_name = "ACTION", allow_hyphen_values = true)]
    action: Option<String>,
    /// Only entries of this user.
    #[arg(long, value_name = "ID", allow_hyphen_values = true)]
    user: Option<String>,
    /// Only entries with this IP address.
    #[arg(long, value_name = "ADDRESS", allow_hyphen_values = true)]
    ip: Option<String>,
    /// Only entries of this tenant.
    #[arg(long, value_name = "TENANT", allow_hyphen_values = true)]
    tenant: Option<String>,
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

impl Conditions {
    /// The filter for the client library.
    pub(super) fn filter(&self) -> Filter {
        Filter {
            start_time_ms: self.since,
            end_time_ms: self.until,
            type_: self.kind.clone(),
            action: self.action.clone(),
            user_id: self.user.clone(),
            ip: self.ip.clone(),
            tenant: self.tenant.clone(),
            ..Filter::default()
        }
    }
}

impl Filters {
    /// The filter for the client library.
    pub(super) fn filter(&self) -> Filter {
        let order = match self.order {
            Order::Desc => tallykeep_client::Order::Desc,
            Order::Asc => tallykeep_client::Order::Asc,
        };
        Filter { order, ..self.conditions.filter() }
    }
}
