//! Invariant: the cluster switches to the newest command version once all members support it, and no sooner. Until then,
//! no Raft log contains an entry of that version, even an uncommitted one.

use std::io;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use tallykeep_machine::{Batch, Command, VERSION_MAX};
use tallykeep_primitives::codec::Format;
use tallykeep_raft::wire::{Entry, Payload};

use crate::environment::host::Host;
use crate::invariants::liveness::RECOVERY_TIMEOUT;

pub const INVARIANT: &str = "the version switches when all members support it";

const ENTRY: Format<Entry> = Format::new("a log entry");
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The progress of the switch to [`VERSION_MAX`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Switch {
    /// A member is limited to the previous version.
    Postponed,
    /// All members are configured for the new version.
    #[default]
    Allowed,
    /// A leader has appended the command that raises the version.
    Proposed,
}

impl Switch {
    /// Records an entry that a node appends to its Raft log.
    ///
    /// # Errors
    /// If the entry needs the new version too early.
    pub fn record(&mut self, entry: &[u8]) -> io::Result<()> {
        if *self == Self::Proposed {
            return Ok(());
        }
        let Payload::Batch(bytes) = ENTRY.decode(entry)?.payload else { return Ok(()) };
        let batch = Batch::decode(&bytes, VERSION_MAX)?;
        for command in batch.groups.iter().flat_map(|group| group.commands.iter()) {
            if *self == Self::Allowed && matches!(command, Command::Raise { version: VERSION_MAX })
            {
                *self = Self::Proposed;
                break;
            }
            if command.min_version() == VERSION_MAX {
                return Err(io::Error::other(format!("{command:?} is appended before the switch")));
            }
        }
        Ok(())
    }
}

/// Waits until all running nodes have applied the switch. Call this after the last fault.
///
/// # Errors
/// If that takes longer than [`RECOVERY_TIMEOUT`].
pub async fn wait_for_switch(hosts: &[Host]) -> Result<(), String> {
    let deadline = Instant::now() + RECOVERY_TIMEOUT;
    for process in hosts.iter().filter_map(Host::process) {
        while process.node.progress().borrow().version < VERSION_MAX {
            if Instant::now() >= deadline {
                return Err(format!("node {} stays at an earlier version", process.node.id()));
            }
            sleep(POLL_INTERVAL).await;
        }
    }
    Ok(())
}
