//! The URL of a directory or a bucket, for the archive and for backups.

use std::path::PathBuf;
use std::sync::Arc;

use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{ObjectStore, parse_url_opts};
use url::Url;

/// A local directory, or a prefix in a bucket.
#[derive(Clone)]
pub struct Location {
    /// The bucket, or the whole file system.
    pub store: Arc<dyn ObjectStore>,
    /// The path prefix of the files in `store`.
    pub prefix: Path,
    /// The local directory, or `None` for a bucket.
    pub dir: Option<PathBuf>,
}

impl Location {
    /// Parses `file:///directory` or `s3://bucket/prefix`. The credentials for a bucket, and its region or endpoint, come from
    /// the environment: `AWS_ACCESS_KEY_ID` and others.
    ///
    /// # Errors
    /// If the URL or the environment is invalid.
    pub fn parse(url: &str) -> Result<Self, String> {
        let parsed = Url::parse(url).map_err(|error| format!("{url:?} is not a URL: {error}"))?;
        // Other schemes, such as `memory:`, are not durable. Anyone who can read the settings sees the URL.
        let is_known = url.starts_with("file:///") || url.starts_with("s3://");
        let has_more = parsed.authority().contains('@') || url.contains(['?', '#']);
        if !is_known || has_more {
            return Err(
                "expected file:///directory or s3://bucket/prefix, without credentials".into()
            );
        }
        tallykeep_tls::install_provider();
        let environment = std::env::vars().filter(|(name, _)| name.starts_with("AWS_"));
        let environment = environment.map(|(name, value)| (name.to_ascii_lowercase(), value));
        // AWS rejects an upload without a checksum if the bucket has Object Lock.
        let checksum = [("aws_checksum_algorithm".to_owned(), "sha256".to_owned())];
        let (store, prefix) = parse_url_opts(&parsed, checksum.into_iter().chain(environment))
            .map_err(|error| format!("{url:?} cannot be used: {error}"))?;
        let store: Arc<dyn ObjectStore> = match parsed.scheme() {
            // The cluster may delete an entry once it is archived, so the file must survive a power failure.
            "file" => Arc::new(LocalFileSystem::new().with_fsync(true)),
            _ => store.into(),
        };
        let dir = parsed.to_file_path().ok().filter(|_| parsed.scheme() == "file");
        Ok(Self { store, prefix, dir })
    }
}
