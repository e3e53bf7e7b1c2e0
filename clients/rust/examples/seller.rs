//! Sells calls while disks are slow or nodes are silent, for `scripts/suite.sh flood`.
//!
//! `tests/e2e/flood/seller.py` documents the input and the output.

use futures_util::future::try_join_all;
use serde_json::json;
use tallykeep_client::{Check, Client, Result};

/// A customer, the types to check, and an idempotency key.
type Call = (String, Vec<String>, Option<String>);

struct StandardError;

impl log::Log for StandardError {
    fn enabled(&self, metadata: &log::Metadata<'_>) -> bool {
        metadata.target().starts_with("tallykeep")
    }

    fn log(&self, record: &log::Record<'_>) {
        if self.enabled(record.metadata()) {
            eprintln!("{}", record.args());
        }
    }

    fn flush(&self) {}
}

#[tokio::main]
async fn main() -> Result<()> {
    log::set_logger(&StandardError).expect("there is no other logger");
    log::set_max_level(log::LevelFilter::Warn);
    let client = Client::from_env()?;
    for line in std::io::stdin().lines() {
        let calls: Vec<Call> =
            serde_json::from_str(&line.expect("the input is text")).expect("the input is valid");
        let sell = async |(customer, types, key): &Call| {
            let keyed = key.as_ref().map(|key| client.with_idempotency_key(key)).transpose()?;
            let client = keyed.as_ref().unwrap_or(&client);
            let checks: Vec<_> = types
                .iter()
                .map(|type_| Check::new(customer, type_.as_str()).cost([("calls", 1)]))
                .collect();
            let decision = match <[_; 1]>::try_from(checks) {
                Ok([check]) => client.check(check).await?,
                Err(checks) => client.check_all(&checks).await?,
            };
            Result::Ok([decision.allowed, decision.counted])
        };
        println!("{}", json!(try_join_all(calls.iter().map(sell)).await?));
    }
    client.flush().await;
    Ok(())
}
