//! What a node must know about a command before it applies it: its log version, whether it needs disk space, and the data
//! that it works on.
//!
//! The matches in this module have no default arm, so a new command or operation does not compile until it is described.

use std::slice;

use super::cluster::version::{SINCE_0_6, SINCE_0_7};
use super::command::{
    Batch, Charge, Check, CheckLimits, Command, Operation, Refund, RefundScope, Settle, Settlement,
};
use super::keys;
use super::object::ObjectRef;

/// The properties of an [`Operation`].
struct Description<'a> {
    /// The version of the Raft log's format that the operation requires. It is 1 if the previous release has the operation,
    /// because no older node can be in the cluster.
    version: u8,
    low_disk: LowDisk,
    target: Target<'a>,
}

/// What happens to an operation while too many nodes have less free disk space than their configured reserve.
/// The strictest variant comes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LowDisk {
    /// The operation is rejected, and changes nothing.
    Reject,
    /// The operation may use half of the reserved disk space, so that a full audit log does not stop it.
    Ration,
    /// The operation may use the reserved disk space. Only for small writes that free space, or that cannot wait until
    /// there is space.
    Allow,
}

/// The data that an operation works on.
enum Target<'a> {
    /// The operation reads or writes the limiter cells of these checks.
    Checks(&'a [Check]),
    /// The operation reads or writes the limiter cell of this identifier.
    Cell(&'a ObjectRef, &'a str),
    /// The operation contains the texts of this many new audit entries.
    Entries(usize),
    /// The operation uses no limiter cell that is known in advance, and contains no audit entry's text.
    Other,
}

impl Operation {
    fn describe(&self) -> Description<'_> {
        use LowDisk::{Allow, Ration, Reject};
        use Target::{Cell, Checks, Entries, Other};

        let (version, low_disk, target) = match self {
            Self::Check(check) | Self::Charge(Charge { check, .. }) => {
                (1, Ration, Checks(slice::from_ref(check)))
            }
            Self::CheckAll(all) => (1, Ration, Checks(&all.checks)),
            Self::Hit(hits) => (1, Ration, Checks(&hits.checks)),
            Self::Reset(reset) => (1, Ration, Cell(&reset.object, &reset.identifier)),
            Self::Refund(refund) => (1, Ration, Cell(&refund.object, &refund.identifier)),
            Self::Log(_) => (1, Reject, Entries(1)),
            Self::Import(import) => (1, Reject, Entries(import.entries.len())),
            Self::SetPolicy(_) | Self::SetDomains(_) | Self::SetPlan(_) => (1, Ration, Other),
            Self::SetTerms(_) | Self::ChangeGrant(_) => (1, Ration, Other),
            // An erasure rewrites table files, which could use up the reserve.
            Self::Redact(_) | Self::RedactArchived(..) | Self::Erase => (1, Reject, Other),
            Self::RedactArchivedIn(..) => (SINCE_0_7, Reject, Other),
            // The nodes retry these automatically.
            Self::Enroll(_) | Self::Witnessed(_) | Self::RecordTokenUses(_) => (1, Ration, Other),
            // The archive needs the announced keys, and the previous nodes may not stay for long.
            Self::AnnounceSigners(_) | Self::Endorse(_) => (1, Allow, Other),
            // Entries still expire on a low disk, so a new hold cannot wait. Ending a hold frees space.
            Self::SetLegalHold(set) => (set.namespace.map_or(1, |_| SINCE_0_7), Allow, Other),
            Self::Settle(settle) => match settle.settlement {
                // Reservations still expire, so the cost of finished work would be missing from the bill.
                Settlement::Commit { .. } | Settlement::Release | Settlement::Extend { .. } => {
                    (1, Allow, Other)
                }
                Settlement::Confirm | Settlement::Cancel => (1, Ration, Other),
            },
            // A leaked token must be replaced at once, and a host with a larger disk needs a join token.
            Self::CreateToken(_) | Self::RevokeToken(_) | Self::ClaimToken(_) => (1, Allow, Other),
            // The disk may be low because expiry waits for the clock.
            Self::SetClock { .. } | Self::ConfirmClock { .. } => (1, Allow, Other),
            // Expiry may also wait for the archive, which needs the heads in the ledger.
            Self::Archive(_) | Self::RecordHead(_) | Self::RecordHeads { .. } => (1, Allow, Other),
        };
        Description { version, low_disk, target }
    }

    /// Returns the version of the Raft log's format that this operation requires.
    pub fn min_version(&self) -> u8 {
        // No gateway's check has an entry, but the format allows one.
        let has_hit_entry =
            matches!(self, Self::Hit(hit) if hit.checks.iter().any(|check| check.entry.is_some()));
        if self.has_attached_entry() || has_hit_entry {
            return SINCE_0_7;
        }
        let refunded = match self {
            Self::Refund(Refund { scope: RefundScope::Charged(limits), .. }) => Some(limits),
            _ => None,
        };
        let limits = self.checks().iter().map(|check| &check.limits).chain(refunded);
        let versions = limits.map(|limits| match limits {
            CheckLimits::Own(_)
            | CheckLimits::Policy(_)
            | CheckLimits::OwnWithType(..)
            | CheckLimits::OwnUnlessMetered(..) => 1,
            CheckLimits::Strict(..) => SINCE_0_7,
        });
        versions.fold(self.describe().version, u8::max)
    }

    /// Returns the checks that this operation decides.
    pub fn checks(&self) -> &[Check] {
        if let Target::Checks(checks) = self.describe().target { checks } else { &[] }
    }

    /// Returns true if the operation has an audit entry that is appended together with its cost.
    pub fn has_attached_entry(&self) -> bool {
        match self {
            Self::Check(check) | Self::Charge(Charge { check, .. }) => check.entry.is_some(),
            Self::CheckAll(all) => all.checks.iter().any(|check| check.entry.is_some()),
            Self::Settle(Settle { entry, .. }) | Self::Refund(Refund { entry, .. }) => {
                entry.is_some()
            }
            _ => false,
        }
    }

    /// Returns the number of audit entries that this operation logs or imports.
    pub fn entry_count(&self) -> usize {
        match self.describe().target {
            Target::Entries(count) => count,
            Target::Checks(_) | Target::Cell(..) | Target::Other => 0,
        }
    }
}

impl Command {
    /// Returns the version of the Raft log's format that this kind of command requires, and the operations in it.
    fn version_and_operations(&self) -> (u8, &[Operation]) {
        match self {
            Self::One(operation) => (1, slice::from_ref(operation)),
            Self::Several { operations, .. } => (1, operations),
            // A node that does not support the new version must stop here.
            Self::Raise { version } => (*version, &[]),
            Self::Seed(seed)
                if seed.file.default_quotas.values().any(|quota| quota.retention_ms.is_some()) =>
            {
                (SINCE_0_7, &[])
            }
            // A new cluster must log its first metered policies.
            Self::Seed(seed) if seed.file.policies.iter().any(|it| it.author.is_some()) => {
                (SINCE_0_6, &[])
            }
            Self::Cancel(cancellation) => (SINCE_0_7, &cancellation.operations),
            Self::Configure { settings, .. } if settings.list_own_retentions().next().is_some() => {
                (SINCE_0_7, &[])
            }
            Self::Seed(_)
            | Self::OpenSession { .. }
            | Self::Tick
            | Self::Configure { .. }
            | Self::StartClock { .. } => (1, &[]),
            Self::ReportDemands(_) | Self::ConfigureAndOverrule { .. } => (SINCE_0_7, &[]),
        }
    }

    /// Returns the operations in this command.
    pub fn operations(&self) -> &[Operation] {
        self.version_and_operations().1
    }

    /// Returns the version of the Raft log's format that this command requires.
    pub fn min_version(&self) -> u8 {
        let (version, operations) = self.version_and_operations();
        operations.iter().map(Operation::min_version).fold(version, u8::max)
    }

    /// Returns what happens to this command while too many nodes have less free disk space than their
    /// configured reserve. Commands without operations are never rejected, because ticks and a shorter retention free
    /// space.
    pub fn on_low_disk(&self) -> LowDisk {
        let rules = self.operations().iter().map(|operation| operation.describe().low_disk);
        rules.min().unwrap_or(LowDisk::Allow)
    }

    /// Returns how much this command counts towards the size limit of a group: its number of checks, entries and other
    /// operations, and at least 1.
    pub fn weight(&self) -> usize {
        let weights = self.operations().iter().map(|operation| match operation.describe().target {
            Target::Checks(checks) => checks.len(),
            Target::Entries(count) => count,
            Target::Cell(..) | Target::Other => 1,
        });
        weights.sum::<usize>().max(1)
    }
}

impl Batch {
    /// Returns true if one of the batch's commands is a tick.
    pub fn contains_tick(&self) -> bool {
        self.groups.iter().any(|group| group.commands.contains(&Command::Tick))
    }

    /// Returns the keys of the limiter cells that the batch is known to read, sorted and without duplicates.
    pub fn cell_keys(&self) -> Vec<Vec<u8>> {
        let commands = self.groups.iter().flat_map(|group| group.commands.iter());
        let mut cells = Vec::new();
        for operation in commands.flat_map(Command::operations) {
            match operation.describe().target {
                Target::Checks(checks) => {
                    cells.extend(checks.iter().map(|it| keys::cell(&it.object, &it.identifier)));
                }
                Target::Cell(object, identifier) => cells.push(keys::cell(object, identifier)),
                Target::Entries(_) | Target::Other => {}
            }
        }
        cells.sort_unstable();
        cells.dedup();
        cells
    }
}
