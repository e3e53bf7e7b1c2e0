//! What the holder of a join token gets.

use std::collections::BTreeMap;
use std::path::PathBuf;

/// The settings that all nodes share, and the files that these name.
#[derive(Clone, Debug, Default)]
pub struct SharedFiles {
    /// The settings, in TOML.
    pub settings: String,
    /// Where this node has each file, by the name that it has in `settings`.
    pub paths: BTreeMap<String, PathBuf>,
}

impl SharedFiles {
    /// The files' contents by their names. They are read now, because a CA can be replaced while the node runs.
    pub(crate) async fn read(&self) -> Result<BTreeMap<String, String>, String> {
        let mut files = BTreeMap::new();
        for (name, path) in &self.paths {
            let read = tokio::fs::read_to_string(path).await;
            let text =
                read.map_err(|error| format!("the node cannot read {}: {error}", path.display()))?;
            files.insert(name.clone(), text);
        }
        Ok(files)
    }
}
