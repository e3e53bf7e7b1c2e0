//! Sells calls while disks are slow or nodes are silent, for `scripts/suite.sh flood`.
//!
//! `tests/e2e/flood/seller.py` documents the input and the output.

use futures_util::future::try_join_all;
use serde_json::json;
use tallykeep_client::{Check, Client, Result};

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
        let calls: Vec<(String, Option<String>)> =
            serde_json::from_str(&line.expect("the input is text")).expect("the input is valid");
        let sell = async |(customer, key): &(String, Option<String>)| {
            let keyed = key.as_ref().map(|key| client.with_idempotency_key(key)).transpose()?;
            let check = Check::new(customer, "api").cost([("calls", 1)]);
            let decision = keyed.as_ref().unwrap_or(&client).check(check).await?;
            Result::Ok([decision.allowed, decision.counted])
        };
        println!("{}", json!(try_join_all(calls.iter().map(sell)).await?));
    }
    client.flush().await;
    Ok(())
}
