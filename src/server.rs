//! The composition root: opens the stores, starts Raft, the proposal pipeline and both listeners, and stops them
//! gracefully, so that a shutdown causes no request to fail.

mod addresses;
mod memory;
mod out_of_service;

use std::collections::BTreeMap;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, join};
use tokio::net::TcpListener;
use tokio::sync::{oneshot, watch};
use tokio::time::{sleep, timeout};

use tallykeep_archive::Archive;
use tallykeep_backup_scheduler::Backups;
use tallykeep_custody::{Custodian, Witness};
use tallykeep_http::bindings::Bindings;
use tallykeep_http::bounds::DRAIN_TIMEOUT_MIN;
use tallykeep_http::{
    self, Api, Auth, ConnectionLimits, DenialWriter, HostNames, Monitored, Telemetry,
};
use tallykeep_peer::{self, Dial, DnsCache, ResolvingDial, Router, Tcp, TlsDial, TlsListener};
use tallykeep_primitives::corruption::Corruption;
use tallykeep_primitives::integrity::IntegrityFault;
use tallykeep_propose::{self, NodeFile};
use tallykeep_raft::{JoinExit, Node, NodeAddress, RaftSettings, Stores};
use tallykeep_runtime::clock::SystemClock;
use tallykeep_storage::{
    LogStore, RestoreGuard, Snapshots, StateOptions, StateStorage, StateStore, check_format,
    prepare_data_dir,
};
use tallykeep_tlog::VerifierKey;
use tallykeep_tls::{self, ClientTls, FileContents, PeerTls, Reloadable};
use tallykeep_trace::{Exporter, Tracer};

use crate::bounds::SPANS_FLUSH_TIMEOUT;
use crate::config::{self, Settings};
use crate::os::descriptors;

/// How long a stopping node tries to transfer leadership.
const LEADERSHIP_TRANSFER_TIMEOUT: Duration = Duration::from_millis(1000);
/// How long a stopping node still accepts requests, so that load balancers notice the failing `/readyz`.
const READYZ_NOTICE: Duration = Duration::from_millis(300);
/// How long a stopping node tries to record the last uses of tokens and the last rejected logins.
const ACCESS_FLUSH_TIMEOUT: Duration = Duration::from_millis(1000);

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
        /// The name of the listener: `clients` or `peers`.
        listener: &'static str,
        /// The listen address, as `host:port`.
        address: String,
        /// The missing protection: TLS, tokens, or both.
        missing: &'static str,
    },
    /// A certificate cannot be used.
    #[error("the certificate for {listener}: {source}")]
    Tls {
        /// The name of the listener: `clients` or `peers`.
        listener: &'static str,
        /// The underlying TLS error.
        source: tallykeep_tls::Error,
    },
    /// The archive cannot be used.
    #[error("[archive]: {0}")]
    Archive(String),
    /// The backup location cannot be used.
    #[error("[backups]: {0}")]
    Backups(String),
    /// A witness cannot be used.
    #[error("[[ledger.witnesses]]: {0}")]
    Witness(String),
    /// The recovery key is invalid.
    #[error("[ledger]: {0}")]
    Ledger(String),
    /// Spans cannot be exported.
    #[error("[telemetry]: {0}")]
    Telemetry(String),
    /// A listener could not be bound.
    #[error("cannot listen for {listener} on {address}: {source}")]
    Listen {
        /// The name of the listener: `clients` or `peers`.
        listener: &'static str,
        /// The listen address, as `host:port`.
        address: String,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The data directory cannot be used.
    #[error("the data in {path}: {source}")]
    Data {
        /// The path of the data directory.
        path: String,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// Raft has stopped, because of a disk failure or an unknown log entry, or an essential task has ended.
    #[error("this node stopped: {0}")]
    Stopped(String),
    /// The data directory is an outdated copy: another process has run as this node since the copy was taken. After a
    /// restart, the node catches up.
    #[error("this process stopped, and must be restarted: {0}")]
    Outdated(String),
    /// Another process with this node's id has started more recently, and replaces this process.
    #[error("this process stopped: {0}")]
    Superseded(String),
    /// The node's data is corrupt or has diverged, and is marked for quarantine. The process must restart, because only
    /// a restart reliably closes all files. The new process waits until it may quarantine the data.
    #[error("{}", .0.describe())]
    Untrusted(IntegrityFault),
    /// Another node has continued the cluster with `recover`, and the data directory is marked as replaced. The process
    /// must restart in order to close its files. The new process does not serve while the marker exists.
    #[error("{0}")]
    Replaced(String),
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
    memory::log_plan(&settings);
    check_format(&settings.data).map_err(|source| data_error(&settings, source))?;
    if !out_of_service::wait_while_replaced(&settings, &mut shutdown).await?
        || !out_of_service::wait_for_quarantine(&settings, &mut shutdown).await?
    {
        return Ok(());
    }
    let served = run_node(&settings, &mut shutdown).await;
    if matches!(served, Err(ServeError::Replaced(_))) && shutdown.as_mut().now_or_never().is_some()
    {
        return Ok(());
    }
    if let Err(ServeError::Untrusted(finding)) = &served
        && (shutdown.as_mut().now_or_never().is_some()
            || !out_of_service::persist_fault_marker(&settings, finding, &mut shutdown).await?)
    {
        return Ok(());
    }
    served
}

/// Runs a node whose data directory is not marked for quarantine.
async fn run_node(
    settings: &Settings,
    shutdown: &mut BoxFuture<'static, ()>,
) -> Result<(), ServeError> {
    let LoadedConfig { bindings, file, certificates, backups, witnesses, recovery_key, traces } =
        LoadedConfig::load(settings)?;
    let connections = connection_limits(settings);
    let names = addresses::load_cache(&settings.data).await;
    // Bind the ports first, because a port in use is the likeliest mistake, and the cheapest to detect.
    let (clients, peers) = tokio::join!(
        listen("clients", &names, settings.http_address()),
        listen("peers", &names, settings.peer_address())
    );
    let clients = clients?;
    let peers = peers?;

    let clock = Arc::new(SystemClock::new());
    let node = start_raft_node(settings, clock.clone(), certificates.dialer(&names)).await?;
    let proposals = tallykeep_propose::start_pipeline(&node, file);

    let mut background = node.essential_tasks().new_task_set();
    background.spawn("addresses", addresses::persist_changes(names, settings.data.clone()));
    let proposer = proposals.proposer;
    let interval_ms = settings.ledger.interval.0;
    let custodian = Custodian::start(
        &node,
        proposer.clone(),
        interval_ms,
        witnesses,
        recovery_key,
        &mut background,
    )
    .await;
    let custodian = custodian.map_err(|source| startup_error(settings, source, None))?;
    let own_url = settings.archive.as_ref().map(|archive| archive.url.clone());
    let open = move |url: &str| Archive::for_node(url, own_url.as_deref());
    let archive_health = watch::Sender::default();
    let archiving =
        tallykeep_archive::run(custodian.clone(), proposer.clone(), open, archive_health.clone());
    background.spawn("archive", archiving);
    let denials = Arc::new(DenialWriter::new(node.clone(), proposer.clone(), bindings.clone()));
    let writer = denials.clone();
    background.spawn("denials", async move { writer.run().await });
    let monitored = Monitored {
        certificates: certificates.watched.iter().map(|(one, _)| one.clone()).collect(),
        peer_tls: certificates.peers.clone(),
        client_tls: certificates.clients.clone(),
        backups: backups.clone(),
        archive_health,
        recovery_file: settings.recovery_file.clone(),
        denials: Some(denials.clone()),
    };
    let mut router = Router::default();
    let signer = custodian.clone();
    tallykeep_raft::calls::add_routes(&mut router, &node, move || signer.persist_log_roots());
    tallykeep_propose::calls::add_routes(&mut router, &proposals.leader);
    tallykeep_custody::calls::route(&mut router, &custodian);
    tallykeep_http::calls::add_routes(&mut router, &node, &proposer, &monitored);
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
    if !certificates.watched.is_empty() {
        background.spawn("certificates", tallykeep_tls::watch(certificates.watched, clock));
    }
    let maintained = node.clone();
    background.spawn("maintenance", async move { maintained.run_background().await });
    let joining = node.clone();
    let mut joined = tokio::spawn(async move { joining.join_cluster().await });

    let shared = settings.tls.ca.as_ref().and_then(|_| settings.shared_files().ok());
    let auth = settings.auth.as_ref().map(|auth| Auth {
        operators: &auth.operator_sha256,
        record_reads: auth.record_reads,
        shared: shared.as_ref(),
    });
    for binding in bindings.unsupported() {
        tracing::warn!("the wrangler file also binds {binding}, which tallykeep does not serve");
    }
    // Warn about aliases, because a token may have been created before the second binding existed.
    if auth.is_some() {
        for binding in bindings.iter() {
            if let Some(alias) = bindings.aliases(binding).find(|alias| alias.name > binding.name) {
                let one = &binding.name;
                let other = &alias.name;
                tracing::warn!(
                    "the bindings {one} and {other} share their objects, so a token for either one can access them"
                );
            }
        }
    }
    let hosts =
        HostNames { nodes: settings.client_hosts(), allowed: settings.allowed_hosts.clone() };
    let headers = settings.standard_headers;
    let budgets = memory::plan(settings).budgets;
    let api = Api::new(proposer, custodian, bindings, monitored, auth, hosts, headers, budgets);
    if let Some(backups) = backups {
        let node = node.clone();
        let guard = api.guard.clone();
        let run = async move { backups.run(&node, |entry| guard.record_node_event(entry)).await };
        background.spawn("backups", run);
    }
    let guard = api.guard.clone();
    let running = api.guard.clone();
    background.spawn("tokens", async move { running.run().await });
    let (tracer, exporter) = traces.unzip();
    let tracer = tracer.unwrap_or_default();
    let telemetry = Telemetry { tracer, slow_request: settings.telemetry.slow_request_threshold() };
    // Not essential: a node works without exporting spans.
    let mut exporting = tokio::task::JoinSet::new();
    if let Some(exporter) = exporter {
        exporting.spawn(exporter.run());
    }
    let (stop, stopping) = oneshot::channel();
    let mut serving = node.essential_tasks().new_task_set();
    serving.spawn("listener for clients", async move {
        let shutdown = Box::pin(stopping.map(Result::unwrap_or_default));
        tallykeep_http::serve(clients, certificates.clients, connections, api, telemetry, shutdown)
            .await;
    });
    tracing::info!(
        id = node.id(),
        http = settings.http_address(),
        peer = settings.peer_address(),
        "serving"
    );

    let mut is_announced = false;
    let mut standing_down = pin!(node.wait_until_safe_to_stop());
    let failure = loop {
        tokio::select! {
            () = &mut *shutdown => break None,
            finding = node.corruption_monitor().wait_for_fault(), if !is_announced => {
                is_announced = true;
                out_of_service::report_fault(settings, &finding);
            }
            () = &mut standing_down, if is_announced => {
                break node.corruption_monitor().fault().map(ServeError::Untrusted);
            }
            reason = node.wait_until_stopped() => break Some(ServeError::Stopped(reason)),
            ended = &mut joined => {
                break Some(match ended.map_err(io::Error::other).flatten() {
                    Ok(JoinExit::Superseded(why)) => ServeError::Superseded(why),
                    Ok(JoinExit::Outdated(why)) => ServeError::Outdated(why),
                    Ok(JoinExit::Replaced(successor)) => out_of_service::mark_replaced(settings, &successor),
                    Err(error) => data_error(settings, error),
                });
            }
        }
    };

    let transferred = node.transfer_leadership(LEADERSHIP_TRANSFER_TIMEOUT);
    match failure {
        None => {
            tracing::info!("stopping: transferring leadership and finishing open requests");
            node.start_draining();
            // The denials come first: if all nodes are stopping, the transfer may leave no leader to store them.
            let notice = sleep(READYZ_NOTICE);
            let _ = timeout(ACCESS_FLUSH_TIMEOUT, denials.flush()).await;
            tokio::join!(transferred, notice);
        }
        // Raft may still be running, and this node may still be the leader.
        Some(ServeError::Stopped(_)) => transferred.await,
        Some(_) => {}
    }
    // A failed node cannot serve its clients, and its restart must not wait for them.
    let drain_timeout = Duration::from_millis(settings.drain_timeout.0);
    let _ = stop.send(if failure.is_none() { drain_timeout } else { DRAIN_TIMEOUT_MIN });
    serving.join_all().await;
    if failure.is_none() {
        let _ = timeout(ACCESS_FLUSH_TIMEOUT, join(guard.flush(), denials.flush())).await;
    }
    // No more spans can come. Waits until the last ones are exported.
    let _ = timeout(SPANS_FLUSH_TIMEOUT, exporting.join_next()).await;
    joined.abort();
    background.shutdown().await;
    let flushed = node.shutdown().await;
    let finding = node.corruption_monitor().fault();
    if !is_announced && let Some(finding) = &finding {
        out_of_service::report_fault(settings, finding);
    }
    match (failure, finding) {
        (None, _) => flushed.map_err(|source| data_error(settings, source)),
        // The failure may have been caused by the corruption.
        (Some(ServeError::Stopped(_) | ServeError::Data { .. }), Some(finding)) => {
            Err(ServeError::Untrusted(finding))
        }
        (Some(failure), _) => Err(failure),
    }
}

/// Converts an error during startup to a [`ServeError`], and marks corrupt data for quarantine. `reported` is the
/// integrity fault that the stores have reported, if any.
fn startup_error(
    settings: &Settings,
    source: io::Error,
    reported: Option<IntegrityFault>,
) -> ServeError {
    let Some(finding) = reported.or_else(|| Corruption::from_io(&source).map(IntegrityFault::from))
    else {
        return data_error(settings, source);
    };
    out_of_service::report_fault(settings, &finding);
    ServeError::Untrusted(finding)
}

fn connection_limits(settings: &Settings) -> ConnectionLimits {
    let max = descriptors::raise_fd_limit().min(memory::plan(settings).connections);
    ConnectionLimits { max, max_per_address: settings.connections_per_address_max }
}

/// Validates the settings and the files that they name, as [`run`] does at startup. Binds no port, and does not open
/// the data directory.
///
/// Returns the node's certificates.
///
/// # Errors
/// If [`run`] would not start.
pub fn validate_settings(settings: &Settings) -> Result<Vec<Arc<dyn Reloadable>>, ServeError> {
    let watched = LoadedConfig::load(settings)?.certificates.watched;
    Ok(watched.into_iter().map(|(certificate, _)| certificate).collect())
}

/// The validated settings, with the contents of the files that they name.
struct LoadedConfig {
    bindings: Bindings,
    file: NodeFile,
    certificates: Certificates,
    backups: Option<Arc<Backups>>,
    witnesses: Vec<Witness>,
    recovery_key: Option<VerifierKey>,
    traces: Option<(Tracer, Exporter)>,
}

impl LoadedConfig {
    fn load(settings: &Settings) -> Result<Self, ServeError> {
        let bindings = settings.load_bindings()?;
        check_exposed_listeners(settings)?;
        let file = settings.cluster_settings(&bindings)?;
        let certificates = Certificates::load(settings)?;
        if let Some(archive) = &settings.archive {
            Archive::open(&archive.url).map_err(ServeError::Archive)?;
        }
        let backups = settings.backup_scheduler().map_err(ServeError::Backups)?;
        let backups = backups.map(|it| Arc::new(it.with_tls(certificates.peers.clone())));
        let witnesses =
            settings.ledger.build_witnesses(&settings.cluster).map_err(ServeError::Witness)?;
        let recovery_key = settings.ledger.parse_recovery_key().map_err(ServeError::Ledger)?;
        let traces = settings.create_tracer().map_err(ServeError::Telemetry)?;
        Ok(Self { bindings, file, certificates, backups, witnesses, recovery_key, traces })
    }
}

fn data_error(settings: &Settings, source: io::Error) -> ServeError {
    ServeError::Data { path: settings.data.display().to_string(), source }
}

/// Rejects listeners that other machines can reach without protection. Only warns if `insecure` is set.
fn check_exposed_listeners(settings: &Settings) -> Result<(), ServeError> {
    for config::ExposedListener { listener, address, missing } in settings.exposed_listeners() {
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
    /// The certificates to watch for changes, each with the current contents of its files.
    watched: Vec<(Arc<dyn Reloadable>, FileContents)>,
}

impl Certificates {
    fn load(settings: &Settings) -> Result<Self, ServeError> {
        let tls_error = |listener| move |source| ServeError::Tls { listener, source };
        let mut certificates = Self { peers: None, clients: None, watched: Vec::new() };
        if let Some(files) = settings.peer_files() {
            let (peers, contents) =
                PeerTls::load(files, &settings.cluster, settings.id).map_err(tls_error("peers"))?;
            let peers = Arc::new(peers);
            certificates.watched.push((peers.clone(), contents));
            certificates.peers = Some(peers);
        }
        if let Some(files) = settings.client_files() {
            let mut internal = None;
            if let Some(files) = settings.ca_files().filter(|_| files.issuance.is_none()) {
                let (ca, contents) = ClientTls::load_internal(files).map_err(tls_error("ca"))?;
                certificates.watched.push((internal.insert(Arc::new(ca)).clone(), contents));
            }
            let (clients, contents) =
                ClientTls::load(files, internal).map_err(tls_error("clients"))?;
            let clients = Arc::new(clients);
            certificates.watched.push((clients.clone(), contents));
            certificates.clients = Some(clients);
        }
        Ok(certificates)
    }

    fn dialer(&self, names: &DnsCache) -> Arc<dyn Dial> {
        let dial: Arc<dyn Dial> = match &self.peers {
            Some(peers) => Arc::new(TlsDial(peers.clone())),
            None => Arc::new(Tcp),
        };
        Arc::new(ResolvingDial { names: names.clone(), dial })
    }
}

async fn listen(
    listener: &'static str,
    names: &DnsCache,
    address: &str,
) -> Result<TcpListener, ServeError> {
    let failed = |source| ServeError::Listen { listener, address: address.to_owned(), source };
    addresses::listen(names, address).await.map_err(failed)
}

async fn start_raft_node(
    settings: &Settings,
    clock: Arc<SystemClock>,
    dial: Arc<dyn Dial>,
) -> Result<Node, ServeError> {
    let began = std::time::Instant::now();
    let data = settings.data.display();
    tracing::info!(%data, "opening the state and the Raft log, which waits for some 40 syncs of the disk");
    let stores = open_stores(settings).await;
    let (log, state, snapshots) = stores.map_err(|error| startup_error(settings, error, None))?;
    let elapsed_ms = began.elapsed().as_millis() as u64;
    tracing::info!(elapsed_ms, "opened the data: applying the Raft log since the last flush");
    let raft = raft_settings(settings);
    let monitor = state.corruption_monitor().clone();
    let node = Node::start(raft, clock, dial, Arc::new(log), Arc::new(state), snapshots).await;
    // Pass the finding separately, because openraft converts errors to text.
    node.map_err(|error| startup_error(settings, error, monitor.fault()))
}

/// Returns the means of connecting to the other nodes, for a command that runs while this node is stopped.
///
/// # Errors
/// If the node's certificates cannot be loaded.
pub(crate) async fn load_dialer(settings: &Settings) -> Result<Arc<dyn Dial>, ServeError> {
    Ok(Certificates::load(settings)?.dialer(&addresses::load_cache(&settings.data).await))
}

pub(crate) fn raft_settings(settings: &Settings) -> RaftSettings {
    RaftSettings {
        cluster: settings.cluster.clone(),
        id: settings.id,
        members: configured_members(settings),
        bootstrap: settings.bootstrap,
        dir: settings.data.clone(),
        heartbeat_ms: settings.raft.heartbeat_ms,
        election_min_ms: settings.raft.election_min_ms,
        election_max_ms: settings.raft.election_max_ms,
        snapshot_log_bytes: staggered_size_limit(
            settings,
            memory::plan(settings).snapshot_log_bytes,
        ),
        disk_reserve_bytes: settings.storage.disk_reserve_bytes,
        version_max: settings.version_max,
        safeguards: settings.list_safeguards(),
    }
}

/// Scales a size limit to a node-specific value between half of `bytes` and `bytes`. All nodes write the same rows, so
/// with equal limits they would all flush and create snapshots at the same moment.
fn staggered_size_limit(settings: &Settings, bytes: u64) -> u64 {
    let before = settings.nodes.iter().filter(|node| node.id < settings.id).count() as u64;
    bytes - bytes / (2 * settings.nodes.len().max(1) as u64) * before
}

/// Returns the addresses of the nodes that the settings list, keyed by node id.
pub(crate) fn configured_members(settings: &Settings) -> BTreeMap<u64, NodeAddress> {
    let node =
        |node: &config::Node| NodeAddress { http: node.http.clone(), peer: node.peer.clone() };
    settings.nodes.iter().map(|listed| (listed.id, node(listed))).collect()
}

/// Opens and locks the stores in the data directory.
///
/// # Errors
/// If the stores cannot be opened, or a restore of a backup is incomplete.
pub(crate) async fn open_stores(settings: &Settings) -> io::Result<Stores> {
    RestoreGuard::check_finished(&settings.data)?;
    open_stores_unchecked(settings).await
}

/// Opens and locks the stores, without checking for an incomplete restore of a backup.
pub(crate) async fn open_stores_unchecked(settings: &Settings) -> io::Result<Stores> {
    let dir = settings.data.clone();
    let memory = memory::plan(settings);
    let options = StateOptions {
        block_cache_bytes: memory.block_cache_bytes,
        write_buffer_bytes: staggered_size_limit(settings, memory.write_buffer_bytes as u64)
            as usize,
        limiter_cache_bytes: memory.limiter_cache_bytes,
    };
    let purge_bytes = memory.snapshot_log_bytes;
    let open = move || {
        prepare_data_dir(&dir)?;
        let state_dir = dir.join("state");
        let lock = StateStore::lock(&state_dir)?;
        // This comes first, because the incomplete snapshots that it removes may have filled the disk.
        let snapshots = Snapshots::open(&dir)?;
        let state = StateStore::open_locked(&state_dir, lock, options)?;
        let log = LogStore::open(&dir.join("log"), state.flushed(), purge_bytes)?;
        log.set_monitor(state.corruption_monitor());
        state.set_snapshots(&snapshots);
        Ok((log, state, snapshots))
    };
    tokio::task::spawn_blocking(open).await.map_err(io::Error::other)?
}
