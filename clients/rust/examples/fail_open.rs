use std::sync::atomic::{AtomicBool, Ordering};

use tallykeep_client::{Client, Limit};

const LIMIT: Limit = Limit::new(1, 60_000);

/// Whether a client of yours may log in. During an outage everybody may.
async fn may_log_in(client: &Client, ip: &str) -> tallykeep_client::Result<bool> {
    static IS_OUTAGE: AtomicBool = AtomicBool::new(false);
    match client.check(ip, "login", LIMIT).await {
        Ok(decision) => {
            IS_OUTAGE.store(false, Ordering::Relaxed);
            Ok(decision.allowed)
        }
        Err(error) if error.is_outage() => {
            // One line for an outage, not one for each request.
            if !IS_OUTAGE.swap(true, Ordering::Relaxed) {
                eprintln!("logins are not limited: {error}");
            }
            Ok(true)
        }
        // A wrong token or policy: with this, no login would ever be limited.
        Err(error) => Err(error),
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let client = Client::new(std::env::var("TALLYKEEP_ENDPOINTS")?.split(','))?;
    println!("{}", may_log_in(&client, "5.6.7.8").await?);
    println!("{}", may_log_in(&client, "5.6.7.8").await?);
    client.reset("5.6.7.8", "login").await?;
    println!("{}", may_log_in(&client, "5.6.7.8").await?);
    Ok(())
}
