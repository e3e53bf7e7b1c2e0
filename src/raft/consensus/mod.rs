//! The adapters that openraft requires, and what builds directly on them: reads, compaction and changes of leader.

pub(crate) mod apply;
pub(crate) mod catch_up;
pub(crate) mod compact;
pub(crate) mod failover;
pub(crate) mod follow;
pub(crate) mod handover;
pub mod log;
pub(crate) mod network;
pub(crate) mod read;
pub(crate) mod read_ahead;
pub(crate) mod snapshot;
pub(crate) mod transfers;
