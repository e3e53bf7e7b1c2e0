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
        if parsed.scheme() == "s3" {
            check_endpoint(|name| std::env::var(name).ok())?;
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
        let dir = if parsed.scheme() == "file" { parsed.to_file_path().ok() } else { None };
        Ok(Self { store, prefix, dir })
    }
}

/// Rejects an endpoint with plain HTTP unless that is allowed, because each request would fail with only "builder error".
/// `var` reads an environment variable.
fn check_endpoint(var: impl Fn(&str) -> Option<String>) -> Result<(), String> {
    let endpoint =
        ["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"].into_iter().find_map(&var);
    let allow = var("AWS_ALLOW_HTTP").unwrap_or_default().to_ascii_lowercase();
    let is_allowed = ["true", "1", "on", "yes", "y"].contains(&&*allow);
    if endpoint.is_some_and(|url| url.starts_with("http://")) && !is_allowed {
        return Err("the S3 endpoint uses plain HTTP: use HTTPS, or set AWS_ALLOW_HTTP=true".into());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_plain_http_endpoint_requires_aws_allow_http() {
        let check = |environment: &[(&str, &str)]| {
            check_endpoint(|name| Some(environment.iter().find(|it| it.0 == name)?.1.to_owned()))
        };
        let plain = ("AWS_ENDPOINT", "http://minio:9000");
        assert!(check(&[plain]).unwrap_err().contains("AWS_ALLOW_HTTP=true"));
        assert!(check(&[plain, ("AWS_ALLOW_HTTP", "false")]).is_err());
        assert_eq!(check(&[plain, ("AWS_ALLOW_HTTP", "True")]), Ok(()));
        assert_eq!(check(&[plain, ("AWS_ENDPOINT_URL_S3", "https://minio:9000")]), Ok(()));
        assert_eq!(check(&[]), Ok(()));
    }
}
