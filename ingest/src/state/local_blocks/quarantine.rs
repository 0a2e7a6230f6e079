//! The directory of local blocks that cannot be used.
//!
//! A block that was the only copy of its samples gets the file `ULID.lost`. Reads of its time range carry a warning until
//! the operator removes the block. If only some chunks are lost, the file lists their time ranges as JSON pairs.

use model::{
    env::Fs,
    error::Warning,
    tenant::Tenant,
    time::{TimeRange, Timestamp},
};
use prometheus_client::metrics::gauge::Gauge;
use std::{
    collections::BTreeMap,
    io,
    path::{Path, PathBuf},
    sync::Arc,
};
use storage::{
    block::{BlockMeta, META_FILE},
    file,
    file::if_exists,
};
use tracing_mutex::parkinglot::RwLock;
use ulid::Ulid;

const QUARANTINE_DIR: &str = "quarantine";

/// The first and the last timestamp of lost samples.
type Span = (Timestamp, Timestamp);

/// The tenant and time ranges of the samples that were lost with one quarantined block.
struct Loss {
    /// The block's tenant, or `None` if it is unknown.
    tenant: Option<Tenant>,
    ranges: Vec<TimeRange>,
}

impl Loss {
    /// Describes the loss of `spans` of a block. If `spans` is empty, the whole block counts as lost.
    fn new(ulid: Ulid, meta: Option<&BlockMeta>, spans: &[Span]) -> Self {
        let written = Timestamp::try_from(ulid.timestamp_ms()).unwrap_or(Timestamp::MAX);
        let range = meta.map(|meta| TimeRange::new(meta.min_time, meta.max_time.saturating_sub(1)));
        Self {
            tenant: meta.and_then(super::tenant_of),
            ranges: match spans {
                [] => vec![range.unwrap_or(TimeRange::new(Timestamp::MIN, written))],
                spans => spans.iter().map(|(min, max)| TimeRange::new(*min, *max)).collect(),
            },
        }
    }
}

pub(crate) struct Quarantine {
    fs: Arc<dyn Fs>,
    /// The directory of the usable blocks.
    parent: PathBuf,
    dir: PathBuf,
    count: Gauge,
    lost: RwLock<BTreeMap<Ulid, Loss>>,
}

impl Quarantine {
    pub(super) fn open(fs: Arc<dyn Fs>, parent: &Path, count: Gauge) -> io::Result<Self> {
        let this = Self {
            fs,
            parent: parent.to_owned(),
            dir: parent.join(QUARANTINE_DIR),
            count,
            lost: RwLock::default(),
        };
        let blocks = this.blocks()?;
        this.count.set(blocks.len() as i64);
        for ulid in blocks {
            this.load(ulid);
        }
        Ok(this)
    }

    /// Loads the loss that an earlier process recorded for a block, and returns whether there is one.
    pub(super) fn load(&self, ulid: Ulid) -> bool {
        let is_marked = self.fs.size(&self.marker(ulid)).is_ok();
        if is_marked {
            let text = self.fs.read(&self.marker(ulid)).unwrap_or_default();
            let spans: Vec<Span> = serde_json::from_slice(&text).unwrap_or_default();
            let loss = Loss::new(ulid, self.meta(ulid).as_ref(), &spans);
            self.lost.write().insert(ulid, loss);
        }
        is_marked
    }

    fn marker(&self, ulid: Ulid) -> PathBuf {
        self.dir.join(format!("{ulid}.lost"))
    }

    /// Returns the metadata of a quarantined block, if it is readable.
    pub(super) fn meta(&self, ulid: Ulid) -> Option<BlockMeta> {
        let read = |dir: &PathBuf| self.fs.read(&dir.join(ulid.to_string()).join(META_FILE)).ok();
        BlockMeta::from_json(&[&self.dir, &self.parent].into_iter().find_map(read)?).ok()
    }

    /// The blocks in the directory.
    pub(crate) fn blocks(&self) -> io::Result<Vec<Ulid>> {
        let entries = if_exists(self.fs.list(&self.dir))?.unwrap_or_default();
        let blocks = entries.iter().filter(|entry| entry.is_dir);
        Ok(blocks.filter_map(|entry| Ulid::from_string(&entry.name).ok()).collect())
    }

    /// Records that no other copy has the samples of a block. Call it before [`Self::add`], so that no crash hides a loss.
    pub(super) fn mark_lost(&self, ulid: Ulid) {
        if let Err(error) = self.mark_spans_lost(ulid, &[]) {
            tracing::error!(%ulid, %error, "cannot record that a quarantined block was not uploaded");
        }
    }

    /// Like [`Self::mark_lost`], but only for the given parts of the block's time range.
    pub(crate) fn mark_spans_lost(&self, ulid: Ulid, spans: &[Span]) -> io::Result<()> {
        let loss = Loss::new(ulid, self.meta(ulid).as_ref(), spans);
        self.lost.write().insert(ulid, loss);
        self.fs.create_dir(&self.dir)?;
        file::replace(&*self.fs, &self.marker(ulid), &serde_json::to_vec(spans)?)
    }

    /// Reverts [`Self::mark_lost`] for the blocks whose samples are in the WAL.
    pub(super) fn unmark(&self, is_in_wal: impl Fn(Ulid) -> bool) {
        let mut lost = self.lost.write();
        for (ulid, _) in lost.extract_if(.., |ulid, _| is_in_wal(*ulid)) {
            if let Err(error) = (self.fs.remove_file(&self.marker(ulid))).and_then(|()| self.fs.sync_dir(&self.dir)) {
                tracing::warn!(%ulid, %error, "cannot record that the WAL has the samples of a quarantined block");
            }
        }
    }

    /// Moves a block into quarantine and stores the reason with it.
    pub(super) fn add(&self, ulid: Ulid, reason: &str) {
        let name = ulid.to_string();
        let moved = self.fs.create_dir(&self.dir).and_then(|()| {
            self.fs.rename(&self.parent.join(&name), &self.dir.join(&name))?;
            self.fs.sync_dir(&self.dir)?;
            self.fs.sync_dir(&self.parent)?;
            file::replace(&*self.fs, &self.dir.join(format!("{ulid}.reason")), reason.as_bytes())
        });
        if let Err(error) = moved {
            tracing::error!(%ulid, %error, "cannot move the block to the quarantine directory");
        }
        self.count.inc();
    }

    /// Forgets the blocks that the operator has removed.
    pub(crate) fn refresh(&self) {
        if self.count.get() == 0 {
            return;
        }
        let Ok(mut blocks) = self.blocks() else { return };
        let marked = Vec::from_iter(self.lost.read().keys().copied());
        for ulid in marked {
            // The move to quarantine may have failed, leaving the block in its original directory.
            if !blocks.contains(&ulid) {
                match self.fs.list(&self.parent.join(ulid.to_string())) {
                    Err(error) if error.kind() == io::ErrorKind::NotFound => drop(self.lost.write().remove(&ulid)),
                    _ => blocks.push(ulid),
                }
            }
        }
        self.count.set(blocks.len() as i64);
    }

    /// The tenants that are known to have lost a block.
    pub(crate) fn tenants(&self) -> Vec<Tenant> {
        (self.lost.read().values())
            .filter_map(|loss| loss.tenant.clone())
            .collect()
    }

    /// Returns warnings about the samples that a read of `tenant` over `range` may lack.
    pub(crate) fn warnings(&self, tenant: &Tenant, range: TimeRange) -> Vec<Warning> {
        let lost = self.lost.read();
        let is_read = |loss: &Loss| {
            loss.tenant.as_ref().is_none_or(|own| own == tenant) && loss.ranges.iter().any(|lost| lost.overlaps(range))
        };
        let warning = |ulid| format!("local block {ulid} was damaged before its upload; its samples may be missing");
        (lost.iter().filter(|(_, loss)| is_read(loss)))
            .map(|(ulid, _)| warning(ulid).into())
            .collect()
    }
}
