//! Runs the call sequences in the repository's `tests/data/scenarios.json`, and checks each call's result. The
//! JavaScript and Python clients run the same file, which keeps the three clients consistent.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use serde_json::{Value, json};
use tallykeep_client::{
    Check, Client, Cost, Decision, ErrorKind, Filter, Limit, LimitDecision, NewEntry, OnExpiry,
    Query, Reservation, ReservationError, Result,
};

use crate::nodes::Cluster;

const SCENARIOS: &str = include_str!("../../../../tests/data/scenarios.json");
const LONG: Duration = Duration::from_secs(60);

/// Runs the steps of a scenario for one identifier. Stores each reservation by name, so that later steps can use it.
struct Caller<'a> {
    client: &'a Client,
    /// The client of a queue's worker.
    worker: Client,
    identifier: &'a str,
    reservations: BTreeMap<String, Reservation>,
    /// The id of each named reservation, which outlasts its handle.
    ids: BTreeMap<String, String>,
    /// The names of the reservations that a step hands over. They keep no handle, because that would be a scope.
    queued: Vec<&'a str>,
    /// The names of the worker's handles, whose scopes begin with a confirmation.
    jobs: Vec<&'a str>,
}

fn list(value: &Value) -> &[Value] {
    value.as_array().unwrap()
}

fn parse_cost(cost: &Value) -> Option<Cost> {
    let named = || Cost::ByName(serde_json::from_value(cost.clone()).unwrap());
    (!cost.is_null()).then(|| cost.as_u64().map_or_else(named, Cost::All))
}

fn parse_check<'a>(args: &'a Value, identifier: &'a str) -> Check<'a> {
    let limits: Option<Vec<Limit>> = serde_json::from_value(args["limits"].clone()).unwrap();
    let check =
        Check::new(args["identifier"].as_str().unwrap_or(identifier), args["type"].as_str());
    check.limits(limits.unwrap_or_default()).cost(parse_cost(&args["cost"]).unwrap_or(Cost::All(1)))
}

fn describe(decision: &Decision) -> Value {
    let describe_limit = |limit: &LimitDecision| {
        json!({
            "name": limit.name,
            "allowed": limit.allowed,
            "reason": limit.reason,
            "remaining": limit.remaining,
            "held": limit.held,
            "overageCap": limit.overage_cap,
            "overage": limit.overage,
            "skipped": limit.skipped,
        })
    };
    json!({
        "allowed": decision.allowed,
        "reason": decision.reason,
        "limits": decision.limits.iter().map(describe_limit).collect::<Vec<_>>(),
        "limit": decision.limit,
        "remaining": decision.remaining,
        "balance": decision.balance,
        "retryAfter": decision.retry_after_s,
        "retryAfterMs": decision.retry_after_ms,
        "counted": decision.counted,
        "results": decision.results.iter().map(describe).collect::<Vec<_>>(),
    })
}

fn is_match(actual: &Value, expected: &Value) -> bool {
    match expected {
        Value::Object(bounds) if bounds.contains_key("min") => {
            (bounds["min"].as_u64()..=bounds["max"].as_u64()).contains(&actual.as_u64())
        }
        Value::Object(fields) => fields.iter().all(|(name, one)| is_match(&actual[name], one)),
        Value::Array(items) => actual.as_array().is_some_and(|actual| {
            actual.len() == items.len() && actual.iter().zip(items).all(|(a, b)| is_match(a, b))
        }),
        _ => actual == expected,
    }
}

impl<'a> Caller<'a> {
    fn new(cluster: &Cluster, client: &'a Client, identifier: &'a str, steps: &'a Value) -> Self {
        let worker = cluster.builder().timeout(LONG).build().unwrap();
        let handed_over = list(steps).iter().filter(|step| step["call"] == "handOver");
        let jobs = handed_over.clone().map(|step| step["as"].as_str().unwrap()).collect();
        let queued = handed_over.map(|step| step["on"].as_str().unwrap()).collect();
        Self {
            client,
            worker,
            identifier,
            reservations: BTreeMap::new(),
            ids: BTreeMap::new(),
            queued,
            jobs,
        }
    }

    async fn run(&mut self, step: &Value) {
        for _ in 0..step["times"].as_u64().unwrap_or(1) {
            let result = match step["on"].as_str() {
                Some(name) if step["call"] == "failToConfirm" => {
                    Ok(self.fail_to_confirm(name).await)
                }
                Some(name) => self.settle(name, step).await.map(|()| Value::Null),
                None => self.call(step).await,
            };
            let code = result.as_ref().err().map(|error| match error.kind() {
                ErrorKind::Argument => "argument",
                _ => error.code().unwrap_or("no code"),
            });
            let context = format!("{}: {step}: {result:?}", self.identifier);
            assert_eq!(code, step["error"].as_str(), "{context}");
            if let Some(expected) = step.get("expect") {
                assert!(is_match(&result.unwrap(), expected), "{context}");
            }
        }
    }

    fn store(&mut self, name: &str, reservation: Reservation) {
        self.ids.insert(name.to_owned(), reservation.id().unwrap().to_owned());
        if self.queued.contains(&name) {
            reservation.into_id().unwrap();
        } else {
            self.reservations.insert(name.to_owned(), reservation);
        }
    }

    async fn fail_to_confirm(&self, name: &str) -> Value {
        match self.worker.reservation(&self.ids[name]).confirm().await.unwrap_err() {
            ReservationError::Denied(denial) => {
                json!({"reason": "denied", "result": describe(&denial)})
            }
            other => json!({"reason": format!("{other:?}").to_lowercase()}),
        }
    }

    /// Runs a scenario step on the reservation `name`. If it has no handle, the worker makes one from its id.
    async fn settle(&mut self, name: &str, step: &Value) -> Result<()> {
        let stored = self.reservations.remove(name);
        let mut reservation = stored.unwrap_or_else(|| self.worker.reservation(&self.ids[name]));
        if self.jobs.contains(&name) && matches!(step["call"].as_str(), Some("finish" | "fail")) {
            reservation = reservation.confirm().await.unwrap();
        }
        self.reservations.insert(name.to_owned(), reservation);
        for inner in step["steps"].as_array().into_iter().flatten() {
            Box::pin(self.run(inner)).await;
        }
        // An inner step may have settled the reservation.
        let Some(mut reservation) = self.reservations.remove(name) else { return Ok(()) };
        let cost = parse_cost(&step["args"]["cost"]);
        match step["call"].as_str().unwrap() {
            "record" => {
                reservation.record(cost.unwrap());
                self.store(name, reservation);
            }
            "handOver" => self.store(step["as"].as_str().unwrap(), reservation),
            "commit" | "finish" => reservation.commit(cost).await?,
            "release" => reservation.release().await?,
            "fail" => {
                drop(reservation);
                assert!(self.client.flush().await && self.worker.flush().await);
            }
            other => panic!("unknown call {other}"),
        }
        Ok(())
    }

    async fn call(&mut self, step: &Value) -> Result<Value> {
        let args = &step["args"];
        let text = |name: &str| args[name].as_str().unwrap();
        let identifier = args["identifier"].as_str().unwrap_or(self.identifier);
        let wait = Duration::from_millis(args["waitMs"].as_u64().unwrap_or(0));
        let mut client = self.client.with_wait(wait);
        if let Some(key) = args["idempotencyKey"].as_str() {
            client = client.with_idempotency_key(&format!("{identifier}{key}"))?;
        }
        let check = parse_check(args, identifier);
        let checks = args["checks"].as_array().into_iter().flatten();
        let checks: Vec<_> = checks.map(|one| parse_check(one, identifier)).collect();
        Ok(match step["call"].as_str().unwrap() {
            "check" => describe(&client.check(check).await?),
            "checkAll" => describe(&client.check_all(&checks).await?),
            "charge" => describe(&client.charge(check, args["time"].as_u64()).await?),
            call @ ("reserve" | "reserveAll") => {
                let ttl = args["ttlMs"].as_u64().map_or(LONG, Duration::from_millis);
                let reserved = match call {
                    "reserve" => client.reserve(check, ttl, OnExpiry::Release).await?,
                    _ => client.reserve_all(&checks, ttl, OnExpiry::Release).await?,
                };
                if let Some((name, reservation)) = step["as"].as_str().zip(reserved.reservation) {
                    self.store(name, reservation);
                }
                describe(&reserved.decision)
            }
            "sleep" => {
                tokio::time::sleep(Duration::from_millis(args["durationMs"].as_u64().unwrap()))
                    .await;
                Value::Null
            }
            "reset" => json!(client.reset(identifier, text("type"), args["limit"].as_str()).await?),
            "refund" => {
                let (amount, time_ms) =
                    (parse_cost(&args["amount"]).unwrap(), args["time"].as_u64());
                let refund = client.refund(identifier, text("type"), amount, time_ms).await?;
                let metered = refund.metered.iter().map(|(name, paid)| {
                    let parts = json!({
                        "credits": paid.credits,
                        "expired": paid.expired,
                        "revoked": paid.revoked,
                        "unrefunded": paid.unrefunded,
                    });
                    (name, parts)
                });
                json!({"refunded": refund.refunded, "metered": metered.collect::<BTreeMap<_, _>>()})
            }
            "queryUsage" => {
                client.query_usage(&[("type", text("type")), ("identifier", identifier)]).await?
            }
            "grant" => {
                let amount = (text("limit"), args["amount"].as_u64().unwrap());
                client.grant(identifier, text("type"), text("id"), amount, None).await?
            }
            "revokeGrant" => client.revoke_grant(identifier, text("type"), text("id"), 0).await?,
            "listGrants" => client.list_grants(identifier, text("type")).await?,
            "getTerms" => client.get_terms(identifier, text("type")).await?,
            "changeTerms" => client.change_terms(identifier, text("type"), args.clone()).await?,
            "log" => {
                let entry = NewEntry::new(text("type"), text("action")).user_id(identifier);
                json!(client.log(&entry).await?)
            }
            "query" => {
                let [type_, user_id] =
                    [text("type"), identifier].map(|one| Some(vec![one.to_owned()]));
                let filter = Filter { type_, user_id, ..Filter::default() };
                let page = client.query(&Query { filter, ..Query::default() }).await?;
                let entries = page.entries.iter().map(|entry| json!({"action": entry.action}));
                json!({"entries": entries.collect::<Vec<_>>()})
            }
            other => panic!("unknown call {other}"),
        })
    }
}

async fn lose_leader(cluster: &Cluster, client: &Client, identifier: &str, step: &Value) {
    let [callers, rounds] = ["callers", "rounds"].map(|name| step["args"][name].as_u64().unwrap());
    let run_rounds = async |rounds| {
        let mut caller = Caller::new(cluster, client, identifier, &step["steps"]);
        for step in (0..rounds).flat_map(|_| list(&step["steps"])) {
            caller.run(step).await;
        }
    };
    let leader = cluster.leader().await;
    join_all((0..callers).map(|_| run_rounds(1))).await;
    // On a fast machine, the concurrent rounds of calls could finish before the leader dies. Keep one round for after
    // the kill, so that some calls always experience the failover.
    let rest = join_all((0..callers).map(|_| run_rounds(rounds - 2)));
    tokio::join!(rest, cluster.signal(leader, "KILL"));
    join_all((0..callers).map(|_| run_rounds(1))).await;
}

#[tokio::test]
async fn rate_limit_billing_and_audit_calls_return_the_results_listed_in_scenarios_json() {
    let file: Value = serde_json::from_str(SCENARIOS).unwrap();
    let cluster = Cluster::start(3).await;
    for command in list(&file["setup"]) {
        let words: Vec<_> = list(command).iter().map(|word| word.as_str().unwrap()).collect();
        cluster.call(&format!("run {}", words.join(" "))).await;
    }
    let client = cluster.builder().timeout(LONG).build().unwrap();
    let mut scenarios: Vec<_> = file["scenarios"].as_object().unwrap().iter().collect();
    // The scenario that kills the leader must run last, because the killed node is not restarted. Sort here, because
    // the JSON parser does not preserve the file's order.
    scenarios.sort_by_key(|(_, steps)| list(steps).iter().any(|step| step["call"] == "loseLeader"));
    for (name, steps) in scenarios {
        let mut caller = Caller::new(&cluster, &client, name, steps);
        for step in list(steps) {
            match step["call"].as_str() {
                Some("loseLeader") => lose_leader(&cluster, &client, name, step).await,
                _ => caller.run(step).await,
            }
        }
    }
}
