//! A simulated object store for the audit log archive. Faults can lose or corrupt a file, either during its upload or
//! at any later time.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::stream::BoxStream;
use futures_util::{FutureExt, StreamExt, TryStreamExt};
use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::{
    CopyOptions, Error, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta,
    ObjectStore, ObjectStoreExt, PutMultipartOptions, PutOptions, PutPayload, PutResult, Result,
};
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IteratorRandom;

use crate::environment::outside::{Route, Service};
use crate::environment::world::{World, lock};
use crate::invariants::archived;

#[derive(Default)]
pub struct Bucket {
    store: Arc<InMemory>,
    /// Until this simulation time, every upload reports success but loses or corrupts its file.
    lossy_until: Duration,
    /// The files that a node has read back after uploading them. Such a file may be the only copy of its audit entries.
    read: BTreeSet<Path>,
    /// The files that are currently corrupt.
    corrupt: BTreeSet<Path>,
}

/// Returns the result of a call to [`InMemory`], whose futures are always ready.
fn expect_ready<T>(call: impl Future<Output = Result<T>>) -> T {
    call.now_or_never().expect("the future is ready").expect("the in-memory store never fails")
}

impl Bucket {
    pub fn files(&self) -> BTreeMap<Path, Bytes> {
        let listed: Vec<ObjectMeta> = expect_ready(self.store.list(None).try_collect());
        let bytes = |path: &Path| expect_ready(expect_ready(self.store.get(path)).bytes());
        listed.into_iter().map(|file| (file.location.clone(), bytes(&file.location))).collect()
    }

    /// Removes all files. A test uses this to show that `invariants/archived.rs` detects lost audit entries.
    pub fn clear(&mut self) {
        self.store = Arc::default();
    }

    /// Deletes a file, truncates it, or flips one of its bits.
    fn corrupt_file(&mut self, world: &World, path: &Path, bytes: &Bytes, rng: &mut StdRng) {
        // Skip the gzip header, because corruption of some of its bytes has no effect.
        let (mut bytes, offset) = (bytes.to_vec(), rng.random_range(10..bytes.len().max(11)));
        match rng.random_range(0..3) {
            0 if offset < bytes.len() => bytes[offset] ^= 1,
            1 => bytes.truncate(offset),
            _ => {
                world.record_fault("lost archive file", format_args!("{path}"));
                return expect_ready(self.store.delete(path));
            }
        }
        world.record_fault("corrupt archive file", format_args!("{path}"));
        expect_ready(self.store.put(path, bytes.into()));
        self.corrupt.insert(path.clone());
    }
}

/// Either corrupts one existing file, or corrupts every upload for the next `duration`.
pub fn inject_fault(world: &World, rng: &mut StdRng, duration: Duration) {
    let mut bucket = lock(&world.bucket);
    match bucket.files().into_iter().choose(rng).filter(|_| rng.random()) {
        Some((path, bytes)) => {
            if bucket.read.contains(&path) {
                archived::allow_loss(world, &bytes);
            }
            bucket.corrupt_file(world, &path, &bytes, rng);
        }
        None => bucket.lossy_until = world.now() + duration,
    }
}

/// Ends the upload fault, and deletes all corrupt files, as an operator would.
pub fn heal(world: &World) {
    let mut bucket = lock(&world.bucket);
    bucket.lossy_until = Duration::ZERO;
    for path in std::mem::take(&mut bucket.corrupt) {
        expect_ready(bucket.store.delete(&path));
    }
}

/// One process's client for the bucket.
#[derive(Clone)]
pub struct Client(pub Route);

impl Client {
    async fn call<T>(&self, serve: impl Future<Output = Result<T>>) -> Result<T> {
        let response = self.0.call(Service::Bucket, serve).await;
        response.map_err(|error| Error::Generic { store: "bucket", source: error.into() })?
    }

    fn store(&self) -> Arc<InMemory> {
        lock(&self.0.world.bucket).store.clone()
    }

    fn put(&self, path: &Path, bytes: Bytes) -> PutResult {
        let world = &self.0.world;
        let mut bucket = lock(&world.bucket);
        world.record_event(format_args!("the bucket stores {path}"));
        if world.planted.keeps_old_versions
            && let Some(old) = bucket.files().remove(path)
        {
            expect_ready(bucket.store.put(&Path::from(format!("versions/{path}")), old.into()));
        }
        let result = expect_ready(bucket.store.put(path, bytes.clone().into()));
        bucket.corrupt.remove(path);
        if world.now() < bucket.lossy_until {
            // If a node has already read this file back, the cluster may have deleted its own copy of the entries. The
            // cluster is then not to blame for losing them.
            if bucket.read.contains(path) {
                archived::allow_loss(world, &bytes);
            }
            bucket.corrupt_file(world, path, &bytes, &mut world.fork_rng());
        }
        result
    }
}

#[async_trait]
impl ObjectStore for Client {
    async fn put_opts(&self, path: &Path, payload: PutPayload, _: PutOptions) -> Result<PutResult> {
        self.call(async { Ok(self.put(path, payload.into())) }).await
    }

    async fn get_opts(&self, path: &Path, options: GetOptions) -> Result<GetResult> {
        self.call(async {
            lock(&self.0.world.bucket).read.insert(path.clone());
            self.store().get_opts(path, options).await
        })
        .await
    }

    fn delete_stream(
        &self,
        paths: BoxStream<'static, Result<Path>>,
    ) -> BoxStream<'static, Result<Path>> {
        let client = self.clone();
        let delete = move |path: Path| {
            let client = client.clone();
            async move { client.call(client.store().delete(&path)).await.map(|()| path) }
        };
        paths.and_then(delete).boxed()
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        self.call(self.store().list_with_delimiter(prefix)).await
    }

    async fn put_multipart_opts(
        &self,
        _: &Path,
        _: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        unreachable!("no simulated file is large enough for a multipart upload")
    }

    fn list(&self, _: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        unreachable!("nodes list one directory at a time")
    }

    async fn copy_opts(&self, _: &Path, _: &Path, _: CopyOptions) -> Result<()> {
        unreachable!("nodes copy no file")
    }
}

impl fmt::Display for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a simulated bucket")
    }
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}
