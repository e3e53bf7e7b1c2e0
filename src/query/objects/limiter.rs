//! Reads the state of a limiter, without a check.

use tallykeep_machine::ObjectRef;
use tallykeep_machine::audit::find_object;
use tallykeep_machine::limits::limiter::Cell;
use tallykeep_primitives::error::{Error, Result};

use super::super::SnapshotSource;
use super::cells;

/// The state of an identifier in a limiter.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LimiterStatus {
    /// The object's name, if it is known.
    pub name: Option<String>,
    /// The identifier; `None` if the request has none and the object has no cell for its own name.
    pub identifier: Option<String>,
    /// The stored cell, even if its window has ended.
    pub cell: Option<Cell>,
}

/// Reads the state of `identifier` in a limiter. The default is the identifier for which `/check` uses this object.
///
/// # Errors
/// `other_class` if the object belongs to another class, `Internal` if the store cannot be read.
pub fn status(
    source: &dyn SnapshotSource,
    object: &ObjectRef,
    identifier: Option<&str>,
) -> Result<LimiterStatus> {
    let read = || -> std::io::Result<_> {
        let name = match &object.name {
            Some(name) => Some(name.clone()),
            None => {
                find_object(&*source.snapshot_without_cells(), object)?.and_then(|found| found.name)
            }
        };
        let candidates: Vec<&str> = match (identifier, &name) {
            (Some(identifier), _) => vec![identifier],
            (None, Some(name)) => cells::candidate_identifiers(name).collect(),
            (None, None) => Vec::new(),
        };
        let keys =
            candidates.iter().map(|one| tallykeep_machine::keys::cell(object, one)).collect();
        let snapshot = source.snapshot_with_cells(keys);
        let mut found = None;
        for candidate in &candidates {
            if let Some(cell) = cells::read_cell(&snapshot, object, candidate)? {
                found = Some(((*candidate).to_owned(), cell));
                break;
            }
        }
        let (known, cell) = found.unzip();
        let identifier = known.or_else(|| identifier.map(str::to_owned));
        Ok(LimiterStatus { identifier, cell, name })
    };
    read().map_err(Error::read_failed)
}
