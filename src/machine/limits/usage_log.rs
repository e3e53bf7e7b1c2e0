//! The usage logs: audit shards in a separate namespace, to which only the machine appends. [`tallykeep_primitives::usage`]
//! defines their entries, and [`super::billing`] decides when to log one.
//!
//! They are signed, archived, redacted and subject to legal holds like all other logs, but have their own retention. A
//! statement and its corrections go to the shard of the day on which the period ends, whenever they are logged.
//! Other entries go to the current day's shard.

use std::io;
use std::sync::LazyLock;

use tallykeep_primitives::usage::{self, Action, UsageEntry};

use crate::audit::fields::system_fields;
use crate::audit::{self, EntryRecord, entry};
use crate::object::{Namespace, NamespaceId};
use crate::table::corrupt;
use crate::{Field, SINCE_0_6, Transaction};

/// The unique key of the usage namespace, and the name under which clients read it. It cannot collide with a binding's
/// key, which contains a `-`.
pub const NAME: &str = usage::BINDING;
/// The id of the usage namespace.
pub const NAMESPACE: NamespaceId = NamespaceId(0xd2f1_444e_d989_4114_u64.to_be_bytes());

static KEY: LazyLock<[u8; 32]> = LazyLock::new(|| *Namespace::new(NAME).key());

/// Appends an entry to a usage log. Quotas do not apply.
pub(crate) fn log(tx: &mut Transaction, new: &UsageEntry) -> io::Result<()> {
    let now_ms = tx.now_ms();
    let day_ms = match &new.action {
        Action::Statement(statement) | Action::Correction(statement) => statement.end_time,
        _ => now_ms,
    };
    let (object, day) = tx.daily_shard(&KEY, day_ms);
    let record = match audit::find_for_append(tx, &object)? {
        Some(record) => record,
        None => audit::create_shard(tx, now_ms, &object)?,
    };
    let body = entry::build_body(tx.next_entry_id(), now_ms, new.json_fields().as_bytes());
    let mut indexed = system_fields(&new.r#type, new.action.name());
    indexed[Field::UserId as usize] = Some(&*new.user_id).filter(|id| !id.is_empty());
    let entry = EntryRecord::new(now_ms, indexed, tx.entry_salt(&body), &body);
    let is_shard = audit::append(tx, record, &object, Some(day), entry)?;
    if !is_shard {
        return Err(corrupt("a usage log is a limiter"));
    }
    Ok(())
}

/// Logs a change of a metered policy or of one of its plans, so that it is kept as long as the statements that it explains.
pub(super) fn log_policy_change(
    tx: &mut Transaction,
    namespace: NamespaceId,
    type_: &str,
    action: Action,
) -> io::Result<()> {
    if *tx.version < SINCE_0_6 {
        return Ok(());
    }
    let namespace = hex::encode(namespace.0);
    log(tx, &UsageEntry { r#type: type_.to_owned(), action, user_id: String::new(), namespace })
}

#[cfg(test)]
mod tests {
    #[test]
    fn hard_coded_usage_log_namespace_id_equals_the_id_computed_from_its_name() {
        assert_eq!(super::Namespace::new(super::NAME).id(), super::NAMESPACE);
    }
}
