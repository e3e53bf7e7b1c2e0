//! The policies as trees, in which the descriptors of Envoy's requests are looked up.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, PoisonError};

use tallykeep_machine::limits::policy::{self, PolicyRecord};
use tallykeep_machine::{NamespaceId, View};
use tallykeep_primitives::descriptor::Tree;

/// The policies of each namespace as a tree, with the [`policy::revision`] that it was made after.
#[derive(Default)]
pub(crate) struct Trees(Mutex<BTreeMap<NamespaceId, Built>>);

/// A tree, after [`policy::revision`] when it was built.
type Built = (u64, Arc<Tree>);

impl Trees {
    /// The policies that the view has now.
    pub(crate) fn of(&self, view: &dyn View, namespace: NamespaceId) -> io::Result<Arc<Tree>> {
        // This is read first, so that a tree is never older than its number.
        let revision = policy::revision(view)?;
        let mut trees = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((_, tree)) = trees.get(&namespace).filter(|(known, _)| *known == revision) {
            return Ok(Arc::clone(tree));
        }
        let mut all = policy::list(view)?;
        all.retain(|one| one.namespace == namespace);
        all.sort_by_key(|one| order(&one.record));
        let tree = Arc::new(Tree::new(all.into_iter().map(|one| one.type_)));
        trees.insert(namespace, (revision, Arc::clone(&tree)));
        Ok(tree)
    }
}

/// Imported patterns are tried in the order of their file, and before the others.
pub(crate) fn order(record: &PolicyRecord) -> u32 {
    record.position.unwrap_or(u32::MAX)
}
