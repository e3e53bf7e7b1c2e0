//! Simulated clients. Each sends one request at a time to a random node.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;
use tokio::time::sleep;

use tallykeep_machine::limits::limiter::Cell;
use tallykeep_machine::{
    Field, IdempotencyKey, Operation, Outcome, Rejection, Snapshot, Table, keys, read,
};
use tallykeep_primitives::error::{Code, Error, Result};
use tallykeep_query::{DetailsPath, Filter, Scalar, page};
use tallykeep_raft::Leadership;

use crate::environment::host::{Host, Process};
use crate::environment::world::{World, lock};
use crate::history::{Request, Response};
use crate::workload;

/// Maximum number of attempts for a request with an idempotency key.
const ATTEMPTS_MAX: usize = 8;

/// Sends requests until `stop` is set.
pub async fn run(
    world: Arc<World>,
    hosts: Arc<Vec<Host>>,
    client: u64,
    mut rng: StdRng,
    stop: Arc<AtomicBool>,
) {
    while !stop.load(Ordering::Relaxed) {
        sleep(Duration::from_millis(rng.random_range(0..=world.plan.think_ms_max))).await;
        let enlisted: Vec<&Host> = hosts.iter().filter(|host| host.is_enlisted()).collect();
        let host = enlisted[rng.random_range(0..enlisted.len())];
        let Some(request) = choose(&world, &mut rng) else { continue };
        let is_write = !matches!(request, Request::ReadCount { .. } | Request::ReadLog { .. });
        if is_write && rng.random_ratio(1, 4) {
            send_with_retries(&world, &enlisted, client, request, &mut rng).await;
        } else {
            send_request(&world, host, client, request).await;
        }
    }
}

/// Sends a request with an idempotency key to one host after another until one responds. The history records all
/// attempts as one request.
async fn send_with_retries(
    world: &World,
    hosts: &[&Host],
    client: u64,
    request: Request,
    rng: &mut StdRng,
) {
    let first = hosts[rng.random_range(0..hosts.len())];
    let position =
        lock(&world.history).record_request(client, first.id, request.clone(), world.now());
    let mut id = [0; 16];
    id[..8].copy_from_slice(&(position as u64).to_be_bytes());
    let key = IdempotencyKey { id, client: [0; 16], fingerprint: [0; 16], ttl_ms: None };
    let mut is_unknown = false;
    let mut response = Response::Unknown;
    for host in std::iter::once(first).chain(hosts.iter().copied().cycle()).take(ATTEMPTS_MAX) {
        response = match host.process() {
            None => Response::Unchanged("node_down"),
            Some(process) => tokio::select! {
                biased;
                () = process.lifecycle.wait_for_end() => Response::Unknown,
                response = execute(world, &process, &request, Some(key)) => {
                    response.unwrap_or_else(|error| classify_error(world, &error))
                }
            },
        };
        let node = host.id;
        world.record_event(format_args!(
            "client {client} at node {node}: {request:?} once: {response:?}"
        ));
        // A denied retry does not resolve an earlier attempt that got no response. The cluster does not remember the
        // denial, so it may still apply the earlier attempt.
        let is_denied =
            matches!(&response, Response::Decided(decision) if !decision.limit_decision.allowed);
        if is_unknown && is_denied {
            break;
        }
        is_unknown |= response == Response::Unknown;
        if !matches!(response, Response::Unknown | Response::Unchanged(_)) {
            is_unknown = false;
            break;
        }
        sleep(Duration::from_millis(rng.random_range(0..=world.plan.think_ms_max))).await;
    }
    lock(&world.history)
        .record_response(position, if is_unknown { Response::Unknown } else { response });
}

fn choose(world: &World, rng: &mut StdRng) -> Option<Request> {
    Some(match rng.random_range(0..100) {
        0..35 => Request::Count { key: rng.random_range(0..workload::COUNTERS) },
        35..50 => Request::Limited { key: rng.random_range(0..workload::LIMITERS) },
        50..60 => Request::Contended { key: rng.random_range(0..workload::CONTENDED_LIMITERS) },
        60..63 => Request::Reset { key: rng.random_range(0..workload::CONTENDED_LIMITERS) },
        63..66 => Request::Refund { key: rng.random_range(0..workload::CONTENDED_LIMITERS) },
        66..70 => Request::Reserve { key: rng.random_range(0..workload::RESERVATION_LIMITERS) },
        70..75 => {
            let history = lock(&world.history);
            // Pick one of the last eight reservations at random. Some are thus committed twice, and others not at all.
            let last = history.reserved().iter().rev().take(8);
            Request::Commit { id: *last.clone().nth(rng.random_range(0..last.len().max(1)))? }
        }
        75..84 => Request::Log { number: lock(&world.history).next_number() },
        84..93 => Request::ReadCount { key: rng.random_range(0..workload::COUNTERS) },
        // Skip the read if this run has a retention period, because the entry may have expired.
        _ if world.plan.retention_ms.is_some() => return None,
        _ => {
            let history = lock(&world.history);
            let logged = history.logged();
            Request::ReadLog { number: *logged.get(rng.random_range(0..logged.len().max(1)))? }
        }
    })
}

/// Sends one request to one host, and records the request and the response in the history. Returns the response, or
/// `None` if the host is down.
pub async fn send_request(
    world: &World,
    host: &Host,
    client: u64,
    request: Request,
) -> Option<Response> {
    let process = host.process()?;
    let position =
        lock(&world.history).record_request(client, host.id, request.clone(), world.now());
    let response = tokio::select! {
        biased;
        // The process was killed, so no response will arrive.
        () = process.lifecycle.wait_for_end() => Response::Unknown,
        response = execute(world, &process, &request, None) => {
            response.unwrap_or_else(|error| classify_error(world, &error))
        }
    };
    let node = host.id;
    world.record_event(format_args!("client {client} at node {node}: {request:?} {response:?}"));
    lock(&world.history).record_response(position, response.clone());
    Some(response)
}

/// Converts an error into a response for the history: either nothing was changed, or the outcome is unknown. Records an
/// invariant violation for any error that the injected faults should not cause.
pub fn classify_error(world: &World, error: &Error) -> Response {
    match error.code {
        Code::UnknownOutcome => Response::Unknown,
        code if matches!(code.status(), 503 | 507) => Response::Unchanged(code.as_str()),
        _ => {
            world.violate("only documented errors occur", error.message.clone());
            Response::Unknown
        }
    }
}

async fn execute(
    world: &World,
    process: &Process,
    request: &Request,
    key: Option<IdempotencyKey>,
) -> Result<Response> {
    let proposer = &process.proposer;
    let result = match *request {
        Request::Count { key: limiter } => {
            proposer.execute(key, Operation::Check(workload::count_check(limiter))).await?
        }
        Request::Limited { key: limiter } => {
            proposer.execute(key, Operation::Check(workload::limited_check(limiter))).await?
        }
        Request::Contended { key: limiter } => {
            proposer.execute(key, Operation::Check(workload::contended_check(limiter))).await?
        }
        Request::Reset { key: limiter } => proposer.execute(key, workload::reset(limiter)).await?,
        Request::Refund { key: limiter } => {
            proposer.execute(key, workload::refund(limiter)).await?
        }
        Request::Reserve { key: limiter } => {
            proposer.execute(key, Operation::CheckAll(workload::reserve(limiter))).await?
        }
        Request::Commit { id } => proposer.execute(key, workload::commit(id)).await?,
        Request::Log { number } => proposer.execute(key, workload::log(number)).await?,
        Request::ReadCount { key } => {
            return Ok(Response::Count(read_count(&*snapshot(world, process).await?, key)?));
        }
        Request::ReadLog { number } => {
            let mut filter = Filter::default().with(Field::Action, workload::action(number));
            let values = Scalar::parse(&number.to_string()).into_iter().collect();
            filter.details.insert(DetailsPath::parse("n")?, values);
            let snapshot = snapshot(world, process).await?;
            let found = page(&*snapshot, &workload::all_entries(), &filter, 2, None, &mut |_| true);
            return Ok(Response::Found(!found.map_err(internal_error)?.entries.is_empty()));
        }
    };
    match result.outcome {
        Outcome::Checked(decision) => Ok(Response::Decided(decision)),
        Outcome::Reset { .. } => Ok(Response::Reset),
        Outcome::Refunded { requests, .. } => Ok(Response::Refunded(requests)),
        Outcome::Logged { .. } => Ok(Response::Logged),
        Outcome::CheckedAll { reservation: Some(new), .. } => Ok(Response::Reserved(new.id)),
        // An earlier attempt created the reservation, but it expired before this retry. The client never uses the
        // reservation, so record the outcome as unknown.
        Outcome::Rejected(Rejection::ReservationExpired) | Outcome::ReservationExpired { .. }
            if result.replayed =>
        {
            Err(Error::unknown_outcome())
        }
        Outcome::Settled(_) => Ok(Response::Committed),
        other => Err(Error::internal(format!("{request:?} returned {other:?}"))),
    }
}

async fn snapshot(world: &World, process: &Process) -> Result<Box<dyn Snapshot>> {
    let is_leader = matches!(process.node.leadership(), Leadership::Local { .. });
    if world.planted.reads_without_quorum && is_leader {
        // The planted bug: read locally without confirming leadership, so that a deposed leader returns stale data.
        return Ok(process.node.state().snapshot_without_cells());
    }
    process.node.reads().snapshot().await
}

/// Reads the value of the counter `key` from a snapshot.
pub fn read_count(snapshot: &dyn Snapshot, key: u64) -> Result<u64> {
    let check = workload::count_check(key);
    let key = keys::cell(&check.object, &check.identifier);
    let cell: Option<Cell> = read(snapshot, Table::Cell, &key).map_err(internal_error)?;
    Ok(cell.iter().flat_map(|cell| &cell.counters.0).map(|one| one.counter.count_at(0)).sum())
}

pub fn internal_error(error: std::io::Error) -> Error {
    Error::internal(error.to_string())
}
