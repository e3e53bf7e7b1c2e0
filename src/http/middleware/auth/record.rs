//! The admin audit log: admin requests and refused logins.
//!
//! It is the object [`RECORD`] of the binding that the root's `/log` uses. Only nodes write to it, and only tokens for
//! the whole cluster read it. Without such a binding, its entries are only in the node's log. No quota applies to it:
//! otherwise a client that filled it could lock operators out.

use serde_json::Value;

use tallykeep_machine::limits::usage_log;
use tallykeep_machine::{NamespaceId, ObjectRef, Outcome, ShardRef};
use tallykeep_primitives::error::{Code, Error, Result};
use tallykeep_propose::Proposer;

use crate::base::{error, json};
use crate::bindings::{Bindings, RECORD};

/// Writes the admin audit log.
pub(crate) struct Record {
    proposer: Proposer,
    shard: Option<(ObjectRef, [u8; 32])>,
}

impl Record {
    pub(super) fn new(proposer: Proposer, bindings: &Bindings) -> Self {
        let shard = bindings
            .audit()
            .map(|binding| (binding.namespace.object(RECORD), *binding.namespace.key()));
        Self { proposer, shard }
    }

    /// Writes an entry, in the form in which clients send entries.
    ///
    /// # Errors
    /// As [`Proposer::record`].
    pub(super) async fn write(&self, entry: &Value) -> Result<()> {
        tracing::info!(target: "tallykeep::record", "{entry}");
        let Some((object, key)) = &self.shard else { return Ok(()) };
        let entry = json::entry(&serde_json::to_vec(entry).expect("a value serializes to JSON"))?;
        let shard = ShardRef::Object { object: object.clone(), key: *key };
        match self.proposer.record(entry.for_shard(shard)).await? {
            Outcome::Logged { .. } => Ok(()),
            other => Err(error::unexpected(&other)),
        }
    }

    /// Whether this object is the admin audit log, by its name or by its id.
    pub(super) fn is(&self, object: &ObjectRef) -> bool {
        let id = |object: &ObjectRef| (object.namespace, object.id);
        self.shard.as_ref().is_some_and(|(own, _)| id(own) == id(object))
    }

    /// Keeps clients from writing to the admin audit log and the usage logs, whatever their tokens allow.
    ///
    /// # Errors
    /// [`Code::ReservedObject`] if `object` is the admin audit log, or `namespace` is that of the usage logs.
    pub(crate) fn check_foreign(
        &self,
        namespace: Option<NamespaceId>,
        object: Option<&ObjectRef>,
    ) -> Result<()> {
        let name = match object {
            Some(object) if self.is(object) => RECORD,
            _ if namespace == Some(usage_log::NAMESPACE) => usage_log::NAME,
            _ => return Ok(()),
        };
        Err(Error::new(Code::ReservedObject, format!("only the nodes can write to {name}")))
    }
}
