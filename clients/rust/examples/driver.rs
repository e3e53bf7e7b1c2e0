//! Makes the calls of a scenario, for `scripts/suite.sh scenarios`.
//!
//! `tests/e2e/scenarios/drivers.py` documents the input and the output.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use serde_json::{Value, json};
use tallykeep_client::{
    Builder, Check, Client, Cost, Decision, ErrorKind, Fallback, Filter, Limit, LimitDecision,
    NewEntry, OnExpiry, Query, Reservation, ReservationError, Result,
};

struct Application {
    client: Mutex<Client>,
    reservations: Mutex<HashMap<String, Named>>,
}

/// A reservation that a step has named. Settling it consumes the handle, so later steps make one from the id.
struct Named {
    handle: Option<Reservation>,
    id: Option<String>,
    is_job: bool,
}

impl Application {
    async fn perform(&self, request: &Value) -> Result<Value> {
        let client = self.client.lock().unwrap().clone();
        let Some(name) = request["on"].as_str() else { return self.call(client, request).await };
        let mut named = self.reservations.lock().unwrap().remove(name).unwrap();
        let result = self.use_reservation(&client, &mut named, request).await;
        self.store(&request["on"], named);
        result
    }

    fn store(&self, name: &Value, named: Named) {
        let name = name.as_str().expect("an allowed reservation needs a name");
        self.reservations.lock().unwrap().insert(name.to_owned(), named);
    }

    async fn use_reservation(
        &self,
        client: &Client,
        named: &mut Named,
        request: &Value,
    ) -> Result<Value> {
        let from_id = || Some(client.reservation(named.id.as_ref()?));
        let Some(mut handle) = named.handle.take().or_else(from_id) else { return Ok(Value::Null) };
        let cost = parse_cost(&request["args"]["cost"]);
        match request["call"].as_str().unwrap() {
            "record" => {
                handle.record(cost.unwrap());
                named.handle = Some(handle);
            }
            "handOver" => {
                let job = Named { handle: None, id: Some(handle.into_id()?), is_job: true };
                self.store(&request["as"], job);
            }
            "enter" if named.is_job => match handle.confirm().await {
                Ok(handle) => named.handle = Some(handle),
                Err(ReservationError::Denied(denial)) => {
                    return Ok(json!({"reason": "denied", "result": describe(&denial)}));
                }
                Err(other) => return Ok(json!({"reason": format!("{other:?}").to_lowercase()})),
            },
            "enter" => named.handle = Some(handle),
            "leave" if request["args"]["hasFailed"] == true => {
                drop(handle);
                // During an outage, a flush would give up the usage that the fallback has allowed.
                assert!(named.id.is_none() || client.flush().await);
            }
            // In the other languages, the end of a scope logs an error instead of raising it.
            "leave" => drop(handle.commit(None).await),
            "commit" => handle.commit(cost).await?,
            "release" => handle.release().await?,
            other => panic!("unknown call {other}"),
        }
        Ok(Value::Null)
    }

    async fn call(&self, client: Client, request: &Value) -> Result<Value> {
        let args = &request["args"];
        let text = |name: &str| args[name].as_str().unwrap();
        let mut client = client.with_wait(parse_duration(&args["waitMs"]).unwrap_or_default());
        if let Some(key) = args["idempotencyKey"].as_str() {
            client = client.with_idempotency_key(key)?;
        }
        let checks: Vec<_> =
            args["checks"].as_array().into_iter().flatten().map(parse_check).collect();
        let identifier = args["identifier"].as_str().unwrap_or_default();
        let build_entry = || NewEntry::new(text("type"), text("action")).user_id(text("userId"));
        Ok(match request["call"].as_str().unwrap() {
            "reopen" => {
                client.flush().await;
                *self.client.lock().unwrap() = open(args)?;
                Value::Null
            }
            "check" => describe(&client.check(parse_check(args)).await?),
            "checkAll" => describe(&client.check_all(&checks).await?),
            "charge" => describe(&client.charge(parse_check(args), None).await?),
            call @ ("reserve" | "reserveAll") => {
                let ttl = parse_duration(&args["ttlMs"]).unwrap_or(Duration::from_secs(60));
                let is_charged = args["onExpiry"] == "charge";
                let on_expiry = if is_charged { OnExpiry::Charge } else { OnExpiry::Release };
                let reserved = match call {
                    "reserve" => client.reserve(parse_check(args), ttl, on_expiry).await?,
                    _ => client.reserve_all(&checks, ttl, on_expiry).await?,
                };
                if let Some(handle) = reserved.reservation {
                    let id = handle.id().ok().map(str::to_owned);
                    self.store(&request["as"], Named { handle: Some(handle), id, is_job: false });
                }
                describe(&reserved.decision)
            }
            "reset" => json!(client.reset(identifier, text("type"), args["limit"].as_str()).await?),
            "refund" => {
                let amount = parse_cost(&args["amount"]).unwrap();
                let refund = client.refund(identifier, text("type"), amount, None).await?;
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
            "log" => json!(client.log(&build_entry()).await?),
            "logInBackground" => {
                client.log_in_background(&build_entry());
                Value::Null
            }
            "query" => {
                let [type_, user_id] = ["type", "userId"].map(|name| Some(vec![text(name).into()]));
                let filter = Filter { type_, user_id, ..Filter::default() };
                let page = client.query(&Query { filter, ..Query::default() }).await?;
                let entries = page.entries.iter().map(|entry| json!({"action": entry.action}));
                json!({"entries": entries.collect::<Vec<_>>()})
            }
            other => panic!("unknown call {other}"),
        })
    }
}

fn open(options: &Value) -> Result<Client> {
    let fallback = match options["fallback"].as_str() {
        Some("allow") => Fallback::Allow,
        Some("deny") => Fallback::Deny,
        _ => Fallback::default(),
    };
    Builder::new(std::env::var("TALLYKEEP_URL").unwrap().parse()?)
        .timeout(parse_duration(&options["timeoutMs"]).unwrap_or(Duration::from_secs(60)))
        .fallback(fallback)
        .fallback_limit(parse_limits(&options["fallbackLimit"]))
        .build()
}

fn parse_duration(milliseconds: &Value) -> Option<Duration> {
    milliseconds.as_u64().map(Duration::from_millis)
}

fn parse_limits(limits: &Value) -> Vec<Limit> {
    serde_json::from_value::<Option<_>>(limits.clone()).unwrap().unwrap_or_default()
}

fn parse_cost(cost: &Value) -> Option<Cost> {
    let named = || Cost::ByName(serde_json::from_value(cost.clone()).unwrap());
    (!cost.is_null()).then(|| cost.as_u64().map_or_else(named, Cost::All))
}

fn parse_check(args: &Value) -> Check<'_> {
    Check::new(args["identifier"].as_str().unwrap(), args["type"].as_str())
        .limits(parse_limits(&args["limits"]))
        .cost(parse_cost(&args["cost"]).unwrap_or(Cost::All(1)))
}

fn describe(decision: &Decision) -> Value {
    let describe_limit = |limit: &LimitDecision| {
        json!({
            "name": limit.name,
            "allowed": limit.allowed,
            "reason": limit.reason,
            "limit": limit.limit,
            "remaining": limit.remaining,
            "retryAfterMs": limit.retry_after_ms,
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
        "resetTime": decision.reset_time_ms,
        "retryAfterMs": decision.retry_after_ms,
        "counted": decision.counted,
        "results": decision.results.iter().map(describe).collect::<Vec<_>>(),
    })
}

struct StandardError;

impl log::Log for StandardError {
    fn enabled(&self, metadata: &log::Metadata<'_>) -> bool {
        // The other clients have no such details.
        metadata.target().starts_with("tallykeep") && metadata.target() != "tallykeep::settlement"
    }

    fn log(&self, record: &log::Record<'_>) {
        if self.enabled(record.metadata()) {
            eprintln!("{}", record.args());
        }
    }

    fn flush(&self) {}
}

#[tokio::main]
async fn main() -> Result<()> {
    log::set_logger(&StandardError).expect("there is no other logger");
    log::set_max_level(log::LevelFilter::Warn);
    let client = Mutex::new(open(&Value::Null)?);
    let application = Arc::new(Application { client, reservations: Mutex::default() });
    for line in std::io::stdin().lines() {
        let request: Value = serde_json::from_str(&line.unwrap()).unwrap();
        let application = Arc::clone(&application);
        tokio::spawn(async move {
            let (key, value) = match application.perform(&request).await {
                Ok(result) => ("result", result),
                Err(error) if error.kind() == ErrorKind::Argument => ("error", json!("argument")),
                Err(error) => ("error", json!(error.code().unwrap_or("outage"))),
            };
            println!("{}", json!({"id": request["id"], key: value}));
        });
    }
    Ok(())
}
