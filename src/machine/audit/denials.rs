//! The record of denials: daily audit shards in a namespace of their own, to which the nodes append their sums.
//!
//! Denials are not evidence. Their shards write nothing to the ledger, and legal holds, the lock, a paused expiry and the archive
//! ignore them. Their numbers and alarms lie apart from those of other shards, so the code that scrubs and archives logs
//! never finds them.

use std::io;

use super::{feed, load_shard};
use crate::keys;
use crate::object::{NamespaceId, Shard};
use crate::table::{Table, View};

/// The unique key of the namespace, and the name under which clients read it. It cannot collide with a binding's key, which
/// contains a `-`.
pub const NAME: &str = tallykeep_primitives::denial::BINDING;
/// The id of the namespace.
pub const NAMESPACE: NamespaceId = NamespaceId(0xc75b_01ac_b765_440f_u64.to_be_bytes());
/// The lowest number of a shard of denials.
const SHARD_NUMBER_MIN: u64 = 1 << 48;

/// Returns true if `shard` contains denials.
pub(super) fn is_denial_shard(shard: &Shard) -> bool {
    shard.number >= SHARD_NUMBER_MIN
}

/// Returns the number for a new shard. It is unique, because each shard has advanced the feed.
pub(super) fn next_shard_number(view: &dyn View) -> io::Result<u64> {
    let tip = feed::load_last_extent(view, NAMESPACE)?;
    Ok(SHARD_NUMBER_MIN + tip.map_or(0, |tip| tip.next_offset()))
}

/// Returns the shards in which denials were redacted. The ledger does not list those redactions.
///
/// # Errors
/// If the view cannot be read or is corrupt.
pub fn list_redacted_shards(view: &dyn View) -> io::Result<Vec<Shard>> {
    let (from, to) = (keys::day_key(NAMESPACE, 0), keys::day_key(NAMESPACE, u32::MAX));
    let mut shards = Vec::new();
    for (key, id) in view.scan(Table::Day, &from, &to, usize::MAX)? {
        if let Some((_, object)) = keys::parse_day_row(&key, &id) {
            shards.extend(load_shard(view, &object)?.filter(|shard| shard.redacted > 0));
        }
    }
    Ok(shards)
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_id_of_the_namespace_is_derived_from_its_name() {
        assert_eq!(crate::Namespace::new(super::NAME).id(), super::NAMESPACE);
    }
}
