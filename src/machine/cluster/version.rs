//! Versions of the log, so that a cluster can be upgraded one node at a time.
//!
//! A build supports the commands up to [`VERSION_MAX`]. The state contains the newest version that the cluster's log
//! may currently use. The leader raises it ([`Command::Raise`](crate::Command::Raise)) once every node accepts a newer one. The first byte of
//! a batch is the newest version among its commands, so a build that does not support that version returns an error
//! instead of misreading the batch.

use std::io;

use tallykeep_primitives::codec;

use crate::command::Batch;
use crate::error::ApplyResult;
use crate::limits::{billing, caps};
use crate::outcome::Outcome;
use crate::records::VERSION;
use crate::table::{Table, View, read_as};
use crate::{Transaction, keys};

/// The version of the Raft log's format with which a new cluster starts.
pub const VERSION_MIN: u8 = 1;
/// The version of everything that release 0.4 adds. Release 0.3 supports the versions 1 and 2, which are equivalent.
pub const SINCE_0_4: u8 = 3;
/// The version of everything that release 0.5 adds.
pub const SINCE_0_5: u8 = 4;
/// The version of everything that release 0.6 adds.
pub const SINCE_0_6: u8 = 5;
/// The version of everything that release 0.7 adds.
pub const SINCE_0_7: u8 = 6;
/// The newest version of the Raft log's format that this build supports.
pub const VERSION_MAX: u8 = SINCE_0_7;
/// The version of the previous release. The state machine replays every version, but a node serves no older state, and
/// ignores peers that do not support this version. So only the state machine has branches for older versions.
pub const VERSION_SERVED_MIN: u8 = SINCE_0_6;

/// Reads the newest format version that the Raft log may use.
///
/// # Errors
/// If the view cannot be read or is corrupt.
pub fn load(view: &dyn View) -> io::Result<u8> {
    Ok(read_as(&VERSION, view, Table::Register, keys::VERSION)?.unwrap_or(VERSION_MIN))
}

/// Raises the format version of the Raft log, which allows commands up to `version` in later entries.
pub(crate) fn raise(tx: &mut Transaction, version: u8) -> ApplyResult<Outcome> {
    if *tx.version < SINCE_0_6 && SINCE_0_6 <= version {
        caps::start_counting(tx)?;
        billing::start_recording(tx)?;
    }
    if version > *tx.version {
        *tx.version = version;
        tx.rows.put(Table::Register, keys::VERSION.to_vec(), VERSION.encode(&version));
    }
    Ok(Outcome::Raised { version: *tx.version })
}

/// Checks that a node that accepts versions up to `max` can load the state in `view`. Call this before reading other
/// rows, because those of a newer build would be mistaken for corruption.
///
/// # Errors
/// If the state is newer, or cannot be read.
pub fn check_state_version(view: &dyn View, max: u8) -> io::Result<()> {
    check_version(load(view)?, max)
}

impl Batch {
    /// Decodes a batch that the leader encoded. Fails if the batch has a later version than `max`.
    ///
    /// # Errors
    /// `InvalidData`, with the required version or a description of the corruption.
    pub fn decode(bytes: &[u8], max: u8) -> io::Result<Self> {
        codec::decode_versioned(Self::read_version(bytes, max)?, bytes)
    }

    /// Returns the version of an encoded batch.
    ///
    /// # Errors
    /// `InvalidData` if it is later than `max`.
    pub fn read_version(bytes: &[u8], max: u8) -> io::Result<u8> {
        let version = bytes.first().map_or(VERSION_MIN, |version| VERSION_MIN.max(*version));
        if version > max { Err(too_new_error("a log entry", version, max)) } else { Ok(version) }
    }
}

/// Checks that a node that supports format versions up to `max` can read stored state of `version`.
///
/// # Errors
/// `InvalidData`, with both versions and what to do.
pub fn check_version(version: u8, max: u8) -> io::Result<()> {
    if version <= max { Ok(()) } else { Err(too_new_error("the state", version, max)) }
}

fn too_new_error(subject: &str, version: u8, max: u8) -> io::Error {
    let message = format!(
        "{subject} has version {version}, but this node supports versions up to {max}: upgrade this node, or \
         raise its version_max"
    );
    io::Error::new(io::ErrorKind::InvalidData, message)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::SteadyMs;
    use crate::tests::memory::Memory;
    use crate::{Command, Group, GroupOutcome, Machine, RANDOM_BYTES};

    fn raise(to: u8) -> Batch {
        let group = Group::outside_session(vec![Command::Raise { version: to }]);
        Batch { at_ms: SteadyMs::new(1), random: [0; RANDOM_BYTES], groups: vec![group] }
    }

    #[test]
    fn raft_batch_with_an_unsupported_cluster_version_is_rejected() {
        let bytes = codec::encode_versioned(3, &raise(3));
        assert_eq!(Batch::decode(&bytes, 3).unwrap(), raise(3));
        let error = Batch::decode(&bytes, 2).unwrap_err().to_string();
        assert!(error.contains("version 3") && error.contains("up to 2"), "{error}");
        let first =
            Batch { at_ms: SteadyMs::new(1), random: [0; RANDOM_BYTES], groups: Vec::new() };
        let first = codec::encode_versioned(VERSION_MIN, &first);
        assert_eq!(Batch::decode(&first, 2).unwrap().at_ms, SteadyMs::new(1));
        for bytes in [&[][..], &[1, 0], &[0], &[2], &bytes[..3]] {
            assert!(Batch::decode(bytes, VERSION_MAX).is_err(), "{bytes:?}");
        }
    }

    #[test]
    fn cluster_version_is_persisted_and_never_decreases() {
        let mut rows = Memory::default();
        let mut machine = Machine::load(&rows).unwrap();
        assert_eq!(machine.version(), VERSION_MIN);
        for (to, expected) in [(3, 3), (2, 3), (3, 3)] {
            let (outcomes, effects) = machine.apply(&rows, &raise(to)).unwrap();
            rows.apply(&effects);
            assert_eq!(outcomes, [GroupOutcome::Done(vec![Outcome::Raised { version: expected }])]);
            assert_eq!(machine.version(), expected);
            assert_eq!(Machine::load(&rows).unwrap(), machine);
        }
        assert!(check_version(machine.version(), 3).is_ok());
        let error = check_version(machine.version(), 2).unwrap_err().to_string();
        assert!(error.contains("version 3") && error.contains("up to 2"), "{error}");
    }
}
