//! Lets several compactors share one large job that writes a columnar block.
//!
//! The job's series are divided into portions. The holder of the job's lease builds them from the first on. Any other
//! compactor builds them from the last on, and stages each in the bucket as a block that no reader sees. The holder joins
//! the portions' shards. It can build any portion itself, so it depends on no helper.

use super::{
    background::in_background,
    build::{Build, Share, read_all},
    error::CompactError,
    input::LocalBlock,
    lease::Leases,
};
use crate::bucket::{
    BucketError, ObjectStore, PORTIONS_DIR, delete_object, download_block, list_blocks, read_meta, upload_block,
};
use futures::TryStreamExt as _;
use model::{env::Env, time::Timestamp};
use object_store::{ObjectMeta, ObjectStoreExt as _, path::Path, prefix::PrefixStore};
use std::{sync::Arc, time::Duration};

/// The object by which a compactor tells helpers that a portion needs no more work.
const DONE_FILE: &str = "done";

const PORTIONS_MAX: u64 = 32;

/// The least size of a portion, in shards.
const PORTION_SHARDS: u64 = 2;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// How long the holder of a job waits for helpers before it builds their portions itself.
const HELPER_TIMEOUT: Duration = Duration::from_secs(15 * 60);

/// The number of portions for a job whose largest input has `series` series.
pub(super) fn portion_count(series: u64, shard_series: usize) -> usize {
    (series / PORTION_SHARDS / shard_series.max(1) as u64).clamp(1, PORTIONS_MAX) as usize
}

/// The portions of one job.
pub(super) struct Portions<'a> {
    pub(super) env: &'a Env,
    pub(super) leases: &'a Leases,
    /// Identifies everything that decides the content of the portions. It starts with the ULID of an input.
    pub(super) job: String,
    pub(super) count: usize,
}

impl Portions<'_> {
    fn name(&self, portion: usize) -> String {
        format!("{}-{portion}", self.job)
    }

    fn staging(&self, portion: usize) -> impl ObjectStore {
        PrefixStore::new(
            Arc::clone(&self.leases.store),
            format!("{PORTIONS_DIR}/{}/{portion}", self.job),
        )
    }

    async fn is_done(&self, portion: usize) -> bool {
        self.staging(portion).head(&DONE_FILE.into()).await.is_ok()
    }

    async fn set_done(&self, portion: usize) -> Result<(), BucketError> {
        let written = self.staging(portion).put(&DONE_FILE.into(), "1".into()).await;
        written
            .map(drop)
            .map_err(BucketError::store("record a portion of a job as done"))
    }

    /// Whether a helper would find something to do.
    pub(super) async fn need_help(&self) -> bool {
        for portion in (1..self.count).rev() {
            if !self.is_done(portion).await {
                return true;
            }
        }
        false
    }

    async fn build(&self, whole: &Build, portion: usize) -> Result<Option<LocalBlock>, CompactError> {
        let dir = whole.dir.join(format!("portion-{:016x}", self.env.rng.next_u64()));
        self.env.fs.create_dir(&dir)?;
        let build = Build {
            dir: dir.clone(),
            share: Share::Portion(portion, self.count),
            ..whole.clone()
        };
        let written = in_background(self.env, move || build.run()).await?;
        Ok(written.map(|meta| LocalBlock::unfiltered(dir.join(meta.ulid.to_string()), meta)))
    }

    /// Builds and stages the portions that no other compactor has begun.
    pub(super) async fn help(&self, whole: &Build) -> Result<(), CompactError> {
        for portion in (1..self.count).rev() {
            let stage = async {
                if self.is_done(portion).await {
                    return Ok(false);
                }
                if let Some(block) = self.build(whole, portion).await? {
                    upload_block(&self.staging(portion), &*self.env.fs, &block.dir, self.env.clock.now()).await?;
                    self.env.fs.remove_dir(&block.dir)?;
                }
                self.set_done(portion).await?;
                Ok::<_, CompactError>(true)
            };
            if self.leases.holding(&self.name(portion), Box::pin(stage)).await? == Some(true) {
                tracing::info!(job = self.job, portion, "built a portion of another compactor's job");
            }
        }
        Ok(())
    }

    /// Downloads and verifies a portion, if a helper has staged it.
    async fn fetch(&self, whole: &Build, portion: usize) -> Result<Option<LocalBlock>, CompactError> {
        let staging = self.staging(portion);
        let Some(listing) = list_blocks(&staging)
            .await?
            .into_values()
            .find(|block| block.is_complete())
        else {
            return Ok(None);
        };
        let dir = whole.dir.join(format!("portion-{:016x}", self.env.rng.next_u64()));
        download_block(&staging, self.env, &listing, &dir).await?;
        let (fs, block) = (
            Arc::clone(&self.env.fs),
            LocalBlock::unfiltered(dir, read_meta(&staging, listing.ulid).await?),
        );
        in_background(self.env, move || {
            read_all(&*fs, &block, |_| Ok(())).map(|_| Some(block))
        })
        .await
    }

    async fn fetch_or_build(&self, whole: &Build, portion: usize) -> Result<Option<LocalBlock>, CompactError> {
        match self.fetch(whole, portion).await {
            Ok(Some(block)) => return Ok(Some(block)),
            Ok(None) => {}
            Err(error) => {
                tracing::warn!(%error, "cannot use a portion that another compactor built; building it again")
            }
        }
        self.set_done(portion).await?;
        self.build(whole, portion).await
    }

    /// Returns all portions that have samples, in order.
    pub(super) async fn collect(&self, whole: &Build) -> Result<Vec<LocalBlock>, CompactError> {
        let (mut blocks, mut waited) = (vec![None; self.count], Duration::ZERO);
        loop {
            for (portion, block) in blocks.iter_mut().enumerate() {
                let get = Box::pin(self.fetch_or_build(whole, portion));
                match block {
                    Some(_) => {}
                    None if waited >= HELPER_TIMEOUT => *block = Some(get.await?),
                    None => *block = self.leases.holding(&self.name(portion), get).await?,
                }
            }
            if blocks.iter().all(Option::is_some) {
                return Ok(blocks.into_iter().flatten().flatten().collect());
            }
            self.env.clock.sleep(POLL_INTERVAL).await;
            waited += POLL_INTERVAL;
        }
    }
}

/// How long a staged portion is kept although the job's input still exists.
const STAGED_MS_MAX: i64 = 24 * 3_600_000;

/// Deletes the staged portions that are old, or whose job's input `is_gone`.
pub(super) async fn prune(
    store: &dyn ObjectStore,
    now: Timestamp,
    is_gone: impl Fn(ulid::Ulid) -> bool,
) -> Result<(), BucketError> {
    let listed: Result<Vec<ObjectMeta>, _> = store.list(Some(&Path::from(PORTIONS_DIR))).try_collect().await;
    for object in listed.map_err(BucketError::store("list the staged portions of jobs"))? {
        let input = object.location.as_ref()[PORTIONS_DIR.len()..]
            .split(['/', '-'])
            .find_map(|part| part.parse().ok());
        if input.is_some_and(&is_gone) || now.saturating_sub(object.last_modified.timestamp_millis()) > STAGED_MS_MAX {
            delete_object(store, &object.location).await?;
        }
    }
    Ok(())
}
