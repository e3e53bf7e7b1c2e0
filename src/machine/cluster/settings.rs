//! The settings of the cluster: retention, archive, idempotency keys and quotas. They are replicated, so every replica
//! stores, expires and rejects the same data.
//!
//! The configuration files of a new cluster's nodes seed the settings ([`Seed`]). Afterwards only an operator changes
//! them, and a file can only pause the expiry ([`Demands`]).
//!
//! Invariants:
//! - In a new cluster, no audit entry expires until every node has sent the settings from its file. The result does not
//!   depend on the order of the seeds, and so not on which node leads.
//! - A cluster that is restored from a backup, or recovered from one surviving node, keeps its settings. No audit entry
//!   expires until every voter has sent the settings from its file.
//! - A locked retention stays locked, and can only grow.
//! - An entry counts as archived only in the currently configured archive.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;

use serde::{Deserialize, Serialize};

use tallykeep_primitives::binary_layout;
use tallykeep_primitives::duration::DAY_MS;
use tallykeep_tlog::Event as LedgerEvent;

use super::demands::{Demand, DemandReport, Demands};
use super::quota::{Quota, Quotas};
use crate::audit::{archive, denials, head, ledger, sweep};
use crate::command::SetPolicy;
use crate::error::ApplyResult;
use crate::format::{
    DENIAL_RETENTION_MS_DEFAULT, KEY_OUTCOMES_MAX_DEFAULT, KEY_RETENTION_MS_DEFAULT,
    RETENTION_MS_DEFAULT, USAGE_RETENTION_MS_DEFAULT,
};
use crate::limits::{billing, policy, usage_log};
use crate::object::NamespaceId;
use crate::outcome::{Event, Outcome, Rejection};
use crate::table::{Table, View, read};
use crate::{SINCE_0_7, Transaction, keys};

/// The current settings of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settings {
    /// The age at which audit entries expire, in ms, unless their namespace has its own [`Quota::retention_ms`].
    pub retention_ms: u64,
    /// The age at which the entries of the usage logs expire, in ms.
    pub usage_retention_ms: u64,
    /// Whether all retentions but that of denials are locked, so that they can only be increased.
    pub retention_locked: bool,
    /// The URL of the archive. If set, an audit entry expires only after it has been archived.
    pub archive: Option<String>,
    /// The storage limits for idempotency keys.
    pub idempotency: KeySettings,
    /// The quotas of all namespaces.
    pub quotas: Quotas,
}

/// The retention and capacity of the outcomes that are stored for idempotency keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeySettings {
    /// How long outcomes are kept after the first request, in ms.
    pub retention_ms: u64,
    /// Maximum number of stored outcomes for all keys together. A client that has used up its share is rejected.
    pub responses_max: u64,
}

impl Default for KeySettings {
    fn default() -> Self {
        Self { retention_ms: KEY_RETENTION_MS_DEFAULT, responses_max: KEY_OUTCOMES_MAX_DEFAULT }
    }
}

/// The settings that apply until a node first reports its configuration files ([`Seed`]): audit entries do not expire,
/// and there are no quotas.
impl Default for Settings {
    fn default() -> Self {
        let idempotency = KeySettings::default();
        let quotas = Quotas::new();
        Self {
            retention_ms: u64::MAX,
            usage_retention_ms: USAGE_RETENTION_MS_DEFAULT,
            retention_locked: false,
            archive: None,
            idempotency,
            quotas,
        }
    }
}

impl Settings {
    /// Reads the current settings.
    ///
    /// # Errors
    /// If the view cannot be read or is corrupt.
    pub fn load(view: &dyn View) -> io::Result<Self> {
        Ok(SettingsRecord::load(view)?.settings)
    }

    /// Returns the age at which the entries of a namespace's logs expire, in ms.
    pub fn retention_for_ms(&self, namespace: NamespaceId) -> u64 {
        let own_ms = self.quotas.get(&namespace).and_then(|quota| quota.retention_ms);
        match namespace {
            usage_log::NAMESPACE => self.usage_retention_ms,
            denials::NAMESPACE => own_ms.unwrap_or(DENIAL_RETENTION_MS_DEFAULT),
            _ => own_ms.unwrap_or(self.retention_ms),
        }
    }

    /// Returns the namespaces that have their own retention, with that retention in ms.
    pub fn list_own_retentions(&self) -> impl Iterator<Item = (NamespaceId, u64)> {
        self.quotas.iter().filter_map(|(namespace, quota)| Some((*namespace, quota.retention_ms?)))
    }

    /// Returns the namespaces of audit entries that have their own retention here or in `other`.
    pub fn list_namespaces_with_retention(&self, other: &Self) -> BTreeSet<NamespaceId> {
        let own = self.list_own_retentions().chain(other.list_own_retentions());
        own.map(|(namespace, _)| namespace).filter(|id| *id != denials::NAMESPACE).collect()
    }

    /// Returns the timestamp up to which a namespace's entries are due for removal at `now_ms`, or `None` if none can be due.
    /// Both are in ms since the Unix epoch.
    ///
    /// If an archive is configured, the cutoff advances in steps of a day, or of the retention if that is shorter.
    /// Archive files are read back before entries expire, and a busy log would otherwise have due entries all the time.
    pub fn cutoff_ms(&self, namespace: NamespaceId, now_ms: u64) -> Option<u64> {
        let retention_ms = self.retention_for_ms(namespace);
        let step_ms = if self.archive.is_some() { retention_ms.clamp(1, DAY_MS) } else { 1 };
        let kept_ms = now_ms.checked_sub(retention_ms)?.saturating_add(1);
        (kept_ms - kept_ms % step_ms).checked_sub(1)
    }

    /// Returns true if the retention is locked, and the settings `new` would unlock it, or shorten it for any namespace.
    pub fn lock_forbids_change(&self, new: &Self) -> bool {
        let mut namespaces = self.list_namespaces_with_retention(new);
        namespaces.insert(usage_log::NAMESPACE);
        let is_shorter = new.retention_ms < self.retention_ms
            || namespaces.iter().any(|id| new.retention_for_ms(*id) < self.retention_for_ms(*id));
        self.retention_locked && (!new.retention_locked || is_shorter)
    }
}

/// The timestamps up to which entries are due for removal. See [`Settings::cutoff_ms`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cutoffs {
    /// `None` while the expiry is paused.
    settings: Option<Settings>,
    now_ms: u64,
}

impl Cutoffs {
    /// Reads the cutoffs at the Unix time `now_ms`. Nothing is due while the expiry is paused.
    ///
    /// # Errors
    /// If the view cannot be read or is corrupt.
    pub fn load(view: &dyn View, now_ms: u64) -> io::Result<Self> {
        let record = SettingsRecord::load(view)?;
        Ok(Self { settings: (!record.is_expiry_paused()).then_some(record.settings), now_ms })
    }

    /// Returns the cutoff for a namespace's logs, in ms since the Unix epoch.
    pub fn for_namespace(&self, namespace: NamespaceId) -> Option<u64> {
        self.settings.as_ref()?.cutoff_ms(namespace, self.now_ms)
    }
}

/// The cluster settings that a node's configuration file sets explicitly. Omitted settings are `None`, not their
/// defaults.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExplicitSettings {
    /// See [`Settings::retention_ms`].
    pub retention_ms: Option<u64>,
    /// See [`Settings::retention_locked`].
    pub retention_locked: Option<bool>,
    /// See [`Settings::archive`].
    pub archive: Option<String>,
    /// See [`KeySettings::retention_ms`].
    pub key_retention_ms: Option<u64>,
    /// See [`KeySettings::responses_max`].
    pub responses_max: Option<u64>,
    /// The explicit quotas, by namespace.
    pub quotas: BTreeMap<NamespaceId, ExplicitQuota>,
}

/// The quota that a node's configuration file sets explicitly for a namespace.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExplicitQuota {
    /// See [`Quota::object_max_bytes`].
    pub object_max_bytes: Option<u64>,
    /// See [`Quota::objects_max`].
    pub objects_max: Option<u64>,
}

impl ExplicitSettings {
    /// Returns true if a cluster that was restored with `settings` must keep waiting for this file. A missing lock suggests
    /// that the backup predates the final retention. From [`SINCE_0_7`] on, [`Demands`] cover the other two cases.
    fn contradicts_restore(&self, settings: &Settings, version: u8) -> bool {
        let retains_more = self.retention_ms.is_some_and(|ms| ms > settings.retention_ms)
            || (self.archive.is_some() && settings.archive.is_none());
        (self.retention_locked == Some(true) && !settings.retention_locked)
            || (retains_more && version < SINCE_0_7)
    }

    /// Returns `quota`, overridden by the file's explicit limits for the namespace.
    fn override_quota(&self, namespace: NamespaceId, quota: Quota) -> Quota {
        let stated = self.quotas.get(&namespace).copied().unwrap_or_default();
        Quota {
            object_max_bytes: stated.object_max_bytes.or(quota.object_max_bytes),
            objects_max: stated.objects_max.or(quota.objects_max),
            ..quota
        }
    }
}

/// What a node's configuration files contribute to the cluster's settings.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileSettings {
    /// The settings that the files set explicitly.
    pub stated: ExplicitSettings,
    /// The default quota for each of the node's bindings. It applies only to a namespace that has no quota yet.
    pub default_quotas: Quotas,
    /// Initial policies. They are stored only in a new cluster that has never had a policy.
    pub policies: Vec<SetPolicy>,
    /// The node's bindings.
    pub bindings: BindingKeys,
}

/// Maps each binding name to the unique key of its namespace.
pub type BindingKeys = BTreeMap<String, String>;

/// A node's report of the settings in its configuration files. Applying it again changes nothing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Seed {
    /// The node's id.
    pub node: u64,
    /// The cluster's incarnation.
    pub incarnation: u128,
    /// The ids of the voting nodes.
    pub voters: BTreeSet<u64>,
    /// The settings from the node's files.
    pub file: FileSettings,
}

/// The stored cluster settings, with their revision and the progress of initializing them from the nodes' configuration
/// files.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct SettingsRecord {
    /// The current settings.
    pub settings: Settings,
    /// Incremented with each change; 0 before the first.
    pub revision: u64,
    /// The cluster's incarnation when a node last reported its configuration files ([`Seed`]).
    pub incarnation: Option<u128>,
    /// The nodes whose configuration files must be accepted before any audit entry expires.
    pub awaited: BTreeSet<u64>,
    /// The explicit settings that each node has reported, while a new cluster is initializing its settings. Empty
    /// otherwise.
    pub files: BTreeMap<u64, ExplicitSettings>,
    /// The bindings of each voter, as of its last start.
    pub bindings: BTreeMap<u64, BindingKeys>,
    /// For each name, the last binding on which a majority of the voters agreed.
    pub agreed_bindings: BindingKeys,
    /// What the members' files demand for audit entries; `None` until the first report or overruling.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub demands: Option<Demands>,
}

binary_layout!(SettingsRecord {
    settings, revision, incarnation + demands, awaited, files, bindings, agreed_bindings,
});

impl SettingsRecord {
    /// Reads the settings record.
    ///
    /// # Errors
    /// If the view cannot be read or is corrupt.
    pub fn load(view: &dyn View) -> io::Result<Self> {
        Ok(read(view, Table::Register, keys::SETTINGS)?.unwrap_or_default())
    }

    /// Returns true if no entry may expire, because a node's file is unknown or demands more than the settings give.
    pub fn is_expiry_paused(&self) -> bool {
        let pauses = |it: &Demands| it.is_member_awaited || it.has_dispute(&self.settings);
        !self.awaited.is_empty() || self.demands.as_ref().is_some_and(pauses)
    }

    /// Returns the retention of audit entries, in ms; `u64::MAX` while a new or restored cluster waits for a node's file.
    pub fn effective_retention_ms(&self) -> u64 {
        if self.awaited.is_empty() { self.settings.retention_ms } else { u64::MAX }
    }

    /// Returns true if this is a new cluster whose settings a configuration file may still change.
    pub fn is_initializing(&self) -> bool {
        self.revision == 0 || !self.files.is_empty()
    }

    /// Adopts each binding on which a majority of the `voters` agrees, and drops names that no voter uses. Other
    /// bindings are unchanged.
    fn adopt_majority_bindings(&mut self, voters: usize) {
        for (name, key) in self.bindings.values().flatten() {
            let votes = self.bindings.values().filter(|all| all.get(name) == Some(key)).count();
            if votes > voters / 2 {
                self.agreed_bindings.insert(name.clone(), key.clone());
            }
        }
        let is_used = |name: &String| self.bindings.values().any(|all| all.contains_key(name));
        self.agreed_bindings.retain(|name, _| is_used(name));
    }

    /// Returns the record that results from applying a node's report of its configuration files, without updating the
    /// revision. `version` is the cluster's command version.
    #[must_use]
    pub fn with_seed(&self, seed: &Seed, version: u8) -> Self {
        let Seed { node, incarnation, voters, file } = seed;
        let mut after = self.clone();
        if self.incarnation != Some(*incarnation) {
            after.incarnation = Some(*incarnation);
            after.awaited = voters.clone();
            after.bindings.clear();
            // The operator may have changed their mind since the backup.
            after.demands = None;
        }
        after.bindings.insert(*node, file.bindings.clone());
        after.bindings.retain(|node, _| voters.contains(node));
        after.adopt_majority_bindings(voters.len());
        for (namespace, default) in &file.default_quotas {
            let quota = after.settings.quotas.entry(*namespace);
            let quota = quota.or_insert_with(|| file.stated.override_quota(*namespace, *default));
            quota.exempt = quota.exempt.or(default.exempt);
        }
        if self.is_initializing() {
            // A removed node never sends its file, so it is not awaited. After a restore it stays awaited until an
            // operator decides, because its file contradicted the backup.
            after.awaited.retain(|node| voters.contains(node));
            if after.awaited.remove(node) || self.revision == 0 {
                after.files.insert(*node, file.stated.clone());
            }
            merge_file_settings(&after.files, &mut after.settings);
        } else if !file.stated.contradicts_restore(&after.settings, version) {
            after.awaited.remove(node);
        }
        if after.awaited.is_empty() {
            after.files.clear();
        }
        after
    }
}

/// Merges the files' explicit settings into `settings`. If files disagree, the longest retention wins, and only a file
/// with that retention can lock it. For other settings, the node with the lowest id wins.
fn merge_file_settings(files: &BTreeMap<u64, ExplicitSettings>, settings: &mut Settings) {
    let longest = files.values().filter_map(|file| file.retention_ms).max();
    settings.retention_ms = longest.unwrap_or(RETENTION_MS_DEFAULT);
    let locks = |file: &ExplicitSettings| {
        file.retention_locked == Some(true) && file.retention_ms == longest
    };
    settings.retention_locked = files.values().any(locks)
        && files.values().all(|file| file.retention_locked != Some(false));
    settings.archive = files.values().find_map(|file| file.archive.clone());
    for file in files.values().rev() {
        let keys = &mut settings.idempotency;
        keys.retention_ms = file.key_retention_ms.unwrap_or(keys.retention_ms);
        keys.responses_max = file.responses_max.unwrap_or(keys.responses_max);
        for (namespace, quota) in &mut settings.quotas {
            *quota = file.override_quota(*namespace, *quota);
        }
    }
}

/// Applies the settings from a node's configuration files, where the cluster has not decided them yet.
pub(crate) fn apply_seed(tx: &mut Transaction, seed: &Seed) -> ApplyResult<Outcome> {
    let before = SettingsRecord::load(&tx.rows)?;
    // Usually `Command::StartClock` has done this, but not if the wall clocks were implausible.
    billing::detect_restore(tx, Some(seed.incarnation), tx.now_ms())?;
    // A policy that an operator has removed is not restored.
    if before.is_initializing() && policy::revision(&tx.rows)? == 0 {
        for set in &seed.file.policies {
            policy::set(tx, set)?;
        }
    }
    store(tx, &before, before.with_seed(seed, *tx.version))
}

/// Stores what the members' files demand.
pub(crate) fn apply_demand_report(
    tx: &mut Transaction,
    report: &DemandReport,
) -> ApplyResult<Outcome> {
    let before = SettingsRecord::load(&tx.rows)?;
    let demands = Some(before.demands.clone().unwrap_or_default().with_report(report));
    store(tx, &before, SettingsRecord { demands, ..before.clone() })
}

/// Replaces the settings, if their revision equals `revision` or that is `None`. This is an operator's decision, so the
/// cluster stops waiting for seeds, and ignores the `overruled` demands.
pub(crate) fn configure(
    tx: &mut Transaction,
    settings: &Settings,
    revision: Option<u64>,
    overruled: &BTreeSet<Demand>,
) -> ApplyResult<Outcome> {
    let before = SettingsRecord::load(&tx.rows)?;
    if revision.is_some_and(|revision| revision != before.revision) {
        return Err(Rejection::RevisionChanged.into());
    }
    if before.settings.lock_forbids_change(settings) {
        return Err(Rejection::RetentionLocked.into());
    }
    let mut after = SettingsRecord {
        settings: settings.clone(),
        awaited: BTreeSet::new(),
        files: BTreeMap::new(),
        ..before.clone()
    };
    for demand in overruled {
        after.demands.get_or_insert_default().overruled.insert(demand.clone());
    }
    store(tx, &before, after)
}

fn store(
    tx: &mut Transaction,
    before: &SettingsRecord,
    mut after: SettingsRecord,
) -> ApplyResult<Outcome> {
    if after.settings != before.settings {
        after.revision += 1;
        tx.settings.clone_from(&after.settings);
        tx.events.push(Event::Configured);
        sweep::restart(&mut tx.rows)?;
    }
    log_retentions(tx, before, &after)?;
    if after.settings.archive.is_some() && after.settings.archive != before.settings.archive {
        archive::start_generation(tx)?;
    }
    if after != *before {
        tx.rows.write(Table::Register, keys::SETTINGS.to_vec(), &after);
    }
    Ok(Outcome::Configured { revision: after.revision })
}

/// Records in the ledger every retention under which entries can expire from now on.
fn log_retentions(
    tx: &mut Transaction,
    before: &SettingsRecord,
    after: &SettingsRecord,
) -> io::Result<()> {
    let unset = Settings::default();
    let [old, new] =
        [before, after].map(|it| if it.files.is_empty() { &it.settings } else { &unset });
    let to_event = |of: &Settings| LedgerEvent::Retention {
        retention_ms: of.retention_ms,
        usage_retention_ms: Some(of.usage_retention_ms),
        locked: of.retention_locked,
    };
    let mut events = VecDeque::from_iter(Some(to_event(new)).filter(|it| *it != to_event(old)));
    for id in old.list_namespaces_with_retention(new) {
        let [old_ms, retention_ms] = [old, new].map(|of| of.quotas.get(&id)?.retention_ms);
        let event = LedgerEvent::NamespaceRetention { namespace: hex::encode(id.0), retention_ms };
        // A verifier checks the lock at each event, so in this order none of them shortens a locked retention.
        match retention_ms {
            _ if retention_ms == old_ms => {}
            None if old.retention_locked => events.push_back(event),
            _ => events.push_front(event),
        }
    }
    if !events.is_empty() {
        head::record_all_heads(tx)?;
    }
    events.iter().try_for_each(|event| ledger::log(tx, event).map(drop))
}
