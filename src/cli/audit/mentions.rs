//! Reports the entries that still mention a user or a tenant after `tallykeep redact`, whose filters match only the fields
//! `userId` and `tenant`, and only in one binding.

use std::collections::HashSet;

use chrono::NaiveDate;

use tallykeep_api_types::Redactions;
use tallykeep_client::Client;
use tallykeep_primitives::usage;
use tallykeep_tlog::Origin;

use super::inventory::list_logs;
use crate::nodes::Nodes;
use crate::terminal::{sanitize, shell_quote};
use crate::{Error, errln};

/// Prints how many entries of `binding` a dry run has `found` to mention one of `ids`, and how to read and redact them.
///
/// # Errors
/// If the binding's logs cannot be listed.
pub(super) async fn report(
    client: &Client,
    nodes: &Nodes,
    binding: &str,
    ids: &[String],
    found: &Redactions,
) -> Result<(), Error> {
    let count = found.redacted + found.held;
    let names = ids.join(" or ");
    errln!(
        "{count} entries of {} still mention {}. To read them:",
        sanitize(binding),
        sanitize(&names)
    );
    let is_daily = |title: &str| {
        binding == usage::BINDING
            || title.parse::<NaiveDate>().is_ok_and(|it| it.to_string() == title)
    };
    let (days, titles): (HashSet<&str>, _) =
        found.logs.iter().map(|it| &*it.log).partition(|title| is_daily(title));
    let mut named = if titles.is_empty() { Vec::new() } else { list_logs(client, binding).await? };
    named.retain(|log| {
        titles.contains(&*log.name.as_deref().map_or(log.id.clone(), Origin::encode_title))
    });
    // The admin audit log may record a query's path, so that must not have the log's name, which may be the user's.
    let named = named.iter().map(|log| Some(&*log.id));
    for log_id in (!days.is_empty()).then_some(None).into_iter().chain(named) {
        ids.iter().for_each(|id| errln!("  {}", format_query(nodes, binding, log_id, id)));
    }
    if binding == usage::BINDING {
        errln!("These are the bills of the customer with that id, who may be someone else.");
    }
    errln!(
        "To redact them, repeat this command from the start with --mentions --binding={}. To keep them, add --accept-mentions.",
        shell_quote(binding)
    );
    Ok(())
}

/// Returns a command that prints the entries that contain `id`, in one log or else in all daily logs.
fn format_query(nodes: &Nodes, binding: &str, log_id: Option<&str>, id: &str) -> String {
    let mut options = vec![("binding", binding.to_owned())];
    options.extend(log_id.map(|log_id| ("object-id", log_id.to_owned())));
    options.push(("contains", id.to_owned()));
    options.extend(nodes.endpoints.list_public_options());
    let options: Vec<_> =
        options.iter().map(|(name, value)| format!("--{name}={}", shell_quote(value))).collect();
    format!("tallykeep query --all --wide --ignore-case {}", options.join(" "))
}
