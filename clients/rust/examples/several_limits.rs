use tallykeep_client::{Algorithm, Check, Client, Limit};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let client = Client::from_env()?;
    let requests = Limit::new(60, 60_000);
    let tokens = Limit {
        name: Some("tokens".to_owned()),
        algorithm: Algorithm::TokenBucket,
        ..Limit::new(10_000, 60_000)
    };
    let check = Check::new("user-123", "chat").limits([requests, tokens]);
    for limit in client.check(check.cost([("tokens", 1_800)])).await?.limits {
        println!("{:?} {}", limit.name, limit.remaining);
    }
    Ok(())
}
