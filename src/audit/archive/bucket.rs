//! A bucket on any S3 server.
//!
//! AWS rejects an upload without a checksum if the bucket has Object Lock, and some other servers reject an upload with
//! one. So uploads have a checksum until the server rejects it. The header is signed, so each way has its own client.

use std::sync::Arc;

use async_trait::async_trait;
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey, Checksum};
use object_store::path::Path;
use object_store::{
    CopyOptions, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta, ObjectStore,
    PutMultipartOptions, PutOptions, PutPayload, PutResult, Result,
};

use super::transport::{Connector, build_client_options};

#[derive(Debug, derive_more::Display)]
#[display("{plain}")]
pub(super) struct Bucket {
    /// The client that sends no checksums.
    pub plain: Arc<AmazonS3>,
    with_checksums: Arc<AmazonS3>,
    connector: Connector,
}

impl Bucket {
    /// Creates a client for the bucket in `url`, with the `AWS_` variables of the environment. Does not connect.
    pub fn open(url: &str) -> Result<Self> {
        let connector = Connector::default();
        let mut builder = AmazonS3Builder::new()
            .with_url(url)
            .with_client_options(build_client_options())
            .with_http_connector(connector.clone())
            // Not every server has this call, and files are deleted one at a time anyway.
            .with_disable_bulk_delete(true);
        let mut checksum = Checksum::SHA256.to_string();
        for (name, value) in std::env::vars().filter(|(name, _)| name.starts_with("AWS_")) {
            match name.to_ascii_lowercase().parse() {
                Ok(AmazonS3ConfigKey::Checksum) => checksum = value.to_ascii_lowercase(),
                Ok(key) => builder = builder.with_config(key, value),
                Err(_) => {}
            }
        }
        let plain = Arc::new(builder.clone().build()?);
        let with_checksums = match checksum.as_str() {
            "" | "none" => plain.clone(),
            _ => {
                let builder = builder.with_credentials(plain.credentials().clone());
                Arc::new(builder.with_config(AmazonS3ConfigKey::Checksum, checksum).build()?)
            }
        };
        Ok(Self { plain, with_checksums, connector })
    }

    /// Calls `send` with the client that the server is believed to accept, and with the other if it rejects that one.
    async fn upload<'a, T>(
        &'a self,
        send: impl Fn(&'a AmazonS3) -> BoxFuture<'a, Result<T>>,
    ) -> Result<T> {
        let (first, second) = (&self.with_checksums, &self.plain);
        let refuses_checksums = self.connector.refuses_checksums();
        let (first, second) = if refuses_checksums { (second, first) } else { (first, second) };
        match send(first).await {
            Err(_) if self.connector.refuses_checksums() != refuses_checksums => {}
            result => return result,
        }
        send(second).await
    }
}

#[async_trait]
impl ObjectStore for Bucket {
    async fn put_opts(
        &self,
        path: &Path,
        payload: PutPayload,
        options: PutOptions,
    ) -> Result<PutResult> {
        self.upload(|client| client.put_opts(path, payload.clone(), options.clone())).await
    }

    async fn put_multipart_opts(
        &self,
        path: &Path,
        options: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        self.upload(|client| client.put_multipart_opts(path, options.clone())).await
    }

    async fn get_opts(&self, path: &Path, options: GetOptions) -> Result<GetResult> {
        self.plain.get_opts(path, options).await
    }

    fn delete_stream(
        &self,
        paths: BoxStream<'static, Result<Path>>,
    ) -> BoxStream<'static, Result<Path>> {
        self.plain.delete_stream(paths)
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        self.plain.list(prefix)
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        self.plain.list_with_delimiter(prefix).await
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        self.plain.copy_opts(from, to, options).await
    }
}
