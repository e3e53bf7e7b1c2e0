//! Encodes a command once: its bytes are copied into the group that a node forwards, and from there into the log entry.

use std::io;
use std::sync::Arc;

use bytes::Bytes;

use tallykeep_primitives::codec::{self, Format};

use crate::command::{Batch, Command, Group, RANDOM_BYTES};
use crate::{SteadyMs, VERSION_MIN};

const GROUP: Format<Group> = Format::new("a group");
/// The encoding of a usual check fits into this size.
const OPERATION_BYTES: usize = 128;

/// A group together with its encoding.
#[derive(Debug, derive_more::Deref)]
pub struct EncodedGroup {
    #[deref]
    group: Group,
    /// The group in the format [`GROUP`], which begins with a version byte.
    bytes: Bytes,
}

impl From<Group> for EncodedGroup {
    fn from(group: Group) -> Self {
        Self { bytes: GROUP.encode(&group).into(), group }
    }
}

impl Command {
    /// Encodes the command for [`EncodedGroup::assemble`].
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(OPERATION_BYTES * self.operations().len());
        codec::encode_into(self, &mut bytes);
        bytes
    }
}

impl EncodedGroup {
    /// Encodes `group` from the [encodings](Command::encode) of its `commands`.
    pub fn assemble(group: Group, commands: &[Vec<u8>]) -> Self {
        let mut bytes =
            GROUP.encode_head(&Group { commands: Arc::default(), ..group }, commands.len());
        bytes.reserve(commands.iter().map(Vec::len).sum());
        commands.iter().for_each(|command| bytes.extend_from_slice(command));
        Self { group, bytes: bytes.into() }
    }

    /// Decodes a forwarded group. Only bytes that can be decoded may reach the log, because every node would stop at others.
    ///
    /// # Errors
    /// `InvalidData` if `bytes` are not exactly one group.
    pub fn decode(bytes: Bytes) -> io::Result<Self> {
        Ok(Self { group: GROUP.decode(&bytes)?, bytes })
    }

    /// Returns the encoding.
    pub fn into_bytes(self) -> Bytes {
        self.bytes
    }

    /// Returns the length of the encoding.
    pub fn size_bytes(&self) -> usize {
        self.bytes.len()
    }
}

impl Batch {
    /// Returns the batch of `groups` and its encoding, which has the newest version that one of its commands requires.
    pub fn assemble(
        at_ms: SteadyMs,
        random: [u8; RANDOM_BYTES],
        groups: Vec<EncodedGroup>,
    ) -> (Self, Vec<u8>) {
        let commands = groups.iter().flat_map(|group| group.commands.iter());
        let mut bytes = vec![commands.map(Command::min_version).max().unwrap_or(VERSION_MIN)];
        let mut batch = Self { at_ms, random, groups: Vec::new() };
        codec::encode_head(&batch, groups.len(), &mut bytes);
        bytes.reserve_exact(groups.iter().map(EncodedGroup::size_bytes).sum());
        for encoded in groups {
            bytes.extend_from_slice(&encoded.bytes[1..]);
            batch.groups.push(encoded.group);
        }
        (batch, bytes)
    }

    /// Encodes the batch like [`Self::assemble`].
    pub fn encode(&self) -> Vec<u8> {
        let groups = self.groups.iter().cloned().map(EncodedGroup::from);
        Self::assemble(self.at_ms, self.random, groups.collect()).1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_assembled_batch_has_the_bytes_of_its_derived_encoding() {
        // The number of groups takes more than one byte from 251 on.
        for count in [0, 1, 250, 251] {
            let build_group = |node| Group::outside_session(vec![Command::OpenSession { node }]);
            let groups = (0..count).map(build_group).collect();
            let batch = Batch { at_ms: SteadyMs::new(7), random: [0; RANDOM_BYTES], groups };
            assert_eq!(batch.encode(), codec::encode_versioned(VERSION_MIN, &batch));
        }
    }

    #[test]
    fn an_assembled_group_has_the_bytes_of_its_derived_encoding() {
        for count in [0, 1, 250, 251] {
            let group = Group::outside_session(Vec::from_iter(
                (0..count).map(|node| Command::OpenSession { node }),
            ));
            let commands = Vec::from_iter(group.commands.iter().map(Command::encode));
            assert_eq!(
                EncodedGroup::assemble(group.clone(), &commands).bytes,
                GROUP.encode(&group)
            );
        }
    }

    #[test]
    fn a_forwarded_group_with_missing_or_extra_bytes_is_rejected() {
        let group = Group::outside_session(vec![Command::Tick]);
        let bytes = GROUP.encode(&group);
        assert_eq!(*EncodedGroup::decode(bytes.clone().into()).unwrap(), group);
        for wrong in [bytes[..bytes.len() - 1].to_vec(), [&bytes[..], &[0]].concat(), Vec::new()] {
            assert!(EncodedGroup::decode(wrong.into()).is_err());
        }
    }
}
