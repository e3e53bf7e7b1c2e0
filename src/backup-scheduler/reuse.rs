//! Decides which shared copies a new backup reuses, and which of those it need not download.
//!
//! A manifest records the ETag with which each copy in a bucket was last read back. The next backup trusts a copy that
//! still has that ETag, until the schedule has it read again. So this depends on nothing that a node remembers.

use std::collections::HashMap;
use std::io;

use tallykeep_api_types::cluster::backup::{BackupManifest, SharedCopy};
use tallykeep_runtime::background;

use crate::Backups;
use crate::file::hash;
use crate::name::{Name, parse_copy_time_ms};
use crate::store::Source;

impl Backups {
    /// Assigns a shared copy to each file of `contents`. Only the copies that are trusted get an ETag. `previous` is this
    /// node's last backup. Returns the size of the new copies, in bytes.
    pub(crate) async fn assign_copies(
        &self,
        name: &Name,
        previous: Option<&Name>,
        contents: &mut BackupManifest,
        source: &Source,
    ) -> io::Result<u64> {
        let reusable = match previous {
            // A backup that cannot be read must not prevent its own replacement.
            Some(previous) => self.find_reusable(name, previous).await.unwrap_or_default(),
            None => HashMap::new(),
        };
        let mut new_bytes = 0;
        for file in &mut contents.files {
            let reader = source.open(file)?;
            let sha256 = background::run("backup", || hash(reader, |_, _| Ok(()))).await?;
            file.shared = Some(reusable.get(&sha256).cloned().unwrap_or_else(|| {
                new_bytes += file.bytes;
                SharedCopy { name: name.copy_name(&sha256), sha256, etag: None }
            }));
        }
        Ok(new_bytes)
    }

    /// Returns the copies of `previous` by their hashes.
    async fn find_reusable(
        &self,
        name: &Name,
        previous: &Name,
    ) -> io::Result<HashMap<String, SharedCopy>> {
        let (manifest, doubt) = self.read(previous).await?;
        let copies = manifest.shared_files().filter_map(|(_, copy)| {
            // The manifest may be forged. It only suggests a time, so a copy can never overwrite one with other contents.
            let time_ms = parse_copy_time_ms(&copy.name, name.incarnation)?.min(name.time_ms);
            let sha256 = copy.sha256.clone();
            let is_due = self.schedule.is_read_back_due(&sha256, previous.time_ms, name.time_ms);
            let etag = copy.etag.clone().filter(|_| doubt.is_none() && !is_due);
            let name = Name { time_ms, ..name.clone() }.copy_name(&sha256);
            Some((sha256.clone(), SharedCopy { name, sha256, etag }))
        });
        Ok(copies.collect())
    }
}
