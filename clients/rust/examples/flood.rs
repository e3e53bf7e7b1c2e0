//! Serves visitors and a paying customer during a flood of logins, for `scripts/suite.sh flood`.
//!
//! `tests/e2e/flood/shop.py` documents the input and the output.

use std::time::Duration;

use serde_json::json;
use tallykeep_client::{Check, Client, Cost, Decision, OnExpiry, Result};
use tokio::task::JoinSet;
use tokio::time::sleep;

async fn log_in(client: Client, identifier: String) -> Result<Decision> {
    client.check_all(&[Check::new(&identifier, "login")]).await
}

async fn serve(client: Client, name: String, round: u32) -> Result<bool> {
    let visit = log_in(client.clone(), format!("{name} visitor {round}")).await?;
    client.grant(&name, "api", &round.to_string(), ("calls", 10), None).await?;
    let paid = client.check(Check::new(&name, "api")).await?;
    let job = Check::new(&name, "api").cost(5);
    let reserved = client.reserve(job, Duration::from_secs(60), OnExpiry::Release).await?;
    reserved.reservation.expect("the customer has credits").commit(Cost::All(3)).await?;
    Ok([visit, paid, reserved.decision].iter().all(|one| one.allowed && one.counted))
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let name = std::env::args().nth(1).expect("usage: flood NAME");
    let client = Client::from_env()?;
    // The shop has found the leader before the attack begins.
    for _ in 0..3 {
        log_in(client.clone(), format!("{name} early visitor")).await?;
    }
    let (mut attacks, mut rounds) = (JoinSet::new(), JoinSet::new());
    for round in 0..60 {
        for _ in 0..150 {
            attacks.spawn(log_in(client.clone(), format!("{name} attacker")));
        }
        rounds.spawn(serve(client.clone(), name.clone(), round));
        sleep(Duration::from_millis(100)).await;
    }
    let attacks: Vec<_> = attacks.join_all().await.into_iter().collect::<Result<_>>()?;
    let rounds: Vec<_> = rounds.join_all().await.into_iter().collect::<Result<_>>()?;
    let report = json!({
        "passed": attacks.iter().filter(|one| one.allowed).count(),
        "served": rounds.iter().filter(|is_served| **is_served).count(),
    });
    client.flush().await;
    println!("{report}");
    Ok(())
}
