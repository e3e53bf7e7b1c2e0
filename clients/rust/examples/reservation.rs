use std::time::Duration;

use tallykeep_client::{Client, Limit};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let client = Client::from_env()?;
    let tokens = || Limit { name: Some("tokens".to_owned()), ..Limit::new(100_000, 60_000) };
    let minute = Duration::from_secs(60);
    let reserved = client.reserve("user-7", "model", tokens(), 4_000, minute).await?;
    let Some(reservation) = reserved.reservation else { return Ok(()) };
    println!("{} remain", reserved.decision.remaining);
    // The model's answer has cost less.
    client.commit(&reservation, [("tokens", 1_800)]).await?;
    let decision = client.check_with_cost("user-7", "model", tokens(), 0).await?;
    println!("{} remain", decision.remaining);
    Ok(())
}
