//! `tallykeep recover`: continues a cluster from one surviving node after a majority is lost.

use std::io;
use std::sync::Arc;

use tallykeep_cli::outln;
use tallykeep_primitives::corruption::Corruption;
use tallykeep_primitives::integrity::IntegrityFault;
use tallykeep_storage::Quarantine;

use crate::config::Settings;
use crate::os;
use crate::server::{configured_members, open_stores};

/// Prints the last log entry of the stopped node. With `forget_others`, also turns the node into a single-node cluster.
///
/// # Errors
/// If the node is running, or its data is incomplete, corrupt, unreadable or unwritable.
pub async fn run(settings: Settings, forget_others: bool) -> io::Result<()> {
    if !settings.data.is_dir() {
        let message = format!("the directory {} does not exist", settings.data.display());
        return Err(io::Error::other(message));
    }
    if let Some(fault) = Quarantine::new(&settings.data).marked_fault() {
        return Err(unusable_data_error(&fault));
    }
    os::check_owner(&settings.data)?;
    let (log, state, snapshots) = open_stores(&settings).await?;
    let survivor =
        tallykeep_raft::Survivor { log: Arc::new(log), state: Arc::new(state), snapshots };
    survivor.verify().await.map_err(|error| match Corruption::from_io(&error) {
        Some(corruption) => unusable_data_error(&corruption.into()),
        None => error,
    })?;
    let id = settings.id;
    let held = survivor.last_entry().await?;
    outln!("node {id} has the log up to index {} of term {}", held.index, held.term);
    if forget_others {
        let node = configured_members(&settings).remove(&id).unwrap_or_default();
        survivor.force_new_cluster(id, node).await?;
        outln!(
            "node {id} is now a single-node cluster: start it, and add new nodes to it.\n\
             The former members are rejected if they start with their old data:\n\
             move their data directories away first."
        );
    } else {
        outln!(
            "Nothing was changed. With --unsafe-forget-others, this node continues alone with these \
             entries.\n\
             Later entries that a majority acknowledged without it are lost, and the other nodes must never\n\
             return. If several nodes are left, choose the one with the highest term, and then the highest\n\
             index."
        );
    }
    let closed = tokio::task::spawn_blocking(move || survivor.log.close());
    closed.await.map_err(io::Error::other)?
}

fn unusable_data_error(fault: &IntegrityFault) -> io::Error {
    let advice = "use another node, or see docs/operations/recovery.md";
    io::Error::other(format!("{}; {advice}", fault.describe()))
}
