//! Health findings: the conditions that a node detects and that need an operator's attention.
//!
//! The table in this module is the only list of findings. `/admin/cluster`, `tallykeep status`, `/ui` and the metric
//! `tallykeep_health_finding` show the same findings. Each kind has a section in docs/operations/alerts.md, whose
//! heading is its code. `http/handlers/cluster/health/rules.rs` decides when a kind applies.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Something that an operator should act on.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Finding {
    /// A stable code, such as `archive_fails`. A later release may add codes.
    pub kind: String,
    /// The urgency of the finding.
    pub severity: Severity,
    /// The id of the affected node; null if the whole cluster is affected.
    pub node: Option<u64>,
    /// What is wrong.
    pub message: String,
    /// What to do, and the section of the manual that has the details.
    pub advice: String,
}

/// How urgent a finding is.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// Needs attention, but nothing is failing yet.
    Warning,
    /// Something is failing, or will fail within days.
    Critical,
}

macro_rules! finding_kinds {
    ($($kind:ident = $code:literal, $severity:ident, $advice:literal;)*) => {
        /// The kinds of findings that a node reports.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum FindingKind {
            $(#[doc = concat!("`", $code, "`")] $kind,)*
        }

        /// The code, severity and advice of each kind, in the order of the variants.
        const KINDS: &[(&str, Severity, &str)] = &[$(($code, Severity::$severity, $advice),)*];

        impl FindingKind {
            /// All kinds.
            pub const ALL: &[Self] = &[$(Self::$kind,)*];
        }
    };
}

finding_kinds! {
    NoLeader = "no_leader", Critical, "start or reconnect the other nodes, and do not empty any data directory";
    NotReady = "not_ready", Critical, "read the node's log";
    PeerUnreachable = "peer_unreachable", Critical, "check the firewall, the address and the certificates";
    NonVoter = "non_voter", Warning, "finish adding it, or remove it";
    StandbyBehind = "standby_behind", Warning, "check the standby and the link to its site";
    OutdatedNode = "outdated_node", Warning, "find the machine with the outdated node, and keep that node stopped";
    TakeoverOverruled = "takeover_overruled", Critical, "remove that member, or empty its data directory";
    StartingPointKept = "starting_point_kept", Warning, "salvage the old nodes, then delete it";
    FollowerBehind = "follower_behind", Warning, "wait if it has just started, or check its disk and network";
    ApplyBehind = "apply_behind", Warning, "check its CPU and disk";
    UpgradeUnfinished = "upgrade_unfinished", Warning, "finish the upgrade, and remove version_max";
    ClockSkew = "clock_skew", Warning, "`tallykeep clock show` compares the clocks";
    DeletionPaused = "deletion_paused", Warning, "`tallykeep clock show` compares the clocks";
    ProposalQueueFull = "proposal_queue_full", Warning, "check the leader's disk, or send batches";
    AlarmsLate = "alarms_late", Warning, "wait after a long stop, or reduce the load";
    FileDescriptorsLow = "file_descriptors_low", Warning, "raise LimitNOFILE";
    DiskFilling = "disk_filling", Warning, "enlarge it, or shorten the retention";
    DiskReserveReached = "disk_reserve_reached", Critical, "enlarge it, or shorten the retention";
    DiskSlow = "disk_slow", Warning, "check whether it is throttled, failing or busy with other work";
    DiskFails = "disk_fails", Critical, "check the disk, or replace the node";
    WritesStopped = "writes_stopped", Critical, "check the disk";
    DataUntrusted = "data_untrusted", Critical, "do not empty the data directory";
    DataQuarantined = "data_quarantined", Warning, "check the disk, then salvage and remove each copy";
    AuditDiffers = "audit_differs", Critical, "this node's log names the audit log and the node";
    SigningKeysMissing = "signing_keys_missing", Warning, "start all voters";
    KeysNotEndorsed = "keys_not_endorsed", Warning, "once all machines have joined, run `tallykeep members endorse --recovery-file recovery.toml`";
    RecoveryFileOnNode = "recovery_file_on_node", Warning, "move it off the cluster's machines, and keep it secret";
    FileUnreadable = "file_unreadable", Warning, "put the file there with the group of the node's user and the mode 0640";
    ErasurePending = "erasure_pending", Warning, "read the node's log if this lasts";
    WitnessUnavailable = "witness_unavailable", Warning, "check that it runs, and that the nodes reach it";
    WitnessRejects = "witness_rejects", Warning, "check its key, and that it knows the ledger";
    WitnessConflict = "witness_conflict", Critical, "keep all data directories";
    ArchiveFails = "archive_fails", Critical, "check the directory or bucket, and its permissions";
    ArchiveFileIgnored = "archive_file_ignored", Warning, "repair or remove it, but if `tallykeep verify --trust-policy FILE DIR` accepts its directory, first run `tallykeep redact --from-ledger DIR --reason TEXT`";
    ArchiveHasTakeover = "archive_has_takeover", Warning, "stop this cluster if it is the old site; only if the takeover was undone, repeat its redactions, keep a copy, and remove both";
    BackupFails = "backup_fails", Warning, "check the directory or bucket, and its permissions";
    BackupBroken = "backup_broken", Warning, "check the storage, and back up by hand";
    BackupOld = "backup_old", Critical, "back up by hand until the schedule works";
    SettingsDiffer = "settings_differ", Warning, "compare the file with `tallykeep settings`";
    RetentionDisputed = "retention_disputed", Critical, "decide before the disks fill up";
    QuotaNear = "quota_near", Warning, "find the client that causes the growth, or raise the quota";
    QuotaReached = "quota_reached", Critical, "raise the quota";
    CeilingNear = "ceiling_near", Warning, "remove what is no longer needed";
    CertificateExpires = "certificate_expires", Warning, "replace it";
    CertificateExpiresSoon = "certificate_expires_soon", Critical, "replace it";
    TokenExpires = "token_expires", Warning, "give its application a new token, then revoke this one";
    EntriesRejected = "entries_rejected", Warning, "correct the sender or its token, and resend what it has dropped";
}

impl FindingKind {
    /// Returns the stable code: the `kind` field of a [`Finding`], and the `finding` label of the metric.
    pub fn code(self) -> &'static str {
        KINDS[self as usize].0
    }

    /// Returns the severity of findings of this kind.
    pub fn severity(self) -> Severity {
        KINDS[self as usize].1
    }

    /// Creates a finding of this kind about `node`, or about the whole cluster if `node` is `None`.
    pub fn to_finding(self, node: Option<u64>, message: String) -> Finding {
        let (code, severity, advice) = KINDS[self as usize];
        let advice = format!("{advice} (docs/operations/alerts.md#{code})");
        Finding { kind: code.to_owned(), severity, node, message, advice }
    }
}
