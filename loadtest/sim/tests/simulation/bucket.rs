//! One host's connection to the shared bucket, with latency and errors.

use crate::world;
use futures::{
    StreamExt as _, TryStreamExt as _,
    stream::{self, BoxStream},
};
use object_store::{
    CopyOptions, Error, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta, ObjectStore,
    ObjectStoreExt as _, PutMultipartOptions, PutOptions, PutPayload, PutResult, Result, memory::InMemory, path::Path,
};
use parking_lot::Mutex;
use serde_json::Value;
use std::{
    collections::BTreeMap,
    fmt,
    sync::Arc,
    time::{Duration, UNIX_EPOCH},
};

#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Faults {
    /// Half of the failed requests take effect.
    pub(crate) error_percent: u64,
    pub(crate) extra_delay_ms: u64,
    /// Requests wait until the fault is over.
    pub(crate) hangs: bool,
}

#[derive(Debug, Clone, Default)]
pub(crate) struct Bucket {
    objects: Arc<InMemory>,
    /// In simulated wall time; [`InMemory`] uses the real one.
    modified: Arc<Mutex<BTreeMap<Path, i64>>>,
    pub(crate) faults: Arc<Mutex<Faults>>,
}

impl Bucket {
    /// A connection with faults of its own.
    pub(crate) fn connect(&self) -> Self {
        Self {
            faults: Arc::default(),
            ..self.clone()
        }
    }

    async fn call<T>(&self, request: impl Future<Output = Result<T>>) -> Result<T> {
        while self.faults.lock().hangs {
            world::sleep_ms(200..400).await;
        }
        let faults = *self.faults.lock();
        let fails = world::percent(faults.error_percent);
        world::sleep_ms(1..20 + faults.extra_delay_ms).await;
        let response = if !fails || world::percent(50) {
            Some(request.await)
        } else {
            None
        };
        world::sleep_ms(1..20 + faults.extra_delay_ms).await;
        response.filter(|_| !fails).unwrap_or_else(|| {
            Err(Error::Generic {
                store: "simulation",
                source: "503 Service Unavailable".into(),
            })
        })
    }

    /// Every `meta.json`.
    pub(crate) async fn blocks(&self) -> BTreeMap<Path, Value> {
        let listed: Vec<_> = self.objects.list(None).try_collect().await.unwrap();
        let mut blocks = BTreeMap::new();
        for object in listed.into_iter().filter(|object| is_meta(&object.location)) {
            let bytes = self.objects.get(&object.location).await.unwrap().bytes().await.unwrap();
            let meta: Value = serde_json::from_slice(&bytes).unwrap();
            blocks.insert(object.location, meta);
        }
        blocks
    }

    /// No run has a retention, so other blocks must contain the sources of this one, unless all its samples were deleted.
    async fn check_block_deletion(&self, meta: &Path) {
        let mut blocks = self.blocks().await;
        let Some(deleted) = blocks.remove(meta) else { return };
        let sources = |block: &Value| block["compaction"]["sources"].as_array().unwrap().clone();
        let resolution = |block: &Value| block["thanos"]["downsample"]["resolution"].as_u64();
        let alike = blocks
            .values()
            .filter(|block| resolution(block) <= resolution(&deleted));
        let kept = Vec::from_iter(alike.flat_map(sources));
        let is_replaced = sources(&deleted).iter().all(|source| kept.contains(source));
        let id = deleted["ulid"].as_str().unwrap();
        let is_emptied = self
            .objects
            .head(&format!("narthex-compactor/removed/{id}.json").into())
            .await
            .is_ok();
        assert!(
            is_replaced || is_emptied,
            "{meta} is deleted, but no other block has its samples"
        );
        world::trace("block_deleted", meta);
    }

    fn written(&self, path: &Path) {
        self.modified.lock().insert(path.clone(), world::now());
        world::trace("object_written", path);
    }

    fn stamp(&self, object: &mut ObjectMeta) {
        let modified = self.modified.lock()[&object.location];
        object.last_modified = (UNIX_EPOCH + Duration::from_millis(modified as u64)).into();
    }
}

fn is_meta(path: &Path) -> bool {
    path.filename() == Some("meta.json")
}

impl fmt::Display for Bucket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("s3://simulation")
    }
}

#[async_trait::async_trait]
impl ObjectStore for Bucket {
    async fn put_opts(&self, path: &Path, payload: PutPayload, options: PutOptions) -> Result<PutResult> {
        let put = async {
            let result = self.objects.put_opts(path, payload, options).await;
            result.inspect(|_| self.written(path))
        };
        self.call(put).await
    }

    async fn put_multipart_opts(&self, path: &Path, _: PutMultipartOptions) -> Result<Box<dyn MultipartUpload>> {
        panic!("{path} is too large for the simulated bucket, which has no multipart uploads");
    }

    async fn get_opts(&self, path: &Path, options: GetOptions) -> Result<GetResult> {
        let get = async {
            let mut result = self.objects.get_opts(path, options).await?;
            self.stamp(&mut result.meta);
            Ok(result)
        };
        self.call(get).await
    }

    fn delete_stream(&self, paths: BoxStream<'static, Result<Path>>) -> BoxStream<'static, Result<Path>> {
        let this = self.clone();
        let delete = move |path: Path| {
            let this = this.clone();
            async move {
                let delete = async {
                    if is_meta(&path) {
                        this.check_block_deletion(&path).await;
                    }
                    world::trace("object_deleted", &path);
                    this.objects.delete(&path).await
                };
                this.call(delete).await.map(|()| path)
            }
        };
        paths.and_then(delete).boxed()
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        let (this, prefix) = (self.clone(), prefix.cloned());
        let listed = async move {
            let list = async {
                let mut objects: Vec<_> = this.objects.list(prefix.as_ref()).try_collect().await?;
                objects.iter_mut().for_each(|object| this.stamp(object));
                Ok(stream::iter(objects).map(Ok))
            };
            this.call(list).await
        };
        stream::once(listed).try_flatten().boxed()
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        let list = async {
            let mut listed = self.objects.list_with_delimiter(prefix).await?;
            listed.objects.iter_mut().for_each(|object| self.stamp(object));
            Ok(listed)
        };
        self.call(list).await
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        let copy = async {
            let result = self.objects.copy_opts(from, to, options).await;
            result.inspect(|()| self.written(to))
        };
        self.call(copy).await
    }
}
