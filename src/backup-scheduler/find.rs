//! Finds the backup to restore.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::path::Path;

use url::Url;

use tallykeep_api_types::cluster::backup;
use tallykeep_runtime::background::blocking;

use crate::file::BackupFile;
use crate::name::{Name, sanitize_cluster};
use crate::store::{Store, with_context};

/// Resolves `source`, a path or a URL as in `[backups]`, to a backup file. If `source` names a file, returns that file
/// without reading it. If it names a directory or a bucket, returns the newest intact scheduled backup there,
/// restricted to `cluster` if given. Corrupt backups are skipped with a warning.
///
/// # Errors
/// `NotFound` if there is no such backup. `InvalidInput` if the URL is invalid, or if the location contains backups of
/// several clusters and the operator must choose. Also fails if a backup cannot be read or has another format, because
/// an older backup is no substitute in that case.
pub async fn find(source: &Path, cluster: Option<&str>) -> io::Result<BackupFile> {
    locate_backup(source, cluster).await.map_err(|error| with_context(source.display(), &error))
}

async fn locate_backup(source: &Path, cluster: Option<&str>) -> io::Result<BackupFile> {
    let url = match source.to_str().filter(|text| text.contains("://")) {
        Some(url) => url.to_owned(),
        None if source.is_dir() => Url::from_file_path(source.canonicalize()?)
            .map_err(|()| ErrorKind::InvalidInput)?
            .into(),
        None => return Ok(BackupFile::Path(source.to_owned())),
    };
    let store =
        Store::from_url(&url).map_err(|why| io::Error::new(ErrorKind::InvalidInput, why))?;
    if store.dir().map_or(url.ends_with(".tar"), |path| !path.is_dir()) {
        return Ok(store.into_file());
    }
    let target = cluster.map(sanitize_cluster);
    let is_match = |name: &Name| target.as_ref().is_none_or(|target| *target == name.cluster);
    let mut names = store.list(is_match).await?.verified;
    while let Some(name) =
        newest_or_candidates(&names).map_err(|all| ambiguity_error(&store, &all))?.cloned()
    {
        let file = store.file(&name);
        let read = file.clone();
        let verify = move || read.read_all(backup::Reader::open(read.open()?)?, |_, _, _| Ok(()));
        match blocking(verify).await {
            Ok(_) => return Ok(file),
            Err(error) if backup::CorruptBackup::is_cause_of(&error) => {
                tracing::warn!(%file, %error, "skipping a corrupt backup");
            }
            Err(error) => return Err(with_context(name, &error)),
        }
        names.retain(|other| *other != name);
    }
    let of = cluster.map(|cluster| format!(" of cluster {cluster:?}")).unwrap_or_default();
    Err(io::Error::new(ErrorKind::NotFound, format!("no intact scheduled backup{of} was found")))
}

/// Returns the newest of `names`, which must be sorted by [`Name::sort_key`].
///
/// A restored cluster continues the log, so its backups are later both by time and by log index. The backups of a
/// cluster that was started empty by mistake are later only by time. In that ambiguous case, the error lists the newest
/// backup of each incarnation.
fn newest_or_candidates(names: &[Name]) -> Result<Option<&Name>, Vec<&Name>> {
    let last: BTreeMap<_, _> = names.iter().map(|name| (name.incarnation, name)).collect();
    let Some(newest) = names.last() else { return Ok(None) };
    let is_earlier =
        |name: &&Name| name.cluster == newest.cluster && name.time_ms <= newest.time_ms;
    match last.values().all(is_earlier) {
        true => Ok(Some(newest)),
        false => Err(last.into_values().collect()),
    }
}

fn ambiguity_error(store: &Store, names: &[&Name]) -> io::Error {
    let mut message = "these backups belong to different clusters, or to one that was \
                       recreated. Name the one to restore:"
        .to_owned();
    for name in names {
        message += &format!("\n  {} (entry {})", store.url_of(name), name.applied);
    }
    io::Error::new(ErrorKind::InvalidInput, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(cluster: &str, incarnation: u128, applied: u64, time_ms: u64) -> Name {
        Name { cluster: cluster.into(), time_ms, incarnation, applied, node: 1 }
    }

    #[test]
    fn the_newest_is_not_guessed_among_unrelated_clusters() {
        let (wrong_clock, old) = (name("a", 1, 400, 9000), name("a", 1, 500, 20));
        let restored = name("a", 2, 510, 30);
        assert_eq!(
            newest_or_candidates(&[wrong_clock, old.clone(), restored.clone()]),
            Ok(Some(&restored))
        );
        let empty = name("a", 3, 7, 30);
        assert_eq!(newest_or_candidates(&[empty.clone(), old.clone()]), Err(vec![&old, &empty]));
        let other = name("b", 4, 510, 30);
        assert_eq!(newest_or_candidates(&[old.clone(), other.clone()]), Err(vec![&old, &other]));
    }
}
