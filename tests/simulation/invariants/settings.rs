//! Invariant: a new cluster keeps audit entries as long as any node's file says, and afterwards no file changes its
//! settings, whichever node leads.
//!
//! One node's file has the right retention. The others get another file at each start, which would lose entries or refuse
//! requests if it were in force.

use rand::Rng;

use tallykeep_machine::{FileSettings, Settings, SettingsRecord, Stated, Table, Write, keys};
use tallykeep_primitives::codec;
use tallykeep_propose::NodeFile;

use crate::environment::disk::Commit;
use crate::environment::world::{Plan, World, lock};

const RETENTION_MS: u64 = 90 * 24 * 60 * 60 * 1000;

/// The settings with which entries could expire first.
#[derive(Default)]
pub struct Seeded(Option<Settings>);

impl Seeded {
    /// Records a commit.
    ///
    /// # Errors
    /// If it lets entries expire by other settings than the right ones.
    pub(crate) fn note(&mut self, plan: &Plan, commit: &Commit) -> Result<(), String> {
        for write in &commit.effects.writes {
            let Write::Put { table: Table::Register, key, value } = write else { continue };
            if key != keys::SETTINGS {
                continue;
            }
            let record: SettingsRecord = codec::decode(value).map_err(|error| error.to_string())?;
            if record.expiry_ms() == u64::MAX {
                continue;
            }
            let first = self.0.get_or_insert_with(|| record.settings.clone());
            if record.expiry_ms() != plan.retention_ms.unwrap_or(RETENTION_MS)
                || record.settings != *first
            {
                return Err(format!("entry {} puts {record:?} into force", commit.index));
            }
        }
        Ok(())
    }
}

/// The file with which a node starts.
pub fn file(world: &World, id: u64) -> NodeFile {
    let mut rng = world.fork_rng();
    let is_seeded = lock(&world.seeded).0.is_some();
    let stated = match world.plan.retention_ms {
        // All files name the archive, because any of them may be the first.
        retention_ms @ Some(_) if !is_seeded => {
            Stated { retention_ms, archive: Some("s3://bucket".to_owned()), ..Stated::default() }
        }
        None if id == world.plan.node_with_retention && !is_seeded => {
            Stated { retention_ms: Some(RETENTION_MS), ..Stated::default() }
        }
        _ => Stated {
            retention_ms: rng.random_bool(0.6).then_some(1_000),
            retention_locked: rng.random_bool(0.3).then_some(true),
            answers_max: (is_seeded && rng.random()).then_some(0),
            archive: (rng.random_bool(0.3) && is_seeded).then(|| format!("s3://of-node-{id}")),
            ..Stated::default()
        },
    };
    NodeFile { settings: FileSettings { stated, ..FileSettings::default() }, ..NodeFile::default() }
}
