//! The composition root: opens the stores, starts Raft, the proposal pipeline and both listeners, and stops them
//! gracefully, so that no request fails because of it.

mod addresses;
mod memory;
mod untrusted;

use std::collections::BTreeMap;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use tokio::net::TcpListener;
use tokio::sync::{oneshot, watch};
use tokio::time::{sleep, timeout};

use tallykeep_archive::Archive;
use tallykeep_backup_scheduler::Backups;
use tallykeep_cosign::{Cosign, Witness};
use tallykeep_http::bindings::Bindings;
use tallykeep_http::{self, Api, Auth, Connections, HostNames, Monitored, Telemetry};
use tallykeep_peer::{self, Dial, Names, Resolving, Router, Tcp, TlsDial, TlsListener};
use tallykeep_primitives::corruption::Corruption;
use tallykeep_primitives::finding::Finding;
use tallykeep_propose::{self, NodeFile};
use tallykeep_raft::{Ended, Node, NodeAddress, RaftSettings, Stores};
use tallykeep_runtime::clock::SystemClock;
use tallykeep_storage::{
    LogStore, Restoring, Snapshots, StateOptions, StateStorage, StateStore, check_format,
    prepare_folder,
};
use tallykeep_tls::{self, ClientTls, FileContents, PeerTls, Reloadable};
use tallykeep_trace::{Exporter, Tracer};

use crate::bounds::SPANS_FLUSH_TIMEOUT;
use crate::config::{self, Settings};
use crate::os::descriptors;

/// How long a stopping node tries to transfer leadership.
const LEADERSHIP_TRANSFER_TIMEOUT: Duration = Duration::from_millis(1000);
/// How long a stopping node still accepts requests, so that load balancers notice the failing `/readyz`.
const READYZ_NOTICE: Duration = Duration::from_millis(300);

/// Why a node did not start, or stopped by itself.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    /// The settings name a file that cannot be used.
    #[error("{0}")]
    Settings(#[from] crate::config::SettingsError),
    /// Other machines could connect to a listener without TLS or tokens.
    #[error(
        "refusing to listen for {listener} at {address} without {missing}: other machines could connect. Configure \
         a certificate in [tls.{listener}] and clients' tokens in [auth] (see docs/operations/tls.md), listen on \
         127.0.0.1, or allow it with --insecure"
    )]
    Exposed {
        /// `clients` or `peers`.
        listener: &'static str,
        /// `host:port`
        address: String,
        /// TLS, tokens, or both.
        missing: &'static str,
    },
    /// A certificate cannot be used.
    #[error("the certificate for {listener}: {source}")]
    Tls {
        /// `clients` or `peers`.
        listener: &'static str,
        /// Why.
        source: tallykeep_tls::Error,
    },
    /// The archive cannot be used.
    #[error("[archive]: {0}")]
    Archive(String),
    /// The place of the backups cannot be used.
    #[error("[backups]: {0}")]
    Backups(String),
    /// A witness cannot be used.
    #[error("[[ledger.witnesses]]: {0}")]
    Witness(String),
    /// Spans cannot be exported.
    #[error("[telemetry]: {0}")]
    Telemetry(String),
    /// A listener could not be bound.
    #[error("cannot listen for {listener} on {address}: {source}")]
    Listen {
        /// `clients` or `peers`.
        listener: &'static str,
        /// `host:port`
        address: String,
        /// Why.
        source: io::Error,
    },
    /// The data folder cannot be used.
    #[error("the data in {path}: {source}")]
    Data {
        /// The data folder.
        path: String,
        /// Why.
        source: io::Error,
    },
    /// Raft has stopped, because of a disk failure or an unknown log entry, or an essential task has ended.
    #[error("this node stopped: {0}")]
    Stopped(String),
    /// A newer process has run as this node since this process's data was copied. The next start catches up.
    #[error("this process stopped, and must be restarted: {0}")]
    Outdated(String),
    /// A newer process runs as this node.
    #[error("this process stopped: {0}")]
    Superseded(String),
    /// The data cannot be trusted, and is marked so. A new process has to go on, because only the end of this one surely
    /// closes all files: it waits until it may set the data aside.
    #[error("{}", .0.describe())]
    Untrusted(Finding),
}

/// Runs one node until `shutdown` resolves, then stops it gracefully.
///
/// # Errors
/// If the node cannot start, or stops by itself.
pub fn run(
    settings: Settings,
    shutdown: BoxFuture<'static, ()>,
) -> BoxFuture<'static, Result<(), ServeError>> {
    // Boxed, so that a node is compiled once in this crate, and not again in the binary.
    Box::pin(serve(settings, shutdown))
}

async fn serve(settings: Settings, mut shutdown: BoxFuture<'static, ()>) -> Result<(), ServeError> {
    memory::announce(&settings);
    check_format(&settings.data).map_err(|source| data(&settings, source))?;
    if !untrusted::until_set_aside(&settings, &mut shutdown).await? {
        return Ok(());
    }
    let served = serve_data(&settings, &mut shutdown).await;
    if let Err(ServeError::Untrusted(finding)) = &served
        && (shutdown.as_mut().now_or_never().is_some()
            || !untrusted::until_marked(&settings, finding, &mut shutdown).await?)
    {
        return Ok(());
    }
    served
}

/// Runs a node on data that is not marked as untrusted.
async fn serve_data(
    settings: &Settings,
    shutdown: &mut BoxFuture<'static, ()>,
) -> Result<(), ServeError> {
    let Checked { bindings, file, certificates, backups, witnesses, tracer, exporter } =
        Checked::of(settings)?;
    let connections = connections(settings);
    let names = addresses::load(&settings.data).await;
    // First, because a port in use is the likeliest mistake, and the cheapest to detect.
    let (clients, peers) = tokio::join!(
        listen("clients", &names, settings.http()),
        listen("peers", &names, settings.peer())
    );
    let (clients, peers) = (clients?, peers?);

    let clock = Arc::new(SystemClock::new());
    let node = open(settings, clock.clone(), certificates.dial(&names)).await?;
    let proposals = tallykeep_propose::start(&node, file);

    let mut background = node.essential().tasks();
    background.spawn("addresses", addresses::keep(names, settings.data.clone()));
    let cosign = Cosign::start(
        &node,
        proposals.proposer.clone(),
        settings.ledger.interval.0,
        witnesses,
        &mut background,
    )
    .await;
    let cosign = cosign.map_err(|source| not_started(settings, source, None))?;
    let own_url = settings.archive.as_ref().map(|archive| archive.url.clone());
    let open = move |url: &str| Archive::for_node(url, own_url.as_deref());
    let archive_error = watch::Sender::default();
    let archiving = tallykeep_archive::run(
        cosign.clone(),
        proposals.proposer.clone(),
        open,
        archive_error.clone(),
    );
    background.spawn("archive", archiving);
    let mut router = Router::default();
    let signer = cosign.clone();
    tallykeep_raft::calls::route(&mut router, &node, move || signer.remember_logs());
    tallykeep_propose::calls::route(&mut router, &proposals.leader);
    tallykeep_cosign::calls::route(&mut router, &cosign);
    let identity = node.identity();
    match certificates.peers.clone() {
        Some(tls) => {
            let peers = TlsListener::new(peers, tls);
            background.spawn("listener for peers", tallykeep_peer::listen(peers, identity, router));
        }
        None => {
            background.spawn("listener for peers", tallykeep_peer::listen(peers, identity, router))
        }
    }
    let reloadable: Vec<Arc<dyn Reloadable>> =
        certificates.watched.iter().map(|(one, _)| one.clone()).collect();
    if !certificates.watched.is_empty() {
        background.spawn("certificates", tallykeep_tls::watch(certificates.watched, clock));
    }
    let maintained = node.clone();
    background.spawn("maintenance", async move { maintained.maintain().await });
    let joining = node.clone();
    let mut joined = tokio::spawn(async move { joining.join().await });

    let shared = settings.tls.ca.as_ref().and_then(|_| settings.shared().ok());
    let auth = settings.auth.as_ref().map(|auth| Auth {
        operators: &auth.operator_sha256,
        record_reads: auth.record_reads,
        shared: shared.as_ref(),
    });
    for binding in bindings.left_out() {
        tracing::warn!("the wrangler file also binds {binding}, which tallykeep does not serve");
    }
    // A token may be older than one of the two.
    for binding in bindings.iter().filter(|_| auth.is_some()) {
        if let Some(alias) = bindings.aliases(binding).find(|alias| alias.name > binding.name) {
            let (one, other) = (&binding.name, &alias.name);
            tracing::warn!(
                "the bindings {one} and {other} share their objects, so a token for either one can access them"
            );
        }
    }
    let hosts = HostNames { nodes: settings.hosts(), allowed: settings.allowed_hosts.clone() };
    let headers = settings.standard_headers;
    let proposer = proposals.proposer;
    let monitored = Monitored { certificates: reloadable, backups: backups.clone(), archive_error };
    let budgets = memory::of(settings).budgets;
    let api = Api::new(proposer, cosign, bindings, monitored, auth, hosts, headers, budgets);
    if let Some(backups) = backups {
        let (node, guard) = (node.clone(), api.guard.clone());
        let run = async move { backups.run(&node, |entry| guard.record_own(entry)).await };
        background.spawn("backups", run);
    }
    let guard = api.guard.clone();
    background.spawn("tokens", async move { guard.watch().await });
    let telemetry = Telemetry { tracer, slow_request: settings.telemetry.slow_request() };
    // Not essential: a node works without exporting spans.
    let mut exporting = tokio::task::JoinSet::new();
    if let Some(exporter) = exporter {
        exporting.spawn(exporter.run());
    }
    let (stop, stopping) = oneshot::channel::<()>();
    let mut serving = node.essential().tasks();
    serving.spawn("listener for clients", async move {
        // The sender is dropped to stop the server.
        let shutdown = Box::pin(stopping.map(drop));
        tallykeep_http::serve(clients, certificates.clients, connections, api, telemetry, shutdown)
            .await;
    });
    tracing::info!(id = node.id(), http = settings.http(), peer = settings.peer(), "serving");

    let (mut is_announced, mut standing_down) = (false, pin!(node.step_down_after_damage()));
    let failure = loop {
        tokio::select! {
            () = &mut *shutdown => break None,
            finding = node.damage().found(), if !is_announced => {
                is_announced = true;
                untrusted::announce(settings, &finding);
            }
            () = &mut standing_down, if is_announced => {
                break node.damage().finding().map(ServeError::Untrusted);
            }
            reason = node.stopped() => break Some(ServeError::Stopped(reason)),
            ended = &mut joined => {
                break Some(match ended.map_err(io::Error::other).flatten() {
                    Ok(Ended { why, is_superseded: true }) => ServeError::Superseded(why),
                    Ok(Ended { why, is_superseded: false }) => ServeError::Outdated(why),
                    Err(error) => data(settings, error),
                });
            }
        }
    };

    let transferred = node.transfer_leadership(LEADERSHIP_TRANSFER_TIMEOUT);
    match failure {
        None => {
            tracing::info!("stopping: transferring leadership and finishing open requests");
            node.start_draining();
            tokio::join!(transferred, sleep(READYZ_NOTICE));
        }
        // Raft may still run, and lead.
        Some(ServeError::Stopped(_)) => transferred.await,
        Some(_) => {}
    }
    drop(stop);
    serving.finished().await;
    // No more spans can come. Waits until the last ones are exported.
    let _ = timeout(SPANS_FLUSH_TIMEOUT, exporting.join_next()).await;
    joined.abort();
    background.shutdown().await;
    let flushed = node.shutdown().await;
    let finding = node.damage().finding();
    if let Some(finding) = finding.as_ref().filter(|_| !is_announced) {
        untrusted::announce(settings, finding);
    }
    match (failure, finding) {
        (None, _) => flushed.map_err(|source| data(settings, source)),
        // Whatever has stopped may have stopped because of the damage.
        (Some(ServeError::Stopped(_) | ServeError::Data { .. }), Some(finding)) => {
            Err(ServeError::Untrusted(finding))
        }
        (Some(failure), _) => Err(failure),
    }
}

/// Why a node did not start: because its data is damaged, or because it cannot be used for another reason.
/// `reported` is the finding that the stores have reported, if any.
fn not_started(settings: &Settings, source: io::Error, reported: Option<Finding>) -> ServeError {
    let Some(finding) = reported.or_else(|| Corruption::of(&source).map(Finding::from)) else {
        return data(settings, source);
    };
    untrusted::announce(settings, &finding);
    ServeError::Untrusted(finding)
}

fn connections(settings: &Settings) -> Connections {
    let max = descriptors::raise().min(memory::of(settings).connections);
    Connections { max, max_per_address: settings.connections_per_address_max }
}

/// Checks the settings and the files that they name, as [`run`] does first. Binds no port, and does not open the data
/// folder.
///
/// Returns the node's certificates.
///
/// # Errors
/// If [`run`] would not start.
pub fn check(settings: &Settings) -> Result<Vec<Arc<dyn Reloadable>>, ServeError> {
    let watched = Checked::of(settings)?.certificates.watched;
    Ok(watched.into_iter().map(|(certificate, _)| certificate).collect())
}

/// The checked settings, with the contents of the files that they name.
struct Checked {
    bindings: Bindings,
    file: NodeFile,
    certificates: Certificates,
    backups: Option<Arc<Backups>>,
    witnesses: Vec<Witness>,
    tracer: Tracer,
    exporter: Option<Exporter>,
}

impl Checked {
    fn of(settings: &Settings) -> Result<Self, ServeError> {
        let bindings = settings.bindings()?;
        check_exposed(settings)?;
        let file = settings.for_cluster(&bindings)?;
        let certificates = Certificates::load(settings)?;
        if let Some(archive) = &settings.archive {
            Archive::at(&archive.url).map_err(ServeError::Archive)?;
        }
        let backups = settings.backups().map_err(ServeError::Backups)?.map(Arc::new);
        let witnesses =
            settings.ledger.witnesses(&settings.cluster).map_err(ServeError::Witness)?;
        let traces = settings.traces().map_err(ServeError::Telemetry)?;
        let (tracer, exporter) = match traces {
            Some((tracer, exporter)) => (tracer, Some(exporter)),
            None => (Tracer::default(), None),
        };
        Ok(Self { bindings, file, certificates, backups, witnesses, tracer, exporter })
    }
}

fn data(settings: &Settings, source: io::Error) -> ServeError {
    ServeError::Data { path: settings.data.display().to_string(), source }
}

/// Refuses listeners that are open to other machines without protection; only warns if the settings allow them.
fn check_exposed(settings: &Settings) -> Result<(), ServeError> {
    for config::Exposed { listener, address, missing } in settings.exposed() {
        if !settings.insecure {
            return Err(ServeError::Exposed { listener, address: address.to_owned(), missing });
        }
        tracing::warn!(
            address,
            "insecure: {listener} can connect from other machines without {missing}"
        );
    }
    Ok(())
}

/// The certificates of the two listeners.
struct Certificates {
    peers: Option<Arc<PeerTls>>,
    clients: Option<Arc<ClientTls>>,
    /// All of them, with the contents of their files.
    watched: Vec<(Arc<dyn Reloadable>, FileContents)>,
}

impl Certificates {
    fn load(settings: &Settings) -> Result<Self, ServeError> {
        let refused = |listener| move |source| ServeError::Tls { listener, source };
        let mut certificates = Self { peers: None, clients: None, watched: Vec::new() };
        if let Some(files) = settings.peer_files() {
            let (peers, contents) =
                PeerTls::load(files, &settings.cluster, settings.id).map_err(refused("peers"))?;
            let peers = Arc::new(peers);
            certificates.watched.push((peers.clone(), contents));
            certificates.peers = Some(peers);
        }
        if let Some(files) = settings.client_files() {
            let (clients, contents) = ClientTls::load(files).map_err(refused("clients"))?;
            let clients = Arc::new(clients);
            certificates.watched.push((clients.clone(), contents));
            certificates.clients = Some(clients);
        }
        Ok(certificates)
    }

    fn dial(&self, names: &Names) -> Arc<dyn Dial> {
        let dial: Arc<dyn Dial> = match &self.peers {
            Some(peers) => Arc::new(TlsDial(peers.clone())),
            None => Arc::new(Tcp),
        };
        Arc::new(Resolving { names: names.clone(), dial })
    }
}

async fn listen(
    listener: &'static str,
    names: &Names,
    address: &str,
) -> Result<TcpListener, ServeError> {
    addresses::listen(names, address).await.map_err(|source| ServeError::Listen {
        listener,
        address: address.to_owned(),
        source,
    })
}

async fn open(
    settings: &Settings,
    clock: Arc<SystemClock>,
    dial: Arc<dyn Dial>,
) -> Result<Node, ServeError> {
    let stores = open_stores(settings).await;
    let (log, state, snapshots) = stores.map_err(|error| not_started(settings, error, None))?;
    let (raft, damage) = (raft_settings(settings), state.damage().clone());
    let node = Node::start(raft, clock, dial, Arc::new(log), Arc::new(state), snapshots).await;
    // openraft turns errors into text.
    node.map_err(|error| not_started(settings, error, damage.finding()))
}

fn raft_settings(settings: &Settings) -> RaftSettings {
    RaftSettings {
        cluster: settings.cluster.clone(),
        id: settings.id,
        members: members(settings),
        bootstrap: settings.bootstrap,
        dir: settings.data.clone(),
        heartbeat_ms: settings.raft.heartbeat_ms,
        election_min_ms: settings.raft.election_min_ms,
        election_max_ms: settings.raft.election_max_ms,
        snapshot_log_bytes: staggered(settings, memory::of(settings).snapshot_log_bytes),
        disk_reserve_bytes: settings.storage.disk_reserve_bytes,
        version_max: settings.version_max,
    }
}

/// At most `bytes`, and at least half of them: each node has its own part. All nodes write the same rows. With equal
/// limits, all would flush and make snapshots at the same moment.
fn staggered(settings: &Settings, bytes: u64) -> u64 {
    let before = settings.nodes.iter().filter(|node| node.id < settings.id).count() as u64;
    bytes - bytes / (2 * settings.nodes.len().max(1) as u64) * before
}

/// The nodes that the settings list.
pub(crate) fn members(settings: &Settings) -> BTreeMap<u64, NodeAddress> {
    let node =
        |node: &config::Node| NodeAddress { http: node.http.clone(), peer: node.peer.clone() };
    settings.nodes.iter().map(|listed| (listed.id, node(listed))).collect()
}

/// Opens the stores in the data folder, and locks them.
///
/// # Errors
/// If they cannot be opened, or a restore of a backup is incomplete.
pub(crate) async fn open_stores(settings: &Settings) -> io::Result<Stores> {
    Restoring::refuse(&settings.data)?;
    open_any_stores(settings).await
}

/// As [`open_stores`], even if a restore of a backup is incomplete.
pub(crate) async fn open_any_stores(settings: &Settings) -> io::Result<Stores> {
    let dir = settings.data.clone();
    let memory = memory::of(settings);
    let options = StateOptions {
        block_cache_bytes: memory.block_cache_bytes,
        write_buffer_bytes: staggered(settings, memory.write_buffer_bytes as u64) as usize,
        limiter_cache_bytes: memory.limiter_cache_bytes,
    };
    let purge_bytes = memory.snapshot_log_bytes;
    let open = move || {
        prepare_folder(&dir)?;
        let state = StateStore::open(&dir.join("state"), options)?;
        let log = LogStore::open(&dir.join("log"), state.flushed(), purge_bytes)?;
        log.report_to(state.damage());
        Ok((log, state, Snapshots::open(&dir)?))
    };
    tokio::task::spawn_blocking(open).await.map_err(io::Error::other)?
}
