//! One host's connection to the shared bucket, with latency and errors.

use crate::{
    faulty::{FaultyBucket, Injector, Outcome, Request, unavailable},
    world,
};
use futures::TryStreamExt as _;
use object_store::{ObjectMeta, ObjectStore, ObjectStoreExt as _, memory::InMemory, path::Path};
use serde_json::Value;
use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, UNIX_EPOCH},
};
use tracing_mutex::parkinglot::Mutex;

#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Faults {
    /// Percentage of requests that fail. Half of the failed requests still take effect.
    pub(crate) error_percent: u64,
    pub(crate) extra_delay_ms: u64,
    /// If set, requests hang until the fault is cleared.
    pub(crate) hangs: bool,
}

#[derive(Debug, Clone, Default)]
pub(crate) struct Bucket {
    objects: Arc<InMemory>,
    /// Modification time of each object in simulated wall time. [`InMemory`] would report the real time.
    modified: Arc<Mutex<BTreeMap<Path, i64>>>,
    pub(crate) faults: Arc<Mutex<Faults>>,
}

impl Bucket {
    /// Returns another connection to the same objects, with its own faults.
    pub(crate) fn connect(&self) -> Self {
        Self {
            faults: Arc::default(),
            ..self.clone()
        }
    }

    /// Returns the client that a node uses for this connection.
    pub(crate) fn store(&self) -> Arc<dyn ObjectStore> {
        FaultyBucket::new(&self.objects, self.clone())
    }

    /// Returns the parsed `meta.json` of every block, by path.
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

    /// Asserts that deleting this block loses no data. The simulation uses no retention, so other blocks must contain
    /// this block's sources, unless all its samples were deleted.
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
}

fn is_meta(path: &Path) -> bool {
    path.filename() == Some("meta.json")
}

impl Injector for Bucket {
    async fn before(&self, request: Request<'_>) -> Outcome {
        assert!(
            !matches!(request, Request::Multipart),
            "an object is too large for the simulated bucket, which has no multipart uploads"
        );
        while self.faults.lock().hangs {
            world::sleep_ms(200..400).await;
        }
        let faults = *self.faults.lock();
        let fails = world::percent(faults.error_percent);
        world::sleep_ms(1..20 + faults.extra_delay_ms).await;
        if fails && !world::percent(50) {
            return Outcome::Failure(unavailable());
        }
        if let Request::Delete(path) = request {
            if is_meta(path) {
                self.check_block_deletion(path).await;
            }
            world::trace("object_deleted", path);
        }
        if fails { Outcome::LostResponse } else { Outcome::Success }
    }

    async fn after(&self, request: Request<'_>, took_effect: bool) {
        if took_effect && let Request::Put(path, _) | Request::CopyTo(path) = request {
            self.modified.lock().insert(path.clone(), world::now());
            world::trace("object_written", path);
        }
        let extra_delay_ms = self.faults.lock().extra_delay_ms;
        world::sleep_ms(1..20 + extra_delay_ms).await;
    }

    fn adjust(&self, object: &mut ObjectMeta) {
        let modified = self.modified.lock()[&object.location];
        object.last_modified = (UNIX_EPOCH + Duration::from_millis(modified as u64)).into();
    }
}
