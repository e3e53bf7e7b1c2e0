use tallykeep_client::{Client, Limit};

const LIMIT: Limit = Limit::new(100, 60_000);

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    // Where nobody listens.
    let client = Client::from_env()?;
    let call = client.with_idempotency_key("order-17")?;
    let error = call.charge("1.2.3.4", "api", LIMIT, 20).await.unwrap_err();
    println!("{:?}, outage: {}", error.kind(), error.is_outage());

    let error = client.check("1.2.3.4", "", LIMIT).await.unwrap_err();
    println!("{error}; outage: {}", error.is_outage());
    Ok(())
}
