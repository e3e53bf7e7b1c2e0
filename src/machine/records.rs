//! The formats of the values in the machine's tables. [`EntryRecord`](super::audit::EntryRecord) encodes itself.
//!
//! The state hash covers these bytes, so all nodes of a cluster must encode them alike.

use std::collections::BTreeMap;

use tallykeep_primitives::codec::Format;

use super::audit::archive::{ArchiveRecord, Watermark};
use super::audit::dry_run::DryRunCursor;
use super::audit::feed::{Expiries, Extent};
use super::audit::head::RecordedHead;
use super::audit::legal_hold::{HoldNamespaces, LegalHolds};
use super::audit::signers::SignersRecord;
use super::audit::sweep::SweepCursors;
use super::audit::witnesses::WitnessesRecord;
use super::cluster::idempotency::{KeyRecord, KeyTotals, KeyUsage};
use super::cluster::session::SessionRecord;
use super::cluster::token::{TokenRecord, TokenTotals};
use super::limits::billing::{
    Account, BillingRecord, FinishedGrant, GrantHistory, MonthsRecord, PeriodUsage, TypeTotals,
};
use super::limits::caps::CapsRecord;
use super::limits::limiter::Cell;
use super::limits::plan::PlanRecord;
use super::limits::policy::{PolicyRecord, PolicyTotals};
use super::limits::reservation::{ReservationRecord, ReservationsRecord};
use super::limits::terms::TermsRecord;
use super::{NamespaceId, NamespaceSize, ObjectRecord, Outcome, Registers, SettingsRecord};

tallykeep_primitives::records! {
    Account = Format::new("the account of an identifier");
    ArchiveRecord = Format::new("the archive's record");
    BillingRecord = Format::new("the totals of accounts");
    CapsRecord = Format::new("the counts of a policy's caps");
    Cell = Format::new("a limiter cell");
    Expiries = Format::new("the expiries of a feed");
    Extent = Format::new("an extent of a feed");
    FinishedGrant = Format::new("a finished grant");
    GrantHistory = Format::new("a grant's history");
    KeyRecord = Format::new("an idempotency key");
    KeyTotals = Format::new("the totals of idempotency keys");
    MonthsRecord = Format::new("the bounds of the recorded months");
    ObjectRecord = Format::new("an object");
    PeriodUsage = Format::new("a closed period");
    PlanRecord = Format::new("a plan");
    TermsRecord = Format::new("the terms of an identifier");
    PolicyTotals = Format::new("the totals of policies");
    PolicyRecord = Format::new("a policy");
    DryRunCursor = Format::new("the cursor of a dry run");
    RecordedHead = Format::new("a recorded head");
    Registers = Format::new("the machine's registers");
    ReservationRecord = Format::new("a reservation");
    ReservationsRecord = Format::new("the totals of reservations");
    KeyUsage = Format::new("the space of a client's idempotency keys");
    SessionRecord = Format::new("a session");
    SettingsRecord = Format::new("the cluster's settings");
    SignersRecord = Format::new("the signers");
    TokenRecord = Format::new("an API token");
    TokenTotals = Format::new("the totals of API tokens");
    TypeTotals = Format::new("the totals of a type's accounts");
    Watermark = Format::new("the archive's watermark");
    WitnessesRecord = Format::new("the witnesses");
}

/// The format of a group's stored outcomes.
pub const OUTCOMES: Format<Vec<Outcome>> = Format::new("the outcomes of a group");
/// The format of the active legal holds.
pub const LEGAL_HOLDS: Format<LegalHolds> = Format::new("the legal holds");
/// The format of the legal holds' namespaces.
pub const HOLD_NAMESPACES: Format<HoldNamespaces> = Format::new("the namespaces of legal holds");
/// The format of the cursors with which ticks find expired entries.
pub const SWEEP_CURSORS: Format<SweepCursors> = Format::new("the cursors of the sweeps");
/// The format of a client's number of unsettled reservations.
pub const OPEN_RESERVATIONS: Format<u64> = Format::new("the number of a client's reservations");
/// The format of the namespaces' object counts and sizes.
pub const USAGE: Format<BTreeMap<NamespaceId, NamespaceSize>> = Format::new("the usage");
/// The format of the newest format version that the Raft log may use.
pub const VERSION: Format<u8> = Format::new("the log's version");
