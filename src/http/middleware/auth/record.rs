//! The admin audit log, which records admin requests and rejected logins.
//!
//! It is the object [`ADMIN_LOG`] in the binding of the root route `/log`. Only nodes write to it, and only
//! cluster-wide tokens read it. Without such a binding, its entries appear only in the node's log. No quota applies to
//! it: otherwise a client that filled it could lock operators out.

use serde_json::Value;

use tallykeep_api_types::cluster::secret;
use tallykeep_machine::audit::denials;
use tallykeep_machine::limits::usage_log;
use tallykeep_machine::{NamespaceId, ObjectRef, Outcome, ShardRef};
use tallykeep_primitives::error::{Code, Error, Result};
use tallykeep_propose::Proposer;

use crate::base::{error, json};
use crate::bindings::{ADMIN_LOG, Bindings, Class};

/// Writes the admin audit log.
pub(crate) struct AdminLog {
    proposer: Proposer,
    shard: Option<(ObjectRef, [u8; 32])>,
}

impl AdminLog {
    pub(super) fn new(proposer: Proposer, bindings: &Bindings) -> Self {
        let shard = bindings
            .default_binding(Class::AuditLogger)
            .map(|binding| (binding.namespace.object(ADMIN_LOG), *binding.namespace.key()));
        Self { proposer, shard }
    }

    /// Appends an entry, given in the format of a `/log` request. Hides the secrets of tokens in it, which clients may
    /// have sent in place of an id or a name.
    ///
    /// # Errors
    /// See [`Proposer::append_admin_entry`].
    pub(crate) async fn write(&self, entry: &Value) -> Result<()> {
        let entry = secret::hide(&entry.to_string());
        tracing::info!(target: "tallykeep::record", "{entry}");
        let Some((object, key)) = &self.shard else { return Ok(()) };
        let entry = json::parse_log_body(entry.as_bytes())?;
        let shard = ShardRef::Object { object: object.clone(), key: *key };
        match self.proposer.append_admin_entry(entry.into_command(shard)).await? {
            Outcome::Logged { .. } => Ok(()),
            other => Err(error::from_outcome(&other)),
        }
    }

    /// Returns true if `object` is the admin audit log, whether it is addressed by name or by id.
    pub(super) fn matches(&self, object: &ObjectRef) -> bool {
        let id = |object: &ObjectRef| (object.namespace, object.id);
        self.shard.as_ref().is_some_and(|(own, _)| id(own) == id(object))
    }

    /// Rejects clients' writes to the admin audit log, the usage logs and the record of denials, regardless of their tokens.
    ///
    /// # Errors
    /// [`Code::ProtectedObject`] if `object` is the admin audit log, or `namespace` is built in.
    pub(crate) fn check_writable(
        &self,
        namespace: Option<NamespaceId>,
        object: Option<&ObjectRef>,
    ) -> Result<()> {
        let name = match object {
            Some(object) if self.matches(object) => ADMIN_LOG,
            _ if namespace == Some(usage_log::NAMESPACE) => usage_log::NAME,
            _ if namespace == Some(denials::NAMESPACE) => denials::NAME,
            _ => return Ok(()),
        };
        Err(Error::new(Code::ProtectedObject, format!("only the nodes can write to {name}")))
    }
}
