//! Clients: each sends one request after another, to any node.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use rand::Rng;
use rand::rngs::StdRng;
use tokio::time::sleep;

use tallykeep_machine::limits::limiter::Cell;
use tallykeep_machine::{
    Field, IdempotencyKey, Operation, Outcome, Refusal, Snapshot, Table, keys, read,
};
use tallykeep_primitives::error::{Code, Error, Result};
use tallykeep_query::Filter;
use tallykeep_query::page;
use tallykeep_raft::Leadership;

use crate::environment::host::{Host, Process};
use crate::environment::world::{World, lock};
use crate::history::{Ask, Told};
use crate::workload;

/// How often a request with a key is tried.
const TRIES: usize = 8;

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
        let Some(ask) = choose(&world, &mut rng) else { continue };
        let is_change = !matches!(ask, Ask::ReadCount { .. } | Ask::ReadLog { .. });
        if is_change && rng.random_ratio(1, 4) {
            ask_once(&world, &enlisted, client, ask, &mut rng).await;
        } else {
            ask_of(&world, host, client, ask).await;
        }
    }
}

/// Sends a request with a key to one host after another until one answers. The history has it as
/// one request.
async fn ask_once(world: &World, hosts: &[&Host], client: u64, ask: Ask, rng: &mut StdRng) {
    let first = hosts[rng.random_range(0..hosts.len())];
    let position = lock(&world.history).ask(client, first.id, ask.clone(), world.now());
    let mut id = [0; 16];
    id[..8].copy_from_slice(&(position as u64).to_be_bytes());
    let key = IdempotencyKey { id, client: [0; 16], fingerprint: [0; 16], ttl_ms: None };
    let mut is_unknown = false;
    let mut told = Told::Unknown;
    for host in std::iter::once(first).chain(hosts.iter().copied().cycle()).take(TRIES) {
        told = match host.process() {
            None => Told::Unchanged("not_there"),
            Some(process) => tokio::select! {
                biased;
                () = process.life.ended() => Told::Unknown,
                told = execute(world, &process, &ask, Some(key)) => {
                    told.unwrap_or_else(|error| refused(world, &error))
                }
            },
        };
        let node = host.id;
        world.note(format_args!("client {client} at node {node}: {ask:?} once: {told:?}"));
        // A key stores no refusals, so the outcome of an earlier try stays unknown.
        let is_refused =
            matches!(&told, Told::Decided(decision) if !decision.limit_decision.allowed);
        if is_unknown && is_refused {
            break;
        }
        is_unknown |= told == Told::Unknown;
        if !matches!(told, Told::Unknown | Told::Unchanged(_)) {
            is_unknown = false;
            break;
        }
        sleep(Duration::from_millis(rng.random_range(0..=world.plan.think_ms_max))).await;
    }
    lock(&world.history).tell(position, if is_unknown { Told::Unknown } else { told });
}

fn choose(world: &World, rng: &mut StdRng) -> Option<Ask> {
    Some(match rng.random_range(0..100) {
        0..35 => Ask::Count { key: rng.random_range(0..workload::COUNTERS) },
        35..50 => Ask::Limited { key: rng.random_range(0..workload::LIMITERS) },
        50..60 => Ask::Contended { key: rng.random_range(0..workload::CONTENDED) },
        60..63 => Ask::Reset { key: rng.random_range(0..workload::CONTENDED) },
        63..66 => Ask::Refund { key: rng.random_range(0..workload::CONTENDED) },
        66..70 => Ask::Reserve { key: rng.random_range(0..workload::RESERVERS) },
        70..75 => {
            let history = lock(&world.history);
            // Of the last ones, so that some are committed twice, and some never.
            let last = history.reserved().iter().rev().take(8);
            Ask::Commit { id: *last.clone().nth(rng.random_range(0..last.len().max(1)))? }
        }
        75..84 => Ask::Log { number: lock(&world.history).next_number() },
        84..93 => Ask::ReadCount { key: rng.random_range(0..workload::COUNTERS) },
        // The entry may have expired.
        _ if world.plan.retention_ms.is_some() => return None,
        _ => {
            let history = lock(&world.history);
            let logged = history.logged();
            Ask::ReadLog { number: *logged.get(rng.random_range(0..logged.len().max(1)))? }
        }
    })
}

/// Sends one request to one host, and records it and its answer. Returns the answer, if the host is
/// up.
pub async fn ask_of(world: &World, host: &Host, client: u64, ask: Ask) -> Option<Told> {
    let process = host.process()?;
    let position = lock(&world.history).ask(client, host.id, ask.clone(), world.now());
    let told = tokio::select! {
        biased;
        // The process was killed, so no answer will come.
        () = process.life.ended() => Told::Unknown,
        told = execute(world, &process, &ask, None) => told.unwrap_or_else(|error| refused(world, &error)),
    };
    let node = host.id;
    world.note(format_args!("client {client} at node {node}: {ask:?} {told:?}"));
    lock(&world.history).tell(position, told.clone());
    Some(told)
}

/// What an error says about its request. One that no fault explains is a violation.
pub fn refused(world: &World, error: &Error) -> Told {
    match error.code {
        Code::UnknownOutcome => Told::Unknown,
        code if matches!(code.status(), 503 | 507) => Told::Unchanged(code.as_str()),
        _ => {
            world.violate("no other error than those that are promised", error.message.clone());
            Told::Unknown
        }
    }
}

async fn execute(
    world: &World,
    process: &Process,
    ask: &Ask,
    key: Option<IdempotencyKey>,
) -> Result<Told> {
    let proposer = &process.proposer;
    let answered = match *ask {
        Ask::Count { key: of } => proposer.check(key, workload::count_check(of)).await?,
        Ask::Limited { key: of } => proposer.check(key, workload::limited_check(of)).await?,
        Ask::Contended { key: of } => proposer.check(key, workload::contended_check(of)).await?,
        Ask::Reset { key: of } => proposer.execute(key, workload::reset(of)).await?,
        Ask::Refund { key: of } => proposer.execute(key, workload::refund(of)).await?,
        Ask::Reserve { key: of } => {
            proposer.execute(key, Operation::CheckAll(workload::reserve(of))).await?
        }
        Ask::Commit { id } => proposer.execute(key, workload::commit(id)).await?,
        Ask::Log { number } => proposer.execute(key, workload::log(number)).await?,
        Ask::ReadCount { key } => {
            return Ok(Told::Count(count(&*snapshot(world, process).await?, key)?));
        }
        Ask::ReadLog { number } => {
            let filter = Filter::default().with(Field::Action, workload::action(number));
            let snapshot = snapshot(world, process).await?;
            let found = page(&*snapshot, &workload::all_entries(), &filter, 2, None, &mut |_| true);
            return Ok(Told::Found(!found.map_err(internal)?.entries.is_empty()));
        }
    };
    match answered.outcome {
        Outcome::Checked(decision) => Ok(Told::Decided(decision)),
        Outcome::Reset { .. } => Ok(Told::Reset),
        Outcome::Refunded { requests, .. } => Ok(Told::Refunded(requests)),
        Outcome::Logged { .. } => Ok(Told::Logged),
        Outcome::CheckedAll { reservation: Some(new), .. } => Ok(Told::Reserved(new.id)),
        // A retry does not learn the id of a reservation that has expired meanwhile.
        Outcome::Refused(Refusal::ReservationExpired) if answered.replayed => Err(Error::unknown()),
        Outcome::Settled(_) => Ok(Told::Committed),
        other => Err(Error::internal(format!("{ask:?} came to {other:?}"))),
    }
}

async fn snapshot(world: &World, process: &Process) -> Result<Box<dyn Snapshot>> {
    let leads = matches!(process.node.leadership(), Leadership::Local { .. });
    if world.planted.reads_without_quorum && leads {
        // The planted bug: the node may no longer be the leader, without knowing it.
        return Ok(process.node.state().without_cells());
    }
    process.node.reads().snapshot().await
}

/// The count of a counter in a snapshot.
pub fn count(snapshot: &dyn Snapshot, key: u64) -> Result<u64> {
    let check = workload::count_check(key);
    let key = keys::cell(&check.object, &check.identifier);
    let cell: Option<Cell> = read(snapshot, Table::Cell, &key).map_err(internal)?;
    Ok(cell.iter().flat_map(|cell| &cell.counters.0).map(|one| one.counter.count_at(0)).sum())
}

pub fn internal(error: std::io::Error) -> Error {
    Error::internal(error.to_string())
}
