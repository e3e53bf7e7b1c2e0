//! Finds the backups that a path or a URL refers to.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::path::Path;

use url::Url;

use crate::file::BackupFile;
use crate::store::{Store, with_context};

/// The backups of one incarnation, the newest first. It is never empty. Each has its creation time, in ms since the Unix
/// epoch, or 0 if the file was named directly.
type Series = Vec<(BackupFile, u64)>;

/// Resolves `source`, a path or a URL as in `[backups]`, without reading any backup. If `source` names a file, returns
/// only that file. If it names a directory or a bucket, returns the scheduled backups of each incarnation there, sorted
/// by the time of the newest.
///
/// # Errors
/// `NotFound` if there is no backup. `InvalidInput` if the URL is invalid. Also fails if the location cannot be listed.
pub async fn find(source: &Path) -> io::Result<Vec<Series>> {
    list_series(source).await.map_err(|error| with_context(source.display(), &error))
}

async fn list_series(source: &Path) -> io::Result<Vec<Series>> {
    let url = match source.to_str().filter(|text| text.contains("://")) {
        Some(url) => url.to_owned(),
        None if source.is_dir() => Url::from_file_path(source.canonicalize()?)
            .map_err(|()| ErrorKind::InvalidInput)?
            .into(),
        None => return Ok(vec![vec![(BackupFile::Path(source.to_owned()), 0)]]),
    };
    let store =
        Store::from_url(&url).map_err(|why| io::Error::new(ErrorKind::InvalidInput, why))?;
    if store.dir().map_or(url.ends_with(".tar"), |path| !path.is_dir()) {
        return Ok(vec![vec![(store.into_file(), 0)]]);
    }
    let mut all = BTreeMap::<_, Series>::new();
    for name in store.list(|_| true).await?.verified.into_iter().rev() {
        let backup = (store.file(&name), name.time_ms);
        all.entry((name.cluster, name.incarnation)).or_default().push(backup);
    }
    if all.is_empty() {
        return Err(io::Error::new(ErrorKind::NotFound, "no scheduled backup was found"));
    }
    let mut all = Vec::from_iter(all.into_values());
    all.sort_by_key(|series| series[0].1);
    Ok(all)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::name::Name;

    #[tokio::test]
    async fn backups_are_grouped_by_cluster_incarnation_and_ordered_by_raft_index() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().canonicalize().unwrap();
        assert_eq!(find(&root).await.err().unwrap().kind(), ErrorKind::NotFound);
        let create = |cluster: &str, incarnation, applied, time_ms| {
            let name = Name { cluster: cluster.into(), time_ms, incarnation, applied, node: 1 };
            let path = root.join(name.to_string());
            std::fs::write(&path, "").unwrap();
            (path.display().to_string(), time_ms)
        };
        let first = create("a", 2, 300, 10);
        let wrong_clock = create("a", 2, 400, 9000);
        let newest = create("a", 2, 500, 20);
        let later = create("a", 1, 510, 30);
        let other = create("b", 3, 7, 5);
        let describe = |series: Series| {
            Vec::from_iter(series.into_iter().map(|(file, time_ms)| (file.to_string(), time_ms)))
        };
        assert_eq!(
            Vec::from_iter(find(&root).await.unwrap().into_iter().map(describe)),
            [vec![other], vec![newest, wrong_clock, first], vec![later]]
        );
    }
}
