use tallykeep_client::{Check, Client, Limit};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    // TALLYKEEP_URL=tallykeep://127.0.0.1:7001
    let client = Client::from_env()?;
    let check = Check::new("1.2.3.4", "api").limits(Limit::new(100, 60_000));
    let decision = client.check(check).await?;
    println!("{} {}", decision.allowed, decision.remaining);
    Ok(())
}
