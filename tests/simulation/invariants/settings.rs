//! Invariant: a new cluster adopts the longest audit retention in any node's configuration file. After that, the
//! configuration files must not affect the cluster's settings, even when the leader changes.
//!
//! To test this, one node's file specifies the long retention that the cluster must adopt. The other nodes get random,
//! harmful settings at each start, such as a retention of one second. If those settings took effect, the cluster would
//! lose audit entries or reject requests.

use rand::RngExt;

use tallykeep_machine::{
    ExplicitSettings, FileSettings, Settings, SettingsRecord, Table, Write, keys,
};
use tallykeep_primitives::codec;
use tallykeep_propose::NodeFile;

use crate::environment::disk::Commit;
use crate::environment::world::{Plan, World, lock};

const RETENTION_MS: u64 = 90 * 24 * 60 * 60 * 1000;

/// The first committed settings that allow audit entries to expire.
#[derive(Default)]
pub struct InitialSettings(Option<Settings>);

impl InitialSettings {
    /// Checks any settings that `commit` writes, and remembers the first settings that enable expiry.
    ///
    /// # Errors
    /// If the commit writes incorrect settings that enable expiry.
    pub(crate) fn record(&mut self, plan: &Plan, commit: &Commit) -> Result<(), String> {
        for write in &commit.effects.writes {
            let Write::Put { table: Table::Register, key, value } = write else { continue };
            if key != keys::SETTINGS {
                continue;
            }
            let record: SettingsRecord = codec::decode(value).map_err(|error| error.to_string())?;
            if record.effective_retention_ms() == u64::MAX {
                continue;
            }
            let first = self.0.get_or_insert_with(|| record.settings.clone());
            if record.effective_retention_ms() != plan.retention_ms.unwrap_or(RETENTION_MS)
                || record.settings != *first
            {
                return Err(format!("entry {} puts {record:?} into force", commit.index));
            }
        }
        Ok(())
    }
}

/// Generates the configuration file that node `id` starts with.
pub fn node_file(world: &World, id: u64) -> NodeFile {
    let mut rng = world.fork_rng();
    let is_seeded = lock(&world.initial_settings).0.is_some();
    let stated = match world.plan.retention_ms {
        // Put the archive's URL in every node's configuration file, because any of these files may initialize the
        // cluster's settings.
        retention_ms @ Some(_) if !is_seeded => ExplicitSettings {
            retention_ms,
            archive: Some("s3://bucket".to_owned()),
            ..ExplicitSettings::default()
        },
        None if id == world.plan.node_with_retention && !is_seeded => {
            ExplicitSettings { retention_ms: Some(RETENTION_MS), ..ExplicitSettings::default() }
        }
        _ => ExplicitSettings {
            retention_ms: rng.random_bool(0.6).then_some(1_000),
            retention_locked: rng.random_bool(0.3).then_some(true),
            responses_max: (is_seeded && rng.random()).then_some(0),
            archive: (rng.random_bool(0.3) && is_seeded && world.plan.has_stray_archives)
                .then(|| format!("s3://of-node-{id}")),
            ..ExplicitSettings::default()
        },
    };
    NodeFile { settings: FileSettings { stated, ..FileSettings::default() }, ..NodeFile::default() }
}
