//! The cluster settings in this node's configuration files. They seed a new cluster, and cause a warning if they later
//! differ from the cluster's settings.
//!
//! Each node proposes its own settings, so the result does not depend on which node is the leader.
//! [`tallykeep_machine::Seed`] defines the rules.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::io;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::sleep;

use tallykeep_machine::{
    BindingKeys, Command, FileSettings, NamespaceId, Seed, Settings, SettingsRecord,
};
use tallykeep_primitives::duration::format_ms;
use tallykeep_raft::Node;

use super::Proposer;

/// Delay before the settings are proposed again after a failure.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// Interval between comparisons of the configured settings with the cluster's.
const COMPARE_INTERVAL: Duration = Duration::from_secs(1);

const NOT_AGREED: &str = "the nodes have not agreed on their bindings yet";
pub(super) const POLICIES_TOO_NEW: &str = "the policies in this node's file need a newer command version than the \
    cluster has: start and upgrade all nodes, and remove version_max";

/// The cluster settings that this node's configuration files specify.
#[derive(Clone, Debug, Default)]
pub struct NodeFile {
    /// The cluster settings that were read from the configuration files.
    pub settings: FileSettings,
    /// The binding name of each namespace that has a configured quota.
    pub bindings: BTreeMap<NamespaceId, String>,
}

impl NodeFile {
    /// Returns the command that submits this node's configured settings as the cluster's initial settings. Returns
    /// `None` if the command would not change this node's replica of the state.
    pub(super) fn seed_command(&self, node: &Node) -> Option<Command> {
        let incarnation = node.identity().incarnation()?.into();
        if !node.has_joined() {
            return None;
        }
        // If the state cannot be read, apply stops the node.
        let record = SettingsRecord::load(node.state()).ok()?;
        let voters = node.voters();
        let mut file = self.settings.clone();
        if !record.is_initializing() {
            // The policies would be ignored, and may need a newer version than the other nodes support.
            file.policies.clear();
        }
        let seed = Seed { node: node.id(), incarnation, voters, file };
        let version = node.progress().borrow().version;
        (record.with_seed(&seed, version) != record).then(|| Command::Seed(Box::new(seed)))
    }

    /// Returns an error message if the cluster cannot apply this node's settings until it switches to a newer version.
    pub(super) fn version_conflict(&self, node: &Node) -> Option<String> {
        let needed = self.seed_command(node)?.min_version();
        (needed > node.progress().borrow().version).then(|| POLICIES_TOO_NEW.to_owned())
    }

    /// Returns a warning for each configured setting or binding that differs from the cluster's. Adds another warning
    /// if audit entries cannot expire yet, because some nodes have not submitted their settings.
    pub(super) fn warnings(&self, node: &Node) -> io::Result<Vec<String>> {
        let record = SettingsRecord::load(node.state())?;
        let mut warnings = self.setting_mismatches(&record);
        warnings.extend(self.binding_warnings(&record));
        warnings.extend(self.version_conflict(node));
        let why = match record.is_initializing() {
            true => "have not started in this cluster",
            false => {
                "have not started since the restore or recovery, or their files are stricter than the backup"
            }
        };
        if !record.awaited.is_empty() {
            let nodes = Vec::from_iter(&record.awaited);
            warnings.push(format!("no audit entry expires: the nodes {nodes:?} {why}"));
        }
        Ok(warnings)
    }

    /// Returns an error message if one of this node's binding names may refer to different objects on other nodes. The
    /// node must then not serve clients, because their requests would use different counters and logs than on the other
    /// nodes.
    pub(super) fn binding_conflict(&self, record: &SettingsRecord) -> Option<String> {
        self.settings.bindings.iter().find_map(|(name, own)| {
            let mut others = record.bindings.values().filter_map(|all| all.get(name));
            match record.agreed_bindings.get(name).or_else(|| others.find(|other| *other != own)) {
                Some(other) => (other != own).then(|| format!(
                    "this node binds {name} to {own}, and the cluster to {other}: give it the same wrangler file and \
                     environment"
                )),
                None => record.agreed_bindings.is_empty().then(|| NOT_AGREED.to_owned()),
            }
        })
    }

    /// Returns a warning for each voter that binds one of this node's names to different objects.
    fn binding_warnings(&self, record: &SettingsRecord) -> Vec<String> {
        let of_node = |(id, theirs): (&u64, &BindingKeys)| {
            self.settings.bindings.iter().find_map(|(name, own)| {
                let other = theirs.get(name).filter(|other| *other != own)?;
                Some(format!("this node binds {name} to {own}, and node {id} to {other}"))
            })
        };
        record.bindings.iter().filter_map(of_node).collect()
    }

    /// Returns a warning for each configured setting that has a different value in the cluster.
    fn setting_mismatches(&self, record: &SettingsRecord) -> Vec<String> {
        if record.is_initializing() {
            return Vec::new();
        }
        let Settings { retention_ms, retention_locked, archive, idempotency, quotas, .. } =
            &record.settings;
        let stated = &self.settings.stated;
        let span = |name, stated: Option<u64>, in_force| {
            describe_mismatch(name, stated.map(format_ms), Some(format_ms(in_force)))
        };
        let mut all = vec![
            span("retention", stated.retention_ms, *retention_ms),
            describe_mismatch("retention_locked", stated.retention_locked, Some(*retention_locked)),
            describe_mismatch("archive.url", stated.archive.as_ref(), archive.as_ref()),
            span("idempotency.retention", stated.key_retention_ms, idempotency.retention_ms),
            describe_mismatch(
                "idempotency.responses_max",
                stated.responses_max,
                Some(idempotency.responses_max),
            ),
        ];
        for (namespace, binding) in &self.bindings {
            let Some((stated, quota)) = stated.quotas.get(namespace).zip(quotas.get(namespace))
            else {
                continue;
            };
            let name = |setting| format!("{setting} of {binding}");
            all.extend([
                describe_mismatch(
                    &name("object_max_bytes"),
                    stated.object_max_bytes,
                    quota.object_max_bytes,
                ),
                describe_mismatch(&name("objects_max"), stated.objects_max, quota.objects_max),
            ]);
        }
        all.into_iter().flatten().collect()
    }
}

fn describe_mismatch<T: Display + PartialEq>(
    name: &str,
    stated: Option<T>,
    in_force: Option<T>,
) -> Option<String> {
    let stated = stated.filter(|stated| Some(stated) != in_force.as_ref())?;
    let in_force = in_force.map_or("none".to_owned(), |value| value.to_string());
    Some(format!("{name} is {stated} in the node's file, but the cluster has {in_force}"))
}

/// Returns true if a node has submitted its configured settings in this incarnation of the cluster. Until then, a
/// restored cluster does not know that it has to wait for the nodes' settings.
pub(super) fn has_initial_settings(node: &Node) -> bool {
    let incarnation = node.identity().incarnation().map(u128::from);
    SettingsRecord::load(node.state()).is_ok_and(|record| record.incarnation == incarnation)
}

/// Proposes this node's configured settings whenever they would change the replicated state. Logs each mismatch between
/// the configured settings and the cluster's settings once. Runs until dropped.
pub(super) async fn sync_settings(proposer: Proposer) {
    let node = &proposer.node;
    let file = &proposer.file;
    let mut logged = Vec::new();
    loop {
        sleep(RETRY_INTERVAL).await;
        let Ok(record) = SettingsRecord::load(node.state()) else { continue };
        let outvoted = file.binding_conflict(&record);
        let is_ready = node.ready().is_ok();
        // The state of a node that is not ready may be old.
        proposer.bindings_agree.store(is_ready && outvoted.is_none(), Ordering::Relaxed);
        if !is_ready {
            continue;
        }
        if file.seed_command(node).is_some() {
            if let Err(error) = proposer.seed_settings().await {
                tracing::debug!(%error, "the cluster does not have this node's settings yet");
                if let Some(conflict) = file.version_conflict(node)
                    && !logged.contains(&conflict)
                {
                    tracing::warn!("{conflict}");
                    logged.push(conflict);
                }
            }
            continue;
        }
        let outvoted = outvoted.filter(|why| why != NOT_AGREED);
        let advised = |one| format!("{one}: edit the file, or see `tallykeep settings set --help`");
        let differences = file.setting_mismatches(&record).into_iter().map(advised);
        let differences = differences.chain(proposer.describe_disputes().unwrap_or_default());
        let differences: Vec<_> =
            differences.chain(file.binding_warnings(&record)).chain(outvoted).collect();
        for difference in differences.iter().filter(|one| !logged.contains(*one)) {
            tracing::warn!("{difference}");
        }
        logged = differences;
        sleep(COMPARE_INTERVAL).await;
    }
}
