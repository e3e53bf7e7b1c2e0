//! The settings of the cluster: retention, archive, idempotency keys and quotas. Every replica keeps, expires and refuses
//! by them.
//!
//! The files of a new cluster's nodes seed them ([`Seed`]). Afterwards only [`crate::Command::Configure`] changes them.
//!
//! Invariants:
//! - No audit entry expires until each node of a new cluster has sent what its file says. The result does not depend on
//!   the order in which they do, so it does not depend on who leads.
//! - A cluster that continues from a backup, or with one survivor, keeps its settings. No audit entry expires there while
//!   a node's file would keep more, until an operator has decided.
//! - A locked retention stays locked, and can only grow.
//! - An entry counts as archived only in the archive that is in force.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use serde::{Deserialize, Serialize};

use tallykeep_primitives::duration::DAY_MS;

use super::quota::{Quota, Quotas};
use crate::audit::{archive, ledger};
use crate::command::SetPolicy;
use crate::format::{KEY_ANSWERS_MAX_DEFAULT, KEY_RETENTION_MS_DEFAULT, RETENTION_MS_DEFAULT};
use crate::limits::limiter::MetersRecord;
use crate::limits::{policy, usage_log};
use crate::object::NamespaceId;
use crate::outcome::{Event, Outcome, Refusal};
use crate::table::{Table, View, read};
use crate::{Transaction, keys};

/// The settings in force.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settings {
    /// The age at which audit entries expire, in ms.
    pub retention_ms: u64,
    /// Whether that can only grow from now on.
    pub retention_locked: bool,
    /// The URL of the archive. With one, an audit entry expires only when it is there.
    pub archive: Option<String>,
    /// The limits of what is stored for idempotency keys.
    pub idempotency: KeySettings,
    /// The quotas of all namespaces.
    pub quotas: Quotas,
}

/// How long, and how many, answers are stored for idempotency keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeySettings {
    /// The retention of answers in ms, from the first request on.
    pub retention_ms: u64,
    /// The maximum number of answers for all keys together. A client that has used up its share gets a refusal.
    pub answers_max: u64,
}

impl Default for KeySettings {
    fn default() -> Self {
        Self { retention_ms: KEY_RETENTION_MS_DEFAULT, answers_max: KEY_ANSWERS_MAX_DEFAULT }
    }
}

/// Used until the first [`Seed`]: audit entries do not expire, and there are no quotas.
impl Default for Settings {
    fn default() -> Self {
        let (idempotency, quotas) = (KeySettings::default(), Quotas::new());
        Self { retention_ms: u64::MAX, retention_locked: false, archive: None, idempotency, quotas }
    }
}

impl Settings {
    /// Reads the settings in force.
    ///
    /// # Errors
    /// If the view cannot be read or is damaged.
    pub fn load(view: &dyn View) -> io::Result<Self> {
        Ok(SettingsRecord::load(view)?.settings)
    }

    /// The time up to which audit entries are due at the date `now_ms`, if any are. Both are in ms since the Unix epoch.
    ///
    /// With an archive, it advances in steps of a day, or of the retention if that is shorter. Files are read back before
    /// entries expire, and a busy log would otherwise have due entries all the time.
    pub fn cutoff_ms(&self, now_ms: u64) -> Option<u64> {
        let step_ms = if self.archive.is_some() { self.retention_ms.clamp(1, DAY_MS) } else { 1 };
        let kept_ms = now_ms.checked_sub(self.retention_ms)?.saturating_add(1);
        (kept_ms - kept_ms % step_ms).checked_sub(1)
    }

    /// Whether a locked retention forbids a change to `after`.
    pub fn forbids(&self, after: &Self) -> bool {
        self.retention_locked && (!after.retention_locked || after.retention_ms < self.retention_ms)
    }
}

/// The times up to which entries are due, if any are, in ms since the Unix epoch. See [`Settings::cutoff_ms`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Cutoffs {
    /// In the logs of clients.
    pub logs_ms: Option<u64>,
    /// In the usage logs.
    pub usage_ms: Option<u64>,
}

impl Cutoffs {
    /// Those at the date `now_ms`. Nothing is due while files are awaited.
    ///
    /// # Errors
    /// If the view cannot be read or is damaged.
    pub fn load(view: &dyn View, now_ms: u64) -> io::Result<Self> {
        let SettingsRecord { settings, awaited, .. } = SettingsRecord::load(view)?;
        if !awaited.is_empty() {
            return Ok(Self::default());
        }
        let logs_ms = settings.cutoff_ms(now_ms);
        let usage = MetersRecord::load(view)?
            .retention_ms
            .map(|retention_ms| Settings { retention_ms, ..settings });
        Ok(Self { logs_ms, usage_ms: usage.and_then(|usage| usage.cutoff_ms(now_ms)) })
    }

    /// That of a namespace's logs.
    pub fn of(self, namespace: NamespaceId) -> Option<u64> {
        if namespace == usage_log::NAMESPACE { self.usage_ms } else { self.logs_ms }
    }
}

/// The settings that a node's file states. What it omits is `None`: a default is no opinion.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stated {
    /// See [`Settings::retention_ms`].
    pub retention_ms: Option<u64>,
    /// See [`Settings::retention_locked`].
    pub retention_locked: Option<bool>,
    /// See [`Settings::archive`].
    pub archive: Option<String>,
    /// See [`KeySettings::retention_ms`].
    pub key_retention_ms: Option<u64>,
    /// See [`KeySettings::answers_max`].
    pub answers_max: Option<u64>,
    /// By namespace.
    pub quotas: BTreeMap<NamespaceId, StatedQuota>,
}

/// The limits that a node's file states for a namespace.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StatedQuota {
    /// See [`Quota::object_bytes_max`].
    pub object_bytes_max: Option<u64>,
    /// See [`Quota::objects_max`].
    pub objects_max: Option<u64>,
}

impl Stated {
    /// Whether the file protects audit entries that `settings` do not.
    fn keeps_more_than(&self, settings: &Settings) -> bool {
        self.retention_ms.is_some_and(|ms| ms > settings.retention_ms)
            || (self.retention_locked == Some(true) && !settings.retention_locked)
            || (self.archive.is_some() && settings.archive.is_none())
    }

    /// `quota`, with the limits that the file states for its namespace.
    fn quota(&self, namespace: NamespaceId, quota: Quota) -> Quota {
        let stated = self.quotas.get(&namespace).copied().unwrap_or_default();
        Quota {
            object_bytes_max: stated.object_bytes_max.or(quota.object_bytes_max),
            objects_max: stated.objects_max.or(quota.objects_max),
            ..quota
        }
    }
}

/// What a node's files contribute to the cluster's settings.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileSettings {
    /// What they state.
    pub stated: Stated,
    /// The default quota of each of the node's bindings. A namespace that has a quota keeps it.
    pub default_quotas: Quotas,
    /// Stored in a new cluster, unless it has had a policy already.
    pub policies: Vec<SetPolicy>,
    /// The node's bindings.
    pub bindings: BindingKeys,
}

/// The unique key of a namespace, by each name under which clients reach it.
pub type BindingKeys = BTreeMap<String, String>;

/// A node tells the cluster what its files say. A second time changes nothing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Seed {
    /// The node's id.
    pub node: u64,
    /// The cluster's incarnation.
    pub incarnation: u128,
    /// The ids of the nodes that vote.
    pub voters: BTreeSet<u64>,
    /// What the files say.
    pub file: FileSettings,
}

/// The row of the settings.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SettingsRecord {
    /// The settings in force.
    pub settings: Settings,
    /// Grows with each change; 0 before the first.
    pub revision: u64,
    /// The incarnation of the last [`Seed`].
    pub incarnation: Option<u128>,
    /// The nodes for whose files the expiry of audit entries waits.
    pub awaited: BTreeSet<u64>,
    /// While a new cluster waits for files: those that it has, by node. Empty otherwise.
    pub files: BTreeMap<u64, Stated>,
    /// The bindings of each voter, as of its last start.
    pub bindings: BTreeMap<u64, BindingKeys>,
    /// For each name, the last binding on which a majority of them has agreed.
    pub agreed_bindings: BindingKeys,
}

impl SettingsRecord {
    /// Reads the row.
    ///
    /// # Errors
    /// If the view cannot be read or is damaged.
    pub fn load(view: &dyn View) -> io::Result<Self> {
        Ok(read(view, Table::Register, keys::SETTINGS)?.unwrap_or_default())
    }

    /// The age at which audit entries expire now, in ms; `u64::MAX` while files are awaited.
    pub fn expiry_ms(&self) -> u64 {
        if self.awaited.is_empty() { self.settings.retention_ms } else { u64::MAX }
    }

    /// Whether this is a new cluster whose settings a file may still change.
    pub fn is_seeding(&self) -> bool {
        self.revision == 0 || !self.files.is_empty()
    }

    /// Puts each binding into force on which a majority of this many voters agrees. Others stay as they are.
    fn count_bindings(&mut self, voters: usize) {
        for (name, key) in self.bindings.values().flatten() {
            let votes = self.bindings.values().filter(|all| all.get(name) == Some(key)).count();
            if votes > voters / 2 {
                self.agreed_bindings.insert(name.clone(), key.clone());
            }
        }
        let is_used = |name: &String| self.bindings.values().any(|all| all.contains_key(name));
        self.agreed_bindings.retain(|name, _| is_used(name));
    }

    /// The row after a seed, but for its revision.
    #[must_use]
    pub fn seeded(&self, seed: &Seed) -> Self {
        let Seed { node, incarnation, voters, file } = seed;
        let mut after = self.clone();
        if self.incarnation != Some(*incarnation) {
            (after.incarnation, after.awaited) = (Some(*incarnation), voters.clone());
            after.bindings.clear();
        }
        after.bindings.insert(*node, file.bindings.clone());
        after.bindings.retain(|node, _| voters.contains(node));
        after.count_bindings(voters.len());
        for (namespace, default) in &file.default_quotas {
            let quota = after.settings.quotas.entry(*namespace);
            let quota = quota.or_insert_with(|| file.stated.quota(*namespace, *default));
            quota.exempt = quota.exempt.or(default.exempt);
        }
        if self.is_seeding() {
            // A node that was removed sends no file. After a restore an operator decides, because its file kept more.
            after.awaited.retain(|node| voters.contains(node));
            if after.awaited.remove(node) || self.revision == 0 {
                after.files.insert(*node, file.stated.clone());
            }
            merge(&after.files, &mut after.settings);
        } else if !file.stated.keeps_more_than(&after.settings) {
            after.awaited.remove(node);
        }
        if after.awaited.is_empty() {
            after.files.clear();
        }
        after
    }
}

/// Sets what the files state. Where they disagree, the longest retention wins, and it is not locked by a file that has
/// meant another one. Otherwise the node with the lowest id wins.
fn merge(files: &BTreeMap<u64, Stated>, settings: &mut Settings) {
    let longest = files.values().filter_map(|file| file.retention_ms).max();
    settings.retention_ms = longest.unwrap_or(RETENTION_MS_DEFAULT);
    let locks = |file: &Stated| file.retention_locked == Some(true) && file.retention_ms == longest;
    settings.retention_locked = files.values().any(locks)
        && files.values().all(|file| file.retention_locked != Some(false));
    settings.archive = files.values().find_map(|file| file.archive.clone());
    for file in files.values().rev() {
        let keys = &mut settings.idempotency;
        keys.retention_ms = file.key_retention_ms.unwrap_or(keys.retention_ms);
        keys.answers_max = file.answers_max.unwrap_or(keys.answers_max);
        for (namespace, quota) in &mut settings.quotas {
            *quota = file.quota(*namespace, *quota);
        }
    }
}

/// Applies what a node's files say, as far as the cluster has not decided it yet.
pub(crate) fn seed(tx: &mut Transaction, seed: &Seed) -> io::Result<Outcome> {
    let before = SettingsRecord::load(&tx.rows)?;
    // A policy that an operator has removed does not come back.
    if before.is_seeding() && !policy::had_any(&tx.rows)? {
        for set in &seed.file.policies {
            policy::set(tx, set)?;
        }
    }
    store(tx, &before, before.seeded(seed))
}

/// Replaces the settings, if they have this `revision`. The operator has decided, so no file is awaited any more.
pub(crate) fn configure(
    tx: &mut Transaction,
    settings: &Settings,
    revision: Option<u64>,
) -> io::Result<Outcome> {
    let before = SettingsRecord::load(&tx.rows)?;
    if revision.is_some_and(|revision| revision != before.revision) {
        return Ok(Outcome::Refused(Refusal::RevisionChanged));
    }
    if before.settings.forbids(settings) {
        return Ok(Outcome::Refused(Refusal::RetentionLocked));
    }
    let (settings, awaited, files) = (settings.clone(), BTreeSet::new(), BTreeMap::new());
    store(tx, &before, SettingsRecord { settings, awaited, files, ..before.clone() })
}

/// The same, and sets the retention of the usage logs, in ms.
pub(crate) fn configure_usage(
    tx: &mut Transaction,
    settings: &Settings,
    revision: u64,
    retention_ms: u64,
) -> io::Result<Outcome> {
    let mut record = SettingsRecord::load(&tx.rows)?;
    let before = &record.settings;
    if revision != record.revision {
        return Ok(Outcome::Refused(Refusal::RevisionChanged));
    }
    if before.forbids(settings)
        || (before.retention_locked && retention_ms < usage_log::retention_ms(&tx.rows)?)
    {
        return Ok(Outcome::Refused(Refusal::RetentionLocked));
    }
    // Before the other settings, which may lock it.
    usage_log::set_retention(tx, retention_ms)?;
    record.revision += 1;
    tx.rows.write(Table::Register, keys::SETTINGS.to_vec(), &record);
    configure(tx, settings, None)
}

fn store(
    tx: &mut Transaction,
    before: &SettingsRecord,
    mut after: SettingsRecord,
) -> io::Result<Outcome> {
    if after.settings != before.settings {
        after.revision += 1;
        tx.settings.clone_from(&after.settings);
        tx.events.push(Event::Configured);
    }
    // The ledger has each retention by which entries can expire.
    let retention = |of: &SettingsRecord| {
        let Settings { retention_ms, retention_locked, .. } = of.settings;
        if of.files.is_empty() { (retention_ms, retention_locked) } else { (u64::MAX, false) }
    };
    if retention(&after) != retention(before) {
        let (retention_ms, locked) = retention(&after);
        crate::audit::head::record_all(tx)?;
        ledger::log(tx, &tallykeep_tlog::Event::Retention { retention_ms, locked })?;
    }
    if after.settings.archive.is_some() && after.settings.archive != before.settings.archive {
        archive::begin(tx)?;
    }
    if after != *before {
        tx.rows.write(Table::Register, keys::SETTINGS.to_vec(), &after);
    }
    Ok(Outcome::Configured { revision: after.revision })
}
