//! Runs one job against the bucket.
//!
//! The order of steps makes a crash harmless at any point: the result is written, verified, uploaded and read back
//! before its `meta.json` makes it visible, and only then are the inputs marked for deletion.

use super::{
    build::{Build, Relabel},
    catalog::{LiveBlock, QUARANTINE_REASON},
    error::CompactError,
    input::{Filter, Input, LocalBlock},
    plan::{Job, Kind, result_of},
    provenance::Provenance,
    settings::CompactorSettings,
};
use crate::{
    block::{BlockMeta, BlockParent, INDEX_FILE, META_FILE},
    bucket::{
        BlockDeletions, BlockListing, BucketError, DeletionRequest, NO_COMPACT_MARK_FILE, NO_DOWNSAMPLE_MARK_FILE,
        NO_QUERY_MARK_FILE, NoCompactMark, NoDownsampleMark, block_object, check_files, compare_with_file,
        delete_block, download_block, list_block, mark_for_deletion, publish_meta, record_deletions, record_removal,
        upload_data, write_mark,
    },
};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use model::{env::Env, external::rewrite_selectors, time::Timestamp};
use object_store::{ObjectStore, ObjectStoreExt as _};
use std::{
    io,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};
use tokio::sync::oneshot;
use ulid::Ulid;

/// Blocks downloaded concurrently; each holds one range in memory.
const DOWNLOADS_IN_FLIGHT: usize = 4;
const REQUESTS_IN_FLIGHT: usize = 16;

/// A job with everything it needs.
pub(super) struct JobRun<'a> {
    pub(super) env: &'a Env,
    pub(super) store: &'a dyn ObjectStore,
    pub(super) settings: &'a CompactorSettings,
    /// Empty for a manual rewrite.
    pub(super) compactor: &'a str,
    pub(super) job: &'a Job,
    pub(super) inputs: Vec<&'a LiveBlock<'a>>,
    pub(super) deletions: &'a [Arc<DeletionRequest>],
    /// The time of the plan.
    pub(super) now: Timestamp,
    pub(super) relabel: Option<Relabel>,
    pub(super) salvage: bool,
    /// Write the result locally, but change nothing in the bucket.
    pub(super) dry_run: bool,
}

/// What a job did.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub enum Outcome {
    /// It wrote this block.
    Written(Box<BlockMeta>),
    /// No sample was left to write.
    Empty,
    /// The block has nothing that was to be removed.
    Unaffected,
}

/// A directory for one job. Dropping it stops the job's thread and removes the files.
pub(super) struct Scratch {
    env: Env,
    pub(super) dir: PathBuf,
    cancelled: Arc<AtomicBool>,
}

impl Scratch {
    pub(super) fn root(settings: &CompactorSettings) -> PathBuf {
        settings.work_dir.join("jobs")
    }

    pub(super) fn new(env: &Env, settings: &CompactorSettings) -> Self {
        Self {
            env: env.clone(),
            dir: Self::root(settings).join(format!("{:016x}", env.rng.next_u64())),
            cancelled: Arc::default(),
        }
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        self.cancelled.store(true, Ordering::Relaxed);
        // The next pass removes what is left.
        let _ = self.env.fs.remove_dir(&self.dir);
    }
}

impl JobRun<'_> {
    pub(super) async fn run(self) -> Result<Outcome, CompactError> {
        let scratch = Scratch::new(self.env, self.settings);
        let listings = self.list_inputs().await?;
        let is_filter_only = self.job.kind == Kind::Rewrite && self.relabel.is_none() && !self.salvage;
        if is_filter_only && !self.is_affected(&scratch, &listings[0]).await? {
            self.record_unaffected().await?;
            return Ok(Outcome::Unaffected);
        }
        let needed = self.job.bytes.saturating_mul(2);
        let free = self.env.fs.free_space(&self.settings.work_dir)?;
        if needed > free {
            return Err(CompactError::DiskSpace { needed, free });
        }
        let downloads = self.inputs.iter().zip(&listings);
        let downloads = downloads.map(|(block, listing)| self.download(block, listing, scratch.dir.join("inputs")));
        let downloads = stream::iter(downloads.collect::<Vec<_>>()).buffered(DOWNLOADS_IN_FLIGHT);
        let build = Build {
            fs: Arc::clone(&self.env.fs),
            dir: scratch.dir.clone(),
            inputs: downloads.try_collect().await?,
            meta: self.new_meta(),
            deduplication: self
                .settings
                .deduplication
                .clone()
                .filter(|_| self.job.kind == Kind::Merge),
            relabel: self.relabel.clone(),
            salvage: self.salvage,
            cancelled: Arc::clone(&scratch.cancelled),
        };
        let written = in_background(self.env, move || build.run()).await?;
        if !self.dry_run {
            if let Some(meta) = &written {
                self.upload(meta.ulid, scratch.dir.join(meta.ulid.to_string())).await?;
            }
            self.retire_inputs(written.as_ref()).await?;
        }
        Ok(written.map_or(Outcome::Empty, |meta| Outcome::Written(Box::new(meta))))
    }

    /// Lists each input again, and fails if one is gone, marked for deletion or incomplete.
    async fn list_inputs(&self) -> Result<Vec<BlockListing>, CompactError> {
        let lists: Vec<_> = self.job.inputs.iter().map(|id| list_block(self.store, *id)).collect();
        let listings: Vec<_> = stream::iter(lists).buffered(REQUESTS_IN_FLIGHT).try_collect().await?;
        for (listing, block) in listings.iter().zip(&self.inputs) {
            let is_newly_hidden = listing.is_marked_no_query() && !block.candidate.no_query;
            if !listing.is_complete() || listing.is_marked_for_deletion() || is_newly_hidden {
                return Err(CompactError::Obsolete);
            }
            let problems = check_files(&listing.files, block.meta);
            if !problems.is_empty() && !self.salvage {
                return Err(CompactError::damaged(listing.ulid, problems.join("; ")));
            }
        }
        Ok(listings)
    }

    async fn download(
        &self,
        block: &LiveBlock<'_>,
        listing: &BlockListing,
        parent: PathBuf,
    ) -> Result<LocalBlock, CompactError> {
        let dir = parent.join(listing.ulid.to_string());
        download_block(self.store, self.env, listing, &dir).await?;
        let rules = block.pending_rules(self.settings, self.now).into_iter();
        let selectors: Vec<_> = rules.map(|rule| rule.selector.clone()).collect();
        let filter = Filter {
            deletions: BlockDeletions::new(self.deletions, block.meta)?,
            expired: rewrite_selectors(&selectors, &block.visible),
        };
        let meta = block.meta.clone();
        let visible = block.visible.clone();
        Ok(LocalBlock {
            dir,
            meta,
            visible,
            filter,
        })
    }

    /// Whether the only input has anything to remove, judged by its index.
    async fn is_affected(&self, scratch: &Scratch, listing: &BlockListing) -> Result<bool, CompactError> {
        let mut listing = listing.clone();
        listing.files.retain(|name, _| name == INDEX_FILE);
        let parent = scratch.dir.join("index");
        let block = self.download(self.inputs[0], &listing, parent.clone()).await?;
        let fs = Arc::clone(&self.env.fs);
        let is_affected = in_background(self.env, move || Input::open(&*fs, &block)?.is_affected()).await?;
        self.env.fs.remove_dir(&parent)?;
        Ok(is_affected)
    }

    /// Notes in the input's own `meta.json` that it is clean. This saves copying every block that a request covers.
    async fn record_unaffected(&self) -> Result<(), CompactError> {
        if self.dry_run {
            return Ok(());
        }
        let mut meta = self.inputs[0].meta.clone();
        let provenance = Provenance::of(&meta);
        self.record_filters(&mut meta, provenance);
        self.list_inputs().await?;
        Ok(publish_meta(self.store, &meta).await?)
    }

    fn record_filters(&self, meta: &mut BlockMeta, mut provenance: Provenance) {
        record_deletions(meta, self.deletions);
        let due = self
            .settings
            .retention
            .due_rules(&self.inputs[0].tenant, meta.max_time, self.now);
        provenance
            .retention_applied
            .extend(due.iter().map(|rule| rule.fingerprint()));
        provenance.store(meta);
    }

    fn new_meta(&self) -> BlockMeta {
        // Whoever looks for the successor of a block only reads blocks with later ids.
        let newest = self.job.inputs.iter().map(Ulid::timestamp_ms).max().unwrap_or(0);
        let time = u64::try_from(self.env.clock.now()).unwrap_or(0).max(newest);
        let random = u128::from(self.env.rng.next_u64()) << 64 | u128::from(self.env.rng.next_u64());
        let candidates: Vec<_> = self.inputs.iter().map(|block| &block.candidate).collect();
        let result = result_of(self.job, &candidates, Ulid::from_parts(time, random));
        let replica_labels = match self.job.kind {
            Kind::Merge => self.settings.replica_labels(),
            Kind::Downsample(_) | Kind::Rewrite => &[],
        };
        let meta = BlockMeta::new(result.ulid, result.min_time, result.max_time);
        let mut meta = self.inputs[0].stream(replica_labels).label(meta);
        meta.compaction.level = result.level;
        meta.compaction.sources = result.sources;
        let parent = |block: &&LiveBlock<'_>| BlockParent {
            ulid: block.meta.ulid,
            min_time: block.meta.min_time,
            max_time: block.meta.max_time,
        };
        meta.compaction.parents = self.inputs.iter().map(parent).collect();
        let thanos = meta.thanos.get_or_insert_default();
        thanos.downsample.resolution = result.resolution;
        if self.compactor.is_empty() && thanos.source == "compactor" {
            thanos.source = if self.salvage {
                "bucket.repair"
            } else {
                "bucket.rewrite"
            }
            .to_owned();
        }
        let provenance = Provenance {
            compactor: self.compactor.to_owned(),
            ..Provenance::default()
        };
        self.record_filters(&mut meta, provenance);
        meta
    }

    async fn upload(&self, ulid: Ulid, dir: PathBuf) -> Result<(), CompactError> {
        match self.stage(ulid, dir).await {
            // A failed put may still have succeeded, so nothing may be removed after this point.
            Ok(meta) => Ok(publish_meta(self.store, &meta).await?),
            Err(error) => {
                // If this fails too, the partial upload is removed when it is old.
                let _ = delete_block(self.store, ulid).await;
                Err(error)
            }
        }
    }

    /// Uploads everything except `meta.json`, reads it back, and checks that the inputs are still wanted.
    async fn stage(&self, ulid: Ulid, dir: PathBuf) -> Result<BlockMeta, CompactError> {
        let fs = &*self.env.fs;
        let meta = upload_data(self.store, fs, &dir, self.env.clock.now()).await?;
        let files = meta.thanos.iter().flat_map(|thanos| &thanos.files);
        let names: Vec<&str> = files
            .map(|file| &*file.rel_path)
            .filter(|name| *name != META_FILE)
            .collect();
        for name in names {
            compare_with_file(self.store, fs, &block_object(ulid, name), &dir.join(name)).await?;
        }
        if self.job.kind == Kind::Rewrite {
            let input = &self.inputs[0].candidate;
            let marks = [
                (NO_COMPACT_MARK_FILE, input.no_compact && !input.quarantined),
                (NO_DOWNSAMPLE_MARK_FILE, input.no_downsample),
                (NO_QUERY_MARK_FILE, input.no_query),
            ];
            for (name, is_set) in marks {
                if is_set {
                    copy_mark(self.store, input.ulid, ulid, name).await?;
                }
            }
        }
        self.list_inputs().await?;
        Ok(meta)
    }

    async fn retire_inputs(&self, result: Option<&BlockMeta>) -> Result<(), BucketError> {
        let now = self.env.clock.now() / 1000;
        let details = match (self.job.kind, result) {
            (Kind::Downsample(_), Some(_)) => return Ok(()),
            (Kind::Downsample(_), None) => {
                let mark = NoDownsampleMark {
                    id: self.job.inputs[0],
                    version: 1,
                    details: "the block has no sample that can be downsampled".to_owned(),
                    no_downsample_time: now,
                    reason: "empty".to_owned(),
                };
                return write_mark(self.store, mark.id, &mark).await;
            }
            (_, Some(result)) => format!("replaced by {}", result.ulid),
            (_, None) => {
                for input in self.inputs.iter().filter(|input| input.candidate.resolution == 0) {
                    record_removal(self.store, input.meta.ulid, &input.candidate.sources).await?;
                }
                "no sample is left".to_owned()
            }
        };
        // One deletion time for all, so that readers drop the copies of a sample together.
        let marks = self
            .job
            .inputs
            .iter()
            .map(|id| mark_for_deletion(self.store, *id, &details, now));
        let marks = stream::iter(marks.collect::<Vec<_>>()).buffer_unordered(REQUESTS_IN_FLIGHT);
        marks.try_collect().await
    }
}

/// Excludes a damaged block from compaction and downsampling. Readers keep serving what they can of it.
pub(super) async fn quarantine(
    store: &dyn ObjectStore,
    ulid: Ulid,
    reason: &str,
    now: Timestamp,
) -> Result<(), BucketError> {
    let mark = NoCompactMark {
        id: ulid,
        version: 1,
        details: reason.to_owned(),
        no_compact_time: now / 1000,
        reason: QUARANTINE_REASON.to_owned(),
    };
    write_mark(store, ulid, &mark).await?;
    tracing::error!(block = %ulid, reason, "block quarantined; run `narthex tools bucket verify --repair`");
    Ok(())
}

async fn copy_mark(store: &dyn ObjectStore, from: Ulid, to: Ulid, name: &str) -> Result<(), BucketError> {
    let copy = async {
        let bytes = store.get(&block_object(from, name)).await?.bytes().await?;
        let mut mark: serde_json::Map<_, _> = serde_json::from_slice(&bytes).unwrap_or_default();
        mark.insert("id".to_owned(), to.to_string().into());
        let json = serde_json::Value::Object(mark).to_string();
        store.put(&block_object(to, name), json.into()).await.map(drop)
    };
    copy.await
        .map_err(BucketError::store(format!("copy {name} of block {from}")))
}

/// Runs `work` on a low-priority thread.
pub(super) async fn in_background<T: Send + 'static>(
    env: &Env,
    work: impl FnOnce() -> Result<T, CompactError> + Send + 'static,
) -> Result<T, CompactError> {
    let (sender, receiver) = oneshot::channel();
    env.spawn
        .background("compact", Box::new(move || drop(sender.send(work()))))
        .await;
    receiver
        .await
        .map_err(|_| io::Error::other("the compaction thread ended early"))?
}
