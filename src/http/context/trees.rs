//! Caches the policy trees in which Envoy's descriptors are looked up.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use parking_lot::Mutex;

use tallykeep_machine::limits::policy::{self, PolicyRecord};
use tallykeep_machine::{NamespaceId, View};
use tallykeep_primitives::descriptor::Tree;

/// Caches the policy tree of each namespace, with the [`policy::revision`] from which it was built.
#[derive(Default)]
pub(crate) struct TreeCache(Mutex<BTreeMap<NamespaceId, CachedTree>>);

/// A [`policy::revision`], and the tree that was built from it.
type CachedTree = (u64, Arc<Tree>);

impl TreeCache {
    /// Returns the policy tree of a namespace, and rebuilds it if the policies have changed.
    pub(crate) fn get_or_build(
        &self,
        view: &dyn View,
        namespace: NamespaceId,
    ) -> io::Result<Arc<Tree>> {
        // The revision is read first, so that a tree is never older than its revision.
        let revision = policy::revision(view)?;
        let mut trees = self.0.lock();
        if let Some((_, tree)) = trees.get(&namespace).filter(|(known, _)| *known == revision) {
            return Ok(Arc::clone(tree));
        }
        let mut all = policy::list(view)?;
        all.retain(|one| one.namespace == namespace);
        all.sort_by_key(|one| match_order(&one.record));
        let tree = Arc::new(Tree::new(all.into_iter().map(|one| one.type_)));
        trees.insert(namespace, (revision, Arc::clone(&tree)));
        Ok(tree)
    }
}

/// Returns the key by which policies are sorted before they are matched against Envoy descriptors. Wildcard patterns
/// imported from an Envoy configuration come first, in the order of that file.
pub(crate) fn match_order(record: &PolicyRecord) -> u32 {
    record.position.unwrap_or(u32::MAX)
}
