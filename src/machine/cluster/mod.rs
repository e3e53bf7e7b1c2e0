//! State that belongs to the whole cluster: its clock, settings, quotas, tokens, sessions and idempotency keys.

pub(crate) mod cancellation;
pub(crate) mod clock;
pub(crate) mod demands;
pub mod idempotency;
pub mod quota;
pub mod session;
pub(crate) mod settings;
pub(crate) mod steady;
pub mod token;
pub mod version;
