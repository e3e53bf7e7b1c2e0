use tallykeep_client::{Algorithm, Client, Limit};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let client = Client::from_env()?;
    let requests = Limit::new(60, 60_000);
    let tokens = Limit {
        name: Some("tokens".to_owned()),
        algorithm: Algorithm::TokenBucket,
        ..Limit::new(10_000, 60_000)
    };
    let cost = [("tokens", 1_800)];
    let decision = client.check_with_cost("user-123", "chat", [requests, tokens], cost).await?;
    for limit in decision.limits {
        println!("{:?} {}", limit.name, limit.remaining);
    }
    Ok(())
}
