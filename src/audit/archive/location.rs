//! The URL of a directory or a bucket, for the archive and for backups.

use std::path::PathBuf;
use std::sync::Arc;

use object_store::ObjectStore;
use object_store::aws::AmazonS3;
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use url::Url;

use super::bucket::Bucket;

/// A local directory, or a prefix in a bucket.
#[derive(Clone)]
pub struct Location {
    /// The bucket, or the whole file system.
    pub store: Arc<dyn ObjectStore>,
    /// The path prefix of the files in `store`.
    pub prefix: Path,
    /// The local directory, or `None` for a bucket.
    pub dir: Option<PathBuf>,
    /// A client that lists `store` in pages, if that is a bucket.
    pub bucket: Option<Arc<AmazonS3>>,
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
        let unusable = |error: object_store::Error| format!("{url:?} cannot be used: {error}");
        let prefix = Path::from_url_path(parsed.path()).map_err(|error| unusable(error.into()))?;
        if parsed.scheme() == "file" {
            // The cluster may delete an entry once it is archived, so the file must survive a power failure.
            let store = Arc::new(LocalFileSystem::new().with_fsync(true));
            return Ok(Self { store, prefix, dir: parsed.to_file_path().ok(), bucket: None });
        }
        check_endpoint(|name| std::env::var(name).ok())?;
        tallykeep_tls::install_provider();
        let bucket = Arc::new(Bucket::open(url).map_err(unusable)?);
        Ok(Self { bucket: Some(bucket.plain.clone()), store: bucket, prefix, dir: None })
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
