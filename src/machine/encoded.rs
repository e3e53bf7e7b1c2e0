//! Encodes a group once: the leader copies the bytes that a node has forwarded into the log entry.

use std::io;

use bytes::Bytes;

use tallykeep_primitives::codec::{self, Format};

use crate::command::{Batch, Command, Group, RANDOM_BYTES};
use crate::{SteadyMs, VERSION_MIN};

const GROUP: Format<Group> = Format::new("a group");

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

impl EncodedGroup {
    /// Decodes a forwarded group. Only bytes that can be decoded may reach the log, because every node would stop at others.
    ///
    /// # Errors
    /// `InvalidData` if `bytes` are not exactly one group.
    pub fn decode(bytes: Bytes) -> io::Result<Self> {
        Ok(Self { group: GROUP.decode(&bytes)?, bytes })
    }

    /// Returns the length of the encoding.
    pub fn size_bytes(&self) -> usize {
        self.bytes.len()
    }
}

impl Batch {
    /// Encodes the batch of `groups`, with the newest version that one of its commands requires.
    pub fn assemble(
        at_ms: SteadyMs,
        random: [u8; RANDOM_BYTES],
        groups: &[EncodedGroup],
    ) -> Vec<u8> {
        let commands = groups.iter().flat_map(|group| group.commands.iter());
        let mut head = vec![commands.map(Command::min_version).max().unwrap_or(VERSION_MIN)];
        codec::encode_head(&Self { at_ms, random, groups: Vec::new() }, groups.len(), &mut head);
        let bodies = groups.iter().map(|group| &group.bytes[1..]);
        Vec::from_iter([&head[..]].into_iter().chain(bodies)).concat()
    }

    /// Encodes the batch like [`Self::assemble`].
    pub fn encode(&self) -> Vec<u8> {
        let groups = self.groups.iter().cloned().map(EncodedGroup::from);
        Self::assemble(self.at_ms, self.random, &Vec::from_iter(groups))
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
    fn a_forwarded_group_with_missing_or_extra_bytes_is_rejected() {
        let group = Group::outside_session(vec![Command::Tick]);
        let bytes = GROUP.encode(&group);
        assert_eq!(*EncodedGroup::decode(bytes.clone().into()).unwrap(), group);
        for wrong in [bytes[..bytes.len() - 1].to_vec(), [&bytes[..], &[0]].concat(), Vec::new()] {
            assert!(EncodedGroup::decode(wrong.into()).is_err());
        }
    }
}
