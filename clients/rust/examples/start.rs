use tallykeep_client::{Client, Limit};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    // http://127.0.0.1:7001, or several with commas between
    let client = Client::from_env()?;
    let limit = Limit::new(100, 60_000);
    let decision = client.check("1.2.3.4", "api", limit).await?;
    println!("{} {}", decision.allowed, decision.remaining);
    Ok(())
}
