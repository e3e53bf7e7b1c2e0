//! `tallykeep redact`: removes the text of an audit entry.

use std::process::ExitCode;
use std::time::Duration;

use client::Request;
use tokio::time::sleep;

use api::{NewRedaction, Redaction};
use common::bounded::{Name, TimeMs};

use super::nodes::Nodes;
use super::objects::Object;
use super::{Error, time};

/// How often the nodes are asked whether they have erased the text.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Arguments of `tallykeep redact`.
#[derive(Clone, Debug, clap::Args)]
pub struct Args {
    /// The entry's log.
    #[command(flatten)]
    log: Object,
    /// The entry's id.
    #[arg(long, value_name = "ID")]
    entry: Name,
    /// The entry's time, if its id is not one that tallykeep has made.
    #[arg(long, value_name = "TIME", value_parser = time::moment)]
    at: Option<u64>,
    /// Why, for people. It stays in the admin audit log.
    #[arg(long, value_name = "TEXT")]
    reason: Name,
    #[command(flatten)]
    nodes: Nodes,
}

/// Redacts the entry, and waits until no node has its text any more.
///
/// # Errors
/// If it was refused, or no node answered in time.
pub async fn run(args: Args) -> Result<ExitCode, Error> {
    let client = args.nodes.client()?;
    let timestamp = args.at.map(TimeMs::new).transpose().map_err(Error::Rejected)?;
    let new = NewRedaction { id: args.entry, timestamp, reason: args.reason };
    let body = serde_json::to_vec(&new).expect("a redaction is JSON");
    let mut shown = Vec::new();
    loop {
        let redact = Request::post(args.log.path("redactions"), body.clone()).repeatable();
        let Redaction { pending_nodes, .. } = client.call(&redact).await?.json()?;
        if pending_nodes.is_empty() {
            println!("The entry is redacted, and no node has its text any more.");
            return Ok(ExitCode::SUCCESS);
        }
        if pending_nodes != shown {
            eprintln!("Redacted. These nodes still have to erase the text: {pending_nodes:?}");
            shown = pending_nodes;
        }
        sleep(POLL_INTERVAL).await;
    }
}
