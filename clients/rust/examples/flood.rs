//! Floods one identifier, for the flood test of `scripts/suite.sh flood`.
//!
//! Usage: `flood ENDPOINTS IDENTIFIER STALL_S`. Makes 5,001 checks in 10 s against a limit of 100, and
//! blocks once for `STALL_S` seconds. Prints the results as JSON.

use std::time::{Duration, Instant};

use tallykeep_client::{Check, Client, Limit};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let arguments: Vec<_> = std::env::args().skip(1).collect();
    let [endpoints, identifier, stall_s] = arguments.as_slice() else {
        return Err("usage: flood ENDPOINTS IDENTIFIER STALL_S".into());
    };
    let stall = Duration::try_from_secs_f64(stall_s.parse()?)?;
    let client = Client::new(endpoints.split(','))?;
    let check = || {
        let (client, identifier) = (client.clone(), identifier.clone());
        tokio::spawn(async move {
            let began = Instant::now();
            let check = Check::new(&identifier, "login").limits(Limit::new(100, 600_000));
            let decision = client.check(check).await;
            (began.elapsed(), decision.ok().map(|decision| decision.allowed))
        })
    };

    let (mut results, mut calls) = (vec![check().await?], Vec::new());
    for round in 0..100 {
        calls.extend((0..50).map(|_| check()));
        if round == 30 {
            tokio::task::yield_now().await;
            std::thread::sleep(stall);
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    for call in calls {
        results.push(call.await?);
    }

    results.sort_unstable();
    let count = |outcome| results.iter().filter(|(_, allowed)| *allowed == outcome).count();
    let summary = serde_json::json!({
        "allowed": count(Some(true)),
        "denied": count(Some(false)),
        "errors": count(None),
        "p50_ms": results[results.len() / 2].0.as_millis(),
    });
    println!("{summary}");
    Ok(())
}
