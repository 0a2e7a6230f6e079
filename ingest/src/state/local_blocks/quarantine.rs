//! The directory of local blocks that cannot be used, and of the records of lost samples.
//!
//! A block that was the only copy of its samples gets the file `ULID.lost`, and so does damage to the WAL, under a new
//! ID. Reads of the lost times carry a warning, and so do the blocks that are uploaded for them, until the operator
//! accepts the loss or removes the block. A loss that a ring's other copies cover is left to the ring.

use super::loss::{Break, Extent, Loss, Origin, Span, State};
use crate::{lock::Mutex, metrics::Metrics};
use model::{
    env::Fs,
    error::Warning,
    tenant::Tenant,
    time::{TimeRange, Timestamp},
};
use prometheus_client::metrics::gauge::Gauge;
use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    path::{Path, PathBuf},
    sync::Arc,
};
use storage::{
    block::{BlockMeta, META_FILE, lost_times},
    file,
    file::if_exists,
};
use tracing_mutex::parkinglot::RwLock;
use ulid::Ulid;

const QUARANTINE_DIR: &str = "quarantine";

const RECORD_SUFFIX: &str = ".lost";

#[derive(Default)]
struct Losses {
    records: BTreeMap<Ulid, Loss>,
    /// The records whose files are out of date, as on a full disk.
    unsaved: BTreeSet<Ulid>,
    /// The times for which other nodes have a copy of every acknowledged sample.
    replicated: Option<TimeRange>,
}

impl Losses {
    fn is_replicated(&self, loss: &Loss) -> bool {
        (self.replicated.zip(loss.extent.oldest())).is_some_and(|(times, oldest)| times.contains(oldest))
    }

    fn in_state(&self, state: State) -> impl Iterator<Item = (&Ulid, &Loss)> {
        self.records.iter().filter(move |(_, loss)| loss.state == state)
    }

    /// The losses that reads report.
    fn reported(&self) -> impl Iterator<Item = (&Ulid, &Loss)> {
        self.in_state(State::Open).filter(|(_, loss)| !self.is_replicated(loss))
    }

    fn set_state(&mut self, ids: &BTreeSet<Ulid>, state: State) {
        for (id, loss) in self.records.iter_mut().filter(|(id, _)| ids.contains(id)) {
            loss.state = state;
            self.unsaved.insert(*id);
        }
    }

    fn insert(&mut self, id: Ulid, loss: Loss) {
        self.records.insert(id, loss);
        self.unsaved.insert(id);
    }
}

pub(crate) struct Quarantine {
    fs: Arc<dyn Fs>,
    /// The directory of the usable blocks.
    parent: PathBuf,
    dir: PathBuf,
    count: Gauge,
    reported: Gauge,
    lost: RwLock<Losses>,
    /// Held while records are written.
    saving: Mutex<()>,
}

impl Quarantine {
    pub(super) fn open(fs: Arc<dyn Fs>, parent: &Path, metrics: &Metrics) -> io::Result<Self> {
        let this = Self {
            fs,
            parent: parent.to_owned(),
            dir: parent.join(QUARANTINE_DIR),
            count: metrics.blocks_quarantined.clone(),
            reported: metrics.open_losses.clone(),
            lost: RwLock::default(),
            saving: Mutex::default(),
        };
        let blocks = this.blocks()?;
        this.count.set(blocks.len() as i64);
        for entry in if_exists(this.fs.list(&this.dir))?.unwrap_or_default() {
            let id = entry.name.strip_suffix(RECORD_SUFFIX);
            let Some(id) = id.and_then(|id| Ulid::from_string(id).ok()) else {
                continue;
            };
            // The record of a block ends with the block.
            let loss = this.read(id, blocks.contains(&id));
            if loss.origin != Origin::Block || blocks.contains(&id) {
                this.change(|lost| lost.records.insert(id, loss));
            }
        }
        Ok(this)
    }

    /// Reads a record. If it is unreadable, everything that it may have described counts as lost.
    fn read(&self, id: Ulid, has_block: bool) -> Loss {
        let text = self.fs.read(&self.marker(id)).unwrap_or_default();
        serde_json::from_slice(&text).unwrap_or_else(|_| {
            // Earlier releases stored only a block's spans.
            let spans = serde_json::from_slice::<Vec<Span>>(&text).ok();
            let origin = match has_block || spans.is_some() {
                true => Origin::Block,
                false => Origin::Log(BTreeSet::new()),
            };
            let extent = Extent::of_block(id, self.meta(id).as_ref(), &spans.unwrap_or_default());
            Loss::open(origin, extent)
        })
    }

    /// Loads the loss that an earlier process recorded for a block, and returns whether there is one.
    pub(super) fn load(&self, ulid: Ulid) -> bool {
        let is_marked = self.fs.size(&self.marker(ulid)).is_ok();
        if is_marked {
            let loss = self.read(ulid, true);
            self.change(|lost| lost.records.insert(ulid, loss));
        }
        is_marked
    }

    fn marker(&self, id: Ulid) -> PathBuf {
        self.dir.join(format!("{id}{RECORD_SUFFIX}"))
    }

    fn change<T>(&self, change: impl FnOnce(&mut Losses) -> T) -> T {
        let mut lost = self.lost.write();
        let changed = change(&mut lost);
        self.reported.set(lost.reported().count() as i64);
        changed
    }

    /// Writes the records that have changed, and removes the files of those that are gone.
    pub(crate) fn save(&self) -> io::Result<()> {
        let _saving = self.saving.lock();
        loop {
            let next = self.change(|lost| lost.unsaved.pop_first().map(|id| (id, lost.records.get(&id).cloned())));
            let Some((id, loss)) = next else { return Ok(()) };
            let saved = self.fs.create_dir(&self.dir).and_then(|()| {
                self.fs.sync_dir(&self.parent)?;
                match loss {
                    Some(loss) => file::replace(&*self.fs, &self.marker(id), &serde_json::to_vec(&loss)?),
                    None => if_exists(self.fs.remove_file(&self.marker(id))).and_then(|_| self.fs.sync_dir(&self.dir)),
                }
            });
            saved.inspect_err(|_| _ = self.change(|lost| lost.unsaved.insert(id)))?;
        }
    }

    /// Like [`Self::save`], for a caller that leaves a failure to the next maintenance round.
    pub(crate) fn try_save(&self) {
        if let Err(error) = self.save() {
            tracing::error!(%error, "cannot write the records of lost samples; retrying");
        }
    }

    /// Returns the metadata of a quarantined block, if it is readable.
    pub(super) fn meta(&self, ulid: Ulid) -> Option<BlockMeta> {
        let read = |dir: &PathBuf| self.fs.read(&dir.join(ulid.to_string()).join(META_FILE)).ok();
        BlockMeta::from_json(&[&self.dir, &self.parent].into_iter().find_map(read)?).ok()
    }

    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }

    /// The blocks in the directory.
    pub(crate) fn blocks(&self) -> io::Result<Vec<Ulid>> {
        let entries = if_exists(self.fs.list(&self.dir))?.unwrap_or_default();
        let blocks = entries.iter().filter(|entry| entry.is_dir);
        Ok(blocks.filter_map(|entry| Ulid::from_string(&entry.name).ok()).collect())
    }

    /// Records that no other copy has the samples of a block. Call it before [`Self::add`], so that no crash hides a loss.
    /// Without an `extent`, that comes from the block's metadata.
    pub(super) fn mark_lost(&self, ulid: Ulid, extent: Option<Extent>) {
        let extent = extent.unwrap_or_else(|| Extent::of_block(ulid, self.meta(ulid).as_ref(), &[]));
        self.change(|lost| lost.insert(ulid, Loss::open(Origin::Block, extent)));
        self.try_save();
    }

    /// Like [`Self::mark_lost`], but only for the given parts of the block's time range.
    pub(crate) fn mark_spans_lost(&self, ulid: Ulid, spans: &[Span]) -> io::Result<()> {
        let extent = Extent::of_block(ulid, self.meta(ulid).as_ref(), spans);
        self.change(|lost| lost.insert(ulid, Loss::open(Origin::Block, extent)));
        self.save()
    }

    /// Reverts [`Self::mark_lost`] for the blocks whose samples are in the WAL.
    pub(super) fn unmark(&self, is_in_wal: impl Fn(Ulid) -> bool) {
        self.change(|lost| {
            let is_found = |id: &Ulid, loss: &mut Loss| loss.origin == Origin::Block && is_in_wal(*id);
            lost.unsaved
                .extend(lost.records.extract_if(.., is_found).map(|(id, _)| id));
        });
        self.try_save();
    }

    /// Returns the damage to the WAL that an earlier start has dealt with.
    pub(crate) fn known_breaks(&self) -> BTreeSet<Break> {
        let lost = self.lost.read();
        let breaks = lost.records.values().filter_map(|loss| match &loss.origin {
            Origin::Log(breaks) => Some(breaks),
            Origin::Block => None,
        });
        breaks.flatten().copied().collect()
    }

    /// Records what new `breaks` in the WAL have cost, which may be nothing.
    pub(crate) fn mark_log_damaged(&self, id: Ulid, breaks: BTreeSet<Break>, extent: Extent) {
        if extent.oldest().is_some() {
            tracing::error!(record = %self.marker(id).display(), "this node has lost samples to damage in the write-ahead log");
        }
        self.change(|lost| lost.insert(id, Loss::open(Origin::Log(breaks), extent)));
        self.try_save();
    }

    /// Drops the closed records of damage to the WAL. Call it once a checkpoint has replaced the damaged files.
    pub(crate) fn forget_log_damage(&self) {
        self.change(|lost| {
            let is_over = |_: &Ulid, loss: &mut Loss| loss.origin != Origin::Block && loss.state == State::Closed;
            lost.unsaved
                .extend(lost.records.extract_if(.., is_over).map(|(id, _)| id));
        });
        self.try_save();
    }

    /// Accepts the losses that reads report. Returns all that are accepted but not [closed](Self::close).
    pub(crate) fn accept(&self) -> io::Result<BTreeSet<Ulid>> {
        let accepted = self.change(|lost| {
            lost.set_state(&lost.reported().map(|(id, _)| *id).collect(), State::Accepted);
            lost.in_state(State::Accepted).map(|(id, _)| *id).collect()
        });
        self.save().map(|()| accepted)
    }

    /// Records that nothing is left to do about these losses.
    pub(crate) fn close(&self, ids: &BTreeSet<Ulid>) -> io::Result<()> {
        self.change(|lost| lost.set_state(ids, State::Closed));
        self.save()
    }

    /// Sets the times for which other nodes have a copy of every acknowledged sample.
    pub(crate) fn set_replicated(&self, times: Option<TimeRange>) {
        self.change(|lost| lost.replicated = times);
    }

    /// Returns whether other nodes have a copy of every acknowledged sample from `oldest` on.
    pub(crate) fn is_replicated(&self, oldest: Timestamp) -> bool {
        self.lost.read().replicated.is_some_and(|times| times.contains(oldest))
    }

    /// Returns the open losses that reads do not report, because other nodes have the samples.
    pub(crate) fn replicated(&self) -> BTreeSet<Ulid> {
        let lost = self.lost.read();
        let replicated = lost.in_state(State::Open).filter(|(_, loss)| lost.is_replicated(loss));
        replicated.map(|(id, _)| *id).collect()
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
        let of_block = |(id, loss): (&Ulid, &Loss)| (loss.origin == Origin::Block).then_some(*id);
        let marked = Vec::from_iter(self.lost.read().records.iter().filter_map(of_block));
        for ulid in marked {
            // The move to quarantine may have failed, leaving the block in its original directory.
            if !blocks.contains(&ulid) {
                match self.fs.list(&self.parent.join(ulid.to_string())) {
                    Err(error) if error.kind() == io::ErrorKind::NotFound => {
                        drop(self.change(|lost| lost.records.remove(&ulid)))
                    }
                    _ => blocks.push(ulid),
                }
            }
        }
        self.count.set(blocks.len() as i64);
    }

    /// The tenants that are known to have lost samples.
    pub(crate) fn tenants(&self) -> Vec<Tenant> {
        let lost = self.lost.read();
        let tenants = lost.reported().flat_map(|(_, loss)| &loss.extent.tenants);
        let affected = tenants.filter(|(_, spans)| !spans.is_empty());
        affected.filter_map(|(tenant, _)| Tenant::new(tenant).ok()).collect()
    }

    /// Returns the parts of `range` in which `tenant` may lack samples, each with the ID of its record.
    pub(crate) fn lost_within(&self, tenant: &Tenant, range: TimeRange) -> Vec<(Ulid, TimeRange)> {
        let (lost, mut parts) = (self.lost.read(), Vec::new());
        for (id, loss) in lost.reported() {
            parts.extend((loss.extent.within(tenant, range)).map(|times| (*id, times.intersect(range))));
        }
        parts
    }

    /// Returns warnings about the samples that a read of `tenant` over `range` may lack.
    pub(crate) fn warnings(&self, tenant: &Tenant, range: TimeRange) -> Vec<Warning> {
        let warning = |(id, loss): (&Ulid, &Loss)| {
            let spans = loss.extent.within(tenant, range);
            let times = spans.reduce(|all, next| TimeRange::new(all.min.min(next.min), all.max.max(next.max)))?;
            let damaged = match loss.origin {
                Origin::Block => format!("local block {id} was damaged before its upload"),
                Origin::Log(_) => "the write-ahead log was damaged".to_owned(),
            };
            Some(Warning::from(format!(
                "samples {} may be lost, because {damaged}; accept the loss with `narthex tools ring accept-loss`",
                lost_times(times)
            )))
        };
        self.lost.read().reported().filter_map(warning).collect()
    }
}
