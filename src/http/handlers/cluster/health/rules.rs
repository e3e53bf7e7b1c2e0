//! Decides which findings apply. Pure: no I/O, and no clock.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use tallykeep_api_types::FindingKind::{self, *};
use tallykeep_api_types::{Backups, Clock, Cluster, ClusterStatus, Disk, Finding, Node, Role};
use tallykeep_custody::WitnessFailure::{self, Conflict, Rejected, Unavailable};
use tallykeep_machine::{Token, VERSION_MAX};
use tallykeep_primitives::duration::{DAY_MS, format_ms};
use tallykeep_primitives::scopes::Scopes;
use tallykeep_primitives::time::format_seconds;
use tallykeep_tls::{Expiry, Urgency};

use crate::middleware::auth::RejectedWriter;

/// A node is reported as lagging if its log is this many entries behind the leader's, or if it has this many unapplied
/// entries.
const LAG_ENTRIES_MAX: u64 = 10_000;
/// A health finding is reported if a standby lacks a write that is older than this.
const STANDBY_LAG_MS_MAX: u64 = 10_000;
/// A health finding is reported if more than this percentage of a fixed ceiling is used.
const CEILING_PERCENT_MAX: u64 = 80;
/// A health finding is reported if the removal of expired data is delayed by more than this.
const EXPIRY_DELAY_MS_MAX: u64 = 60_000;
/// A health finding is reported if a witness takes longer than this to cosign the ledger. It is twice the longest
/// interval between two requests to a witness.
const WITNESS_LAG_MAX: Duration = Duration::from_secs(60);
/// A health finding is reported if the proposal queue is fuller than this percentage.
const QUEUE_PERCENT_MAX: usize = 50;
/// Maximum share of the file descriptor limit that the process may use.
const DESCRIPTORS_PERCENT_MAX: u64 = 80;
/// Maximum number of ignored archive files that are reported at once.
const IGNORED_FILES_MAX: usize = 10;
/// A health finding is reported if an API token expires within this many days.
const TOKEN_WARNING_DAYS: u64 = 14;

/// A node's local health observations, which supplement its [`Cluster`] report.
pub(super) struct Observations {
    /// Why the node cannot serve requests; `None` if it can.
    pub(super) not_ready: Option<String>,
    pub(super) reaches_majority: bool,
    /// Whether the node's data is corrupt or has diverged.
    pub(super) is_untrusted: bool,
    pub(super) clock: Clock,
    /// The removed nodes and the nodes of other incarnations that have called recently: each id, and a description.
    pub(super) outsiders: Vec<(u64, &'static str)>,
    /// The members whose claims of a takeover the node ignores.
    pub(super) overruled: Vec<u64>,
    /// The name of each listener with TLS, and when its certificates expire.
    pub(super) expiries: Vec<(&'static str, Expiry)>,
    pub(super) queue_percent: usize,
    /// Each binding that is near a quota, and whether the quota has recently rejected a write.
    pub(super) quotas: Vec<(String, bool)>,
    pub(super) rejected_writers: Vec<RejectedWriter>,
    pub(super) audit_differences: u64,
    /// The name, lag and latest failure of each witness.
    pub(super) witnesses: Vec<(String, Duration, Option<WitnessFailure>)>,
    pub(super) archive_error: Option<String>,
    /// See [`tallykeep_archive::Health::ignored`].
    pub(super) archive_ignored: BTreeSet<String>,
    /// See [`tallykeep_archive::Health::takeovers`].
    pub(super) archive_takeovers: BTreeSet<String>,
    pub(super) backup_age_ms: u64,
    /// The observations from disk, or the reason why the data directory cannot be read.
    pub(super) disk: Result<DiskObservations, String>,
}

/// The health data that requires disk access, so that collecting it may block.
#[derive(Default)]
pub(super) struct DiskObservations {
    pub(super) settings_warnings: Vec<String>,
    pub(super) retention_disputes: Vec<String>,
    pub(super) expiry_delay_ms: u64,
    pub(super) quarantined_copies: usize,
    pub(super) starting_points: Vec<PathBuf>,
    pub(super) are_writes_stopped: bool,
    pub(super) has_signing_keys: bool,
    pub(super) awaits_recovery_key: bool,
    /// The recovery file beside this node's configuration, if there is one.
    pub(super) recovery_file: Option<PathBuf>,
    /// Why the node cannot read the files that a joining machine receives.
    pub(super) join_error: Option<String>,
    pub(super) is_erasure_pending: bool,
    /// Why the last attempt to erase has failed, if it has.
    pub(super) erasure_error: Option<String>,
    /// The standbys that have not confirmed the newest erasure.
    pub(super) standbys_pending_erasure: BTreeSet<u64>,
    pub(super) tokens: Vec<Token>,
    pub(super) ceilings: Vec<Ceiling>,
    pub(super) descriptors_percent: u64,
}

/// A fixed maximum that a growing cluster can reach, and how much of it is used.
pub(super) struct Ceiling {
    /// What is counted, as a plural noun.
    pub(super) name: &'static str,
    pub(super) used: u64,
    pub(super) max: u64,
}

/// Returns all findings, critical ones first.
pub(super) fn evaluate(cluster: &Cluster, observed: &Observations) -> Vec<Finding> {
    let mut findings = Findings(Vec::new());
    // The members reject a removed node, which is no reason to repair anything.
    if !cluster.status.removed {
        findings.check_members(&cluster.status, observed);
    }
    let ClusterStatus { id, nodes, .. } = &cluster.status;
    // A standby is not ready whenever it lags by a second or two, and no client needs it.
    let is_standby = nodes.iter().any(|node| node.member.id == *id && node.member.standby);
    if !is_standby && let Some(why) = &observed.not_ready {
        findings.add(NotReady, *id, format!("not ready ({why})"));
    }
    findings.check_own_node(*id, observed);
    if let Some(backups) = &cluster.backups {
        findings.check_backups(cluster.status.id, backups, observed.backup_age_ms);
    }
    // A node that is partitioned or catching up has stale state, and no readings of the other nodes' clocks.
    if observed.not_ready.is_none() {
        findings.check_upgrade(cluster);
        findings.check_shared_state(observed);
    }
    findings.check_witnesses(observed);
    findings.0.sort_by_key(|finding| Reverse(finding.severity));
    findings.0
}

struct Findings(Vec<Finding>);

impl Findings {
    fn add(&mut self, kind: FindingKind, node: impl Into<Option<u64>>, message: impl Into<String>) {
        self.0.push(kind.to_finding(node.into(), message.into()));
    }

    /// Checks the status that the members report to each other, so that each node also lists findings about its peers.
    fn check_members(&mut self, status: &ClusterStatus, observed: &Observations) {
        // A node stays ready during an ordinary election.
        if observed.not_ready.is_some() && (status.leader.is_none() || !observed.reaches_majority) {
            self.add(NoLeader, status.id, "reaches no leader with a majority, so requests fail");
        }
        for node in &status.nodes {
            let id = node.member.id;
            if node.member.standby {
                self.check_standby(node);
            } else {
                self.check_voter(status, node);
            }
            if node.role == Role::Unreachable {
                continue;
            }
            if let Some(lag) = excessive_lag(node.last_log, node.applied) {
                self.add(ApplyBehind, id, format!("{lag} log entries are not applied yet"));
            }
            if node.disk_hangs == Some(true) {
                self.add(DiskFails, id, "the disk hangs, so this node stores no writes");
            } else if node.has_slow_disk() {
                let wait = format_ms(Node::SLOW_SYNC_WAIT_MS);
                self.add(
                    DiskSlow,
                    id,
                    format!(
                        "the disk takes over {wait} to sync, which delays writes and elections"
                    ),
                );
            }
            match node.disk {
                None | Some(Disk::Ample) => {}
                Some(Disk::Filling) => self.add(DiskFilling, id, "the disk is filling up"),
                Some(Disk::Low) => self.add(DiskReserveReached, id, "the disk is nearly full"),
                Some(Disk::Full) if let Some(bytes) = node.snapshot_missing_bytes => {
                    let missing_mb = bytes.div_ceil(1_000_000);
                    let message =
                        format!("the disk needs {missing_mb} MB more for the leader's snapshot");
                    self.add(DiskReserveReached, id, message)
                }
                Some(Disk::Critical | Disk::Full) => {
                    self.add(DiskReserveReached, id, "the disk is full")
                }
            }
        }
    }

    /// Names the members that keep the cluster from switching to this release's command version. The finding concerns the
    /// cluster, because a node of the previous release does not know that it is awaited.
    fn check_upgrade(&mut self, cluster: &Cluster) {
        let describe_if_awaited = |node: &Node| {
            let reason = match node.release.as_deref().zip(node.version_max) {
                None => "does not respond".to_owned(),
                Some((_, VERSION_MAX..)) => return None,
                Some((release, version)) if is_same_minor_release(release, &cluster.release) => {
                    format!("sets version_max = {version}")
                }
                Some((release, _)) => format!("runs {release}"),
            };
            Some(format!("node {}, which {reason}", node.member.id))
        };
        let awaited = Vec::from_iter(cluster.status.nodes.iter().filter_map(describe_if_awaited));
        if cluster.status.version < VERSION_MAX && !awaited.is_empty() {
            let awaited = awaited.join("; ");
            let message =
                format!("the switch to command version {VERSION_MAX} waits for {awaited}");
            self.add(UpgradeUnfinished, None, message);
        }
    }

    /// Checks the availability of a node that votes, or is being added in order to vote.
    fn check_voter(&mut self, status: &ClusterStatus, node: &Node) {
        let id = node.member.id;
        if node.role == Role::Unreachable {
            let peer = &node.member.peer;
            return self.add(
                PeerUnreachable,
                status.id,
                format!("cannot reach node {id} at {peer}"),
            );
        }
        if !node.ready && id != status.id {
            self.add(NotReady, id, "not ready (its /readyz gives the reason)");
        }
        if !node.member.voter {
            self.add(NonVoter, id, "a member without a vote");
        }
        let leader = status.nodes.iter().find(|node| Some(node.member.id) == status.leader);
        if let Some(lag) = excessive_lag(leader.and_then(|it| it.last_log), node.last_log) {
            self.add(FollowerBehind, id, format!("the log is {lag} entries behind"));
        }
    }

    /// Checks that a standby could take over with little loss. The finding concerns the cluster, so that the voters export
    /// it even if the standby's site is cut off.
    fn check_standby(&mut self, node: &Node) {
        let problem = match (node.role, node.lag_ms) {
            (Role::Unreachable, _) => "does not respond".to_owned(),
            (Role::Joining, None) => "is catching up".to_owned(),
            (_, Some(lag_ms)) if lag_ms > STANDBY_LAG_MS_MAX => {
                format!("lags by more than {}", format_ms(STANDBY_LAG_MS_MAX))
            }
            _ => return,
        };
        self.add(StandbyBehind, None, format!("the standby, node {}, {problem}", node.member.id));
    }

    /// Checks the conditions that only this node can observe.
    fn check_own_node(&mut self, id: u64, observed: &Observations) {
        let Observations { queue_percent, audit_differences, .. } = *observed;
        for (caller, why) in &observed.outsiders {
            self.add(OutdatedNode, id, format!("recent contact from node {caller}, which {why}"));
        }
        for member in &observed.overruled {
            let message = format!("ignores the takeover by node {member}, which may still serve");
            self.add(TakeoverOverruled, id, message);
        }
        for RejectedWriter { token_name, address, code } in &observed.rejected_writers {
            let token = token_name.as_ref().map(|name| format!(" of the token {name:?}"));
            let message = format!(
                "has repeatedly rejected entries{} (most recently {}, from {address})",
                token.unwrap_or_default(),
                code.as_str()
            );
            self.add(EntriesRejected, id, message);
        }
        if observed.is_untrusted {
            self.add(DataUntrusted, id, "the data is corrupt or has diverged");
        }
        if queue_percent > QUEUE_PERCENT_MAX {
            self.add(ProposalQueueFull, id, format!("the write queue is {queue_percent} % full"));
        }
        if audit_differences > 0 {
            self.add(AuditDiffers, id, "has found an audit log that was altered");
        }
        if let Some(error) = &observed.archive_error {
            let message = format!("the archive fails ({error}), so audit entries do not expire");
            self.add(ArchiveFails, id, message);
        }
        for why in observed.archive_ignored.iter().take(IGNORED_FILES_MAX) {
            self.add(ArchiveFileIgnored, id, format!("ignores a file of the archive: {why}"));
        }
        for dir in &observed.archive_takeovers {
            let incarnation = dir.rsplit('/').next().unwrap_or_default();
            let message = format!(
                "a node that took over from this cluster has written the archive's folder {dir}, and any backups \
                 with {incarnation} in their names"
            );
            self.add(ArchiveHasTakeover, id, message);
        }
        for (listener, expiry) in &observed.expiries {
            let (kind, message) = match expiry.urgency_at(observed.clock.wall_time) {
                (Urgency::None, _) => continue,
                (Urgency::Warn, message) => (CertificateExpires, message),
                (Urgency::Error, message) => (CertificateExpiresSoon, message),
            };
            self.add(kind, id, format!("{message} (for {listener})"));
        }
        match &observed.disk {
            Ok(stored) => self.check_disk(id, stored),
            Err(error) => {
                self.add(DiskFails, id, format!("cannot read the data directory ({error})"))
            }
        }
    }

    fn check_disk(&mut self, id: u64, observed: &DiskObservations) {
        let DiskObservations { quarantined_copies: copies, descriptors_percent: percent, .. } =
            *observed;
        observed.settings_warnings.iter().for_each(|warning| self.add(SettingsDiffer, id, warning));
        if observed.expiry_delay_ms > EXPIRY_DELAY_MS_MAX {
            let delay = format_ms(observed.expiry_delay_ms);
            self.add(AlarmsLate, id, format!("expired data is removed {delay} late"));
        }
        if copies > 0 {
            self.add(DataQuarantined, id, format!("quarantined copies of its data: {copies}"));
        }
        for path in &observed.starting_points {
            let message = format!("redactions do not reach the copy in {}", path.display());
            self.add(StartingPointKept, id, message);
        }
        if observed.are_writes_stopped {
            self.add(WritesStopped, id, "RocksDB has stopped writes");
        }
        if let Some(path) = observed.recovery_file.as_ref().map(|path| path.display()) {
            self.add(RecoveryFileOnNode, id, format!("the recovery key is in {path}"));
        }
        observed.join_error.iter().for_each(|error| self.add(FileUnreadable, id, error));
        if observed.is_erasure_pending {
            let why =
                observed.erasure_error.as_ref().map(|it| format!(": {it}")).unwrap_or_default();
            self.add(
                ErasurePending,
                id,
                format!("redacted entries are not erased from the disk yet{why}"),
            );
        }
        if percent > DESCRIPTORS_PERCENT_MAX {
            self.add(FileDescriptorsLow, id, format!("uses {percent} % of its file descriptors"));
        }
    }

    /// Checks the conditions that are meaningful only if this node's state is up to date.
    fn check_shared_state(&mut self, observed: &Observations) {
        if let Some(warning) = observed.clock.skew_warning() {
            self.add(ClockSkew, observed.clock.node, warning);
        }
        if let Some(warning) = observed.clock.deletion_warning() {
            self.add(DeletionPaused, None, warning);
        }
        if observed.disk.as_ref().is_ok_and(|stored| !stored.has_signing_keys) {
            self.add(SigningKeysMissing, None, "a voter has no signing key yet, so proofs fail");
        }
        if observed.disk.as_ref().is_ok_and(|stored| stored.awaits_recovery_key) {
            self.add(
                KeysNotEndorsed,
                None,
                "auditors do not trust the nodes' new signing keys yet",
            );
        }
        let soon = observed.clock.time..observed.clock.time + TOKEN_WARNING_DAYS * DAY_MS;
        let tokens = observed.disk.iter().flat_map(|stored| &stored.tokens);
        for token in tokens.filter(|token| token.scopes != Scopes::JOIN) {
            if let Some(expires_ms) = token.expires_ms.filter(|time_ms| soon.contains(time_ms)) {
                let name = &token.name;
                let time = format_seconds(expires_ms);
                self.add(TokenExpires, None, format!("the token {name:?} expires at {time}"));
            }
        }
        if let Ok(stored) = &observed.disk {
            for dispute in &stored.retention_disputes {
                self.add(RetentionDisputed, None, dispute);
            }
            for id in &stored.standbys_pending_erasure {
                let message = format!(
                    "a redaction is pending until the standby, node {id}, confirms it or is removed"
                );
                self.add(ErasurePending, None, message);
            }
            for Ceiling { name, used, max } in &stored.ceilings {
                if used * 100 > max * CEILING_PERCENT_MAX {
                    let message = format!(
                        "the cluster has {} % of its maximum of {max} {name}",
                        used * 100 / max
                    );
                    self.add(CeilingNear, None, message);
                }
            }
        }
        for (binding, has_rejected) in &observed.quotas {
            match has_rejected {
                true => self.add(QuotaReached, None, format!("a quota of {binding} is used up")),
                false => self.add(QuotaNear, None, format!("{binding} is near a quota")),
            }
        }
    }

    fn check_backups(&mut self, id: u64, backups: &Backups, age_ms: u64) {
        let Backups { url, newest_time, interval_ms, error, deleted_for_space, broken, .. } =
            backups;
        if *deleted_for_space {
            let message = format!(
                "the oldest backups in {url} were deleted, because the disk is short of space"
            );
            self.add(DiskFilling, id, message);
        }
        if let Some(error) = error {
            self.add(BackupFails, id, format!("the last backup has failed ({error})"));
        }
        if let Some(newest) = broken.last() {
            let message = format!("broken backups in {url}: {}, such as {newest}", broken.len());
            self.add(BackupBroken, id, message);
        }
        let is_overdue = age_ms > interval_ms.saturating_mul(2);
        if newest_time.is_none() && (is_overdue || error.is_some()) {
            self.add(BackupOld, id, format!("there is no backup in {url}"));
        } else if is_overdue {
            self.add(BackupOld, id, format!("the newest backup in {url} is overdue"));
        }
    }

    fn check_witnesses(&mut self, observed: &Observations) {
        for (name, lag, failure) in &observed.witnesses {
            let (kind, what, why) = match failure {
                Some(Conflict(why)) => (WitnessConflict, "contradicts the ledger", &**why),
                Some(Rejected(why)) => (WitnessRejects, "declines to cosign", &**why),
                // It is enough that one node reaches a witness: the cosignature ends the lag on all that are ready.
                _ if *lag <= WITNESS_LAG_MAX || observed.not_ready.is_some() => continue,
                Some(Unavailable(why)) => (WitnessUnavailable, "does not cosign", &**why),
                None => (WitnessUnavailable, "does not cosign", "it was not contacted"),
            };
            self.add(kind, None, format!("the witness {name} {what} ({why})"));
        }
    }
}

/// Returns true if two releases differ at most in their patch number, and so have the same commands.
fn is_same_minor_release(one: &str, other: &str) -> bool {
    one.split('.').take(2).eq(other.split('.').take(2))
}

/// Returns the distance between two log indexes, if it exceeds [`LAG_ENTRIES_MAX`].
fn excessive_lag(ahead: Option<u64>, behind: Option<u64>) -> Option<u64> {
    Some(ahead?.saturating_sub(behind.unwrap_or(0))).filter(|lag| *lag > LAG_ENTRIES_MAX)
}
