//! Finds the backup to restore.

use std::collections::BTreeMap;
use std::io::{self, BufReader, ErrorKind};
use std::path::Path;

use url::Url;

use tallykeep_api_types::cluster::backup;
use tallykeep_runtime::background::blocking;

use crate::name::{Name, label};
use crate::store::{BackupFile, Store, about};

/// The backup that `source` means, which is a path, or a URL as in `[backups]`. If it names a file, that is the backup,
/// and it is not read. If it names a folder or a bucket, it is the newest intact scheduled backup there, of `cluster` if
/// one is given. Damaged ones are skipped with a warning.
///
/// # Errors
/// `NotFound` if there is none. `InvalidInput` if the URL is invalid, or if the place has backups of several clusters
/// and the operator must choose. Also if a backup cannot be read or has another format: an older one is no substitute
/// then.
pub async fn find(source: &Path, cluster: Option<&str>) -> io::Result<BackupFile> {
    locate(source, cluster).await.map_err(|error| about(source.display(), &error))
}

async fn locate(source: &Path, cluster: Option<&str>) -> io::Result<BackupFile> {
    let url = match source.to_str().filter(|text| text.contains("://")) {
        Some(url) => url.to_owned(),
        None if source.is_dir() => Url::from_file_path(source.canonicalize()?)
            .map_err(|()| ErrorKind::InvalidInput)?
            .into(),
        None => return Ok(BackupFile::local(source)),
    };
    let store = Store::at(&url).map_err(|why| io::Error::new(ErrorKind::InvalidInput, why))?;
    if store.folder().map_or(url.ends_with(".tar"), |path| !path.is_dir()) {
        return store.into_file().await;
    }
    let wanted = cluster.map(label);
    let is_wanted = |name: &Name| wanted.as_ref().is_none_or(|wanted| *wanted == name.cluster);
    let mut names = store.list(is_wanted).await?.verified;
    while let Some(name) = newest(&names).map_err(|all| ambiguous(&store, &all))?.cloned() {
        let file = store.file(&name).await?;
        let read = file.clone();
        match blocking(move || backup::verify(BufReader::new(read.open()?.0))).await {
            Ok(_) => return Ok(file),
            Err(error) if backup::Invalid::is_cause_of(&error) => {
                tracing::warn!(%file, %error, "skipping a damaged backup");
            }
            Err(error) => return Err(about(name, &error)),
        }
        names.retain(|other| *other != name);
    }
    let of = cluster.map(|cluster| format!(" of cluster {cluster:?}")).unwrap_or_default();
    Err(io::Error::new(ErrorKind::NotFound, format!("no intact scheduled backup{of} was found")))
}

/// The newest of `names`, which are in the order of [`Name::position`].
///
/// A restored cluster continues the log, so its backups are later both by the clock and by the log. Those of a cluster
/// that was started empty by mistake are later only by the clock. The error then has the newest of each incarnation.
fn newest(names: &[Name]) -> Result<Option<&Name>, Vec<&Name>> {
    let last: BTreeMap<_, _> = names.iter().map(|name| (name.incarnation, name)).collect();
    let Some(newest) = names.last() else { return Ok(None) };
    let is_earlier =
        |name: &&Name| name.cluster == newest.cluster && name.time_ms <= newest.time_ms;
    match last.values().all(is_earlier) {
        true => Ok(Some(newest)),
        false => Err(last.into_values().collect()),
    }
}

fn ambiguous(store: &Store, names: &[&Name]) -> io::Error {
    let mut message = "these backups are of different clusters, or of one that was started \
                       anew. Name the one to restore:"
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
        assert_eq!(newest(&[wrong_clock, old.clone(), restored.clone()]), Ok(Some(&restored)));
        let empty = name("a", 3, 7, 30);
        assert_eq!(newest(&[empty.clone(), old.clone()]), Err(vec![&old, &empty]));
        let other = name("b", 4, 510, 30);
        assert_eq!(newest(&[old.clone(), other.clone()]), Err(vec![&old, &other]));
    }
}
