//! The calls between nodes about signatures and erasure.

use std::collections::BTreeSet;

use tokio::time::timeout;

use tallykeep_peer::Router;
use tallykeep_primitives::bounds::REQUEST_TIMEOUT;

use super::cosigner::{Cosigned, Wanted};
use super::keys::Seed;
use super::{Cosign, erase};

tallykeep_peer::calls! {
    /// The newest signed checkpoint of an audit shard, as text, from the leader.
    HEAD = 64: Wanted => String;
    /// A signature of an audit shard's tree, as the peer has it.
    COSIGN = 65: Wanted => Cosigned;
    /// Exchanges the secret keys of the audit log, which all nodes share.
    LOG_KEY = 66: BTreeSet<Seed> => BTreeSet<Seed>;
    /// The number of the last erasure of redacted entries that the peer has done.
    ERASED = 67: () => u64;
}

/// Adds the handlers of these calls.
pub fn route(router: &mut Router, cosign: &Cosign) {
    let inner = &cosign.inner;
    router.add(HEAD, inner, async |inner, _, wanted| {
        Ok(timeout(REQUEST_TIMEOUT, inner.head(&wanted, false)).await??.to_text())
    });
    router.add(COSIGN, inner, async |inner, _, wanted| {
        timeout(REQUEST_TIMEOUT, inner.cosigner.cosign(wanted)).await?
    });
    router.add(LOG_KEY, inner, async |inner, _, theirs| {
        timeout(REQUEST_TIMEOUT, inner.keys.exchange(&inner.node, theirs)).await?
    });
    router.add(ERASED, inner, async |inner, _, ()| Ok(erase::erased(&inner.node)?.erasure));
}
