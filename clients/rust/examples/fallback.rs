use tallykeep_client::{Check, Client, Limit};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    // Where nobody listens.
    let client = Client::from_env()?;
    for _ in 0..3 {
        let check = Check::new("5.6.7.8", "login").limits(Limit::new(2, 60_000));
        let decision = client.check(check).await?;
        println!("allowed: {}, counted: {}", decision.allowed, decision.counted);
    }
    Ok(())
}
