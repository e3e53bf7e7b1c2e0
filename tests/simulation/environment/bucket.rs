//! The archive's object store. It loses and damages files: while they are written, or at any time later.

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
use rand::Rng;
use rand::rngs::StdRng;
use rand::seq::IteratorRandom;

use crate::environment::outside::{Route, Service};
use crate::environment::world::{World, lock};
use crate::invariants::archived;

#[derive(Default)]
pub struct Bucket {
    store: Arc<InMemory>,
    /// Until when writes are acknowledged although their files are lost or damaged, in the time of the simulation.
    careless_until: Duration,
    /// The files that a node has read.
    read: BTreeSet<Path>,
    /// The files that a fault has damaged, unless they were replaced since.
    damaged: BTreeSet<Path>,
}

/// The result of a call to [`InMemory`], which never waits.
fn at_once<T>(call: impl Future<Output = Result<T>>) -> T {
    call.now_or_never().expect("it does not wait").expect("it does not fail")
}

impl Bucket {
    pub fn files(&self) -> BTreeMap<Path, Bytes> {
        let listed: Vec<ObjectMeta> = at_once(self.store.list(None).try_collect());
        let bytes = |path: &Path| at_once(at_once(self.store.get(path)).bytes());
        listed.into_iter().map(|file| (file.location.clone(), bytes(&file.location))).collect()
    }

    /// Removes all files, and excuses nothing.
    pub fn clear(&mut self) {
        self.store = Arc::default();
    }

    /// Removes a file, cuts it, or flips one of its bits.
    fn spoil(&mut self, world: &World, path: &Path, bytes: &Bytes, rng: &mut StdRng) {
        // Behind gzip's header, which has bytes that mean nothing.
        let (mut bytes, place) = (bytes.to_vec(), rng.random_range(10..bytes.len().max(11)));
        match rng.random_range(0..3) {
            0 if place < bytes.len() => bytes[place] ^= 1,
            1 => bytes.truncate(place),
            _ => {
                world.fault("lost archive file", format_args!("{path}"));
                return at_once(self.store.delete(path));
            }
        }
        world.fault("damaged archive file", format_args!("{path}"));
        at_once(self.store.put(path, bytes.into()));
        self.damaged.insert(path.clone());
    }
}

/// Spoils one file now, or those that are written while the fault `lasts`.
pub fn harm(world: &World, rng: &mut StdRng, lasts: Duration) {
    let mut bucket = lock(&world.bucket);
    match bucket.files().into_iter().choose(rng).filter(|_| rng.random()) {
        Some((path, bytes)) => {
            if bucket.read.contains(&path) {
                archived::excuse(world, &bytes);
            }
            bucket.spoil(world, &path, &bytes, rng);
        }
        None => bucket.careless_until = world.now() + lasts,
    }
}

/// Ends the faults. An operator removes the damaged files that the nodes have not replaced.
pub fn mend(world: &World) {
    let mut bucket = lock(&world.bucket);
    bucket.careless_until = Duration::ZERO;
    for path in std::mem::take(&mut bucket.damaged) {
        at_once(bucket.store.delete(&path));
    }
}

/// The bucket, as a process reaches it.
#[derive(Clone)]
pub struct Client(pub Route);

impl Client {
    async fn call<T>(&self, serve: impl Future<Output = Result<T>>) -> Result<T> {
        let answer = self.0.call(Service::Bucket, serve).await;
        answer.map_err(|error| Error::Generic { store: "bucket", source: error.into() })?
    }

    fn store(&self) -> Arc<InMemory> {
        lock(&self.0.world.bucket).store.clone()
    }

    fn put(&self, path: &Path, bytes: Bytes) -> PutResult {
        let world = &self.0.world;
        let mut bucket = lock(&world.bucket);
        world.note(format_args!("the bucket gets {path}"));
        if world.planted.keeps_old_versions
            && let Some(old) = bucket.files().remove(path)
        {
            at_once(bucket.store.put(&Path::from(format!("versions/{path}")), old.into()));
        }
        let result = at_once(bucket.store.put(path, bytes.clone().into()));
        bucket.damaged.remove(path);
        if world.now() < bucket.careless_until {
            // It takes the place of a file on which a node has relied.
            if bucket.read.contains(path) {
                archived::excuse(world, &bytes);
            }
            bucket.spoil(world, path, &bytes, &mut world.fork_rng());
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
        unreachable!("no file of a simulation is that large")
    }

    fn list(&self, _: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        unreachable!("nodes list one folder at a time")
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
