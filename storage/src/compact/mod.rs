//! The compactor: merges, downsamples, rewrites and expires the blocks of a bucket.
//!
//! All state is in the bucket. A pass scans it (`catalog`), plans each stream (`plan`), and runs the jobs (`schedule`,
//! `job`, `build`) until nothing is left. A failure affects only its own job.
//!
//! A stream, or compaction group, is the set of blocks with the same tenant and external labels. A block's successor is
//! the block that replaced it.

mod error;
mod background;
mod retention;
mod settings;
mod metrics;
mod reason;
mod stream;
mod deletions;
mod plan;
mod provenance;
mod catalog;
mod losses;
mod lease;
mod input;
mod extras;
mod replicas;
mod thinning;
mod series;
mod fill;
mod build;
mod impact;
mod sharing;
mod job;
mod schedule;
mod integrity;
mod recovery;
mod cleanup;
mod clock;
mod preview;
mod others;
mod pass;
mod manual;
mod mend;
mod restore;
mod repair;
mod scrub;
mod overview;

pub use build::Relabel;
pub use catalog::{QUARANTINE_REASON, file_problems};
pub use error::CompactError;
pub use impact::Impact;
pub use integrity::{find_damage, recover_metas, verify_local};
pub use job::Outcome;
pub use losses::losses_by_upload;
pub use manual::{BlockEditor, Conversion, Rewrite, Semantics};
pub use others::StandDown;
pub use overview::{BlockOverview, Overview, Timeline};
pub use pass::{Progress, Report};
pub use provenance::block_of_thanos;
pub use recovery::{given_up_sources, missing_successors};
pub use repair::Repair;
pub use restore::{MergedBack, RestorePlan, Wanted};
pub use retention::{Periods, Retention, SeriesRule};
pub use settings::{CompactorSettings, CopyLabels, Deduplication, Reduction, Scope};

use crate::{block::revision, bucket::ObjectStore, file::if_exists};
use catalog::Catalog;
use lease::Leases;
use metrics::CompactorMetrics;
use model::env::Env;
use pass::Pass;
use preview::{Preview, resolution_name};
use prometheus_client::registry::Registry;
use std::{io, path::Path, sync::Arc, time::Duration};

const LOCK_RETRY: Duration = Duration::from_millis(200);

/// A compactor for one bucket.
pub struct Compactor {
    env: Env,
    store: Arc<dyn ObjectStore>,
    settings: CompactorSettings,
    metrics: CompactorMetrics,
    catalog: Catalog,
    /// Access to the bucket's leases; `None` until the first pass opens it.
    leases: Option<Leases>,
    /// The reasons for blocked work that have already been logged.
    logged_obstacles: Vec<plan::Obstacle>,
}

impl Compactor {
    /// Creates a compactor. Nothing is read or written yet.
    pub fn new(env: Env, store: Arc<dyn ObjectStore>, settings: CompactorSettings, registry: &mut Registry) -> Self {
        Self {
            metrics: CompactorMetrics::new(registry, env.clock.now()),
            env,
            store,
            settings,
            catalog: Catalog::abridged(),
            leases: None,
            logged_obstacles: Vec::new(),
        }
    }

    /// Does all the work that is due. It is safe to drop the future at any time.
    ///
    /// Fails if the bucket cannot be listed, the test object that checks its support for leases cannot be written, or
    /// the work directory is unusable. Other failures are in the report.
    pub async fn run_once(&mut self, progress: Progress<'_>) -> Result<Report, CompactError> {
        let result = self.pass(progress).await;
        self.record(result.as_ref());
        result
    }

    /// Changes [`CompactorSettings::copy_labels`] for the next passes.
    pub fn set_copy_labels(&mut self, labels: CopyLabels) {
        self.settings.copy_labels = labels;
    }

    /// Takes the place of a pass that the compactor must not make.
    pub fn stand_down(&mut self, reason: StandDown) -> Report {
        let report = Report {
            stood_down: Some(reason),
            ..Report::default()
        };
        self.catalog = Catalog::abridged();
        self.record(Ok(&report));
        report
    }

    fn record(&self, result: Result<&Report, &CompactError>) {
        let metrics = &self.metrics;
        match result {
            Err(_) => drop(metrics.failures.inc()),
            Ok(report) => {
                metrics.quarantined.set(report.quarantined as i64);
                metrics.standing_down.set(report.stood_down.is_some().into());
                metrics.blocked.set(report.blocked as i64);
                let live = self
                    .catalog
                    .described()
                    .filter(|(stored, _)| stored.marked_at.is_none());
                metrics
                    .lossy
                    .set(live.filter(|(_, meta)| !meta.open_losses().is_empty()).count() as i64);
                if report.failed == 0 {
                    metrics.last_progress.set(self.env.clock.now() / 1000);
                }
                if report.is_success() {
                    metrics.last_success.set(self.env.clock.now() / 1000);
                }
            }
        }
    }

    /// Verifies the blocks that are due, as far as the byte budget allows, and heals damaged ones where that loses
    /// nothing. It works on the blocks that the last [`Self::run_once`] found.
    pub async fn scrub(&self) -> Result<(), CompactError> {
        let Some(leases) = self.leases.as_ref().filter(|_| self.settings.scrub_bytes > 0) else {
            return Ok(());
        };
        let _lock = self.lock().await?;
        let scrub = scrub::Scrub {
            env: &self.env,
            leases,
            settings: &self.settings,
            metrics: &self.metrics,
            catalog: &self.catalog,
        };
        Box::pin(scrub.run())
            .await
            .inspect_err(|_| _ = self.metrics.failures.inc())
    }

    /// Describes what [`Self::run_once`] would do, one line per step. Writes nothing.
    pub async fn preview(&mut self) -> Result<Vec<String>, CompactError> {
        self.catalog.scan(&*self.store, self.env.clock.now()).await?;
        if let Some(error) = self.catalog.errors.pop() {
            return Err(error.into());
        }
        Ok(self.plan().lines())
    }

    /// Describes which samples the last [`Self::preview`] would remove: a total for each resolution that retention
    /// shortens, and a line for each block that loses series. Those blocks are downloaded to `dir`, one at a time.
    pub async fn preview_losses(&self, dir: &Path) -> Result<Vec<String>, CompactError> {
        let mut lines = Vec::new();
        for (resolution, impact) in self.plan().expiring {
            let resolution = resolution_name(resolution);
            lines.push(format!(
                "expire in total at resolution {resolution}: {impact} (series: the most in one block)"
            ));
        }
        if self.settings.scope == Scope::Cleanup {
            return Ok(lines);
        }
        let catalog = self.catalog.foresee(&self.settings);
        let requests = catalog.deletions.as_deref().unwrap_or_default();
        let live = catalog.live_blocks(&self.settings);
        for block in live
            .values()
            .filter(|block| block.candidate.needs_rewrite && !block.candidate.quarantined)
        {
            let edit = impact::Edit {
                before: job::pending_filter(block, requests, &self.settings, catalog.scanned_at)?,
                ..impact::Edit::default()
            };
            let listing = &catalog.blocks[&block.meta.ulid].listing;
            let impact = manual::measure(&self.env, &*self.store, dir, listing, block.meta, edit).await?;
            let (stream, resolution) = (block.stream(&[]), resolution_name(block.meta.resolution()));
            lines.extend((impact.samples > 0).then(|| {
                format!(
                    "remove from block {} of {stream}: {impact}, resolution {resolution}",
                    listing.ulid
                )
            }));
        }
        Ok(lines)
    }

    fn plan(&self) -> Preview {
        Preview::new(&self.catalog, &self.settings, self.settings.free_space(&*self.env.fs))
    }

    async fn pass(&mut self, progress: Progress<'_>) -> Result<Report, CompactError> {
        let _lock = self.lock().await?;
        if_exists(self.env.fs.remove_dir(&job::Scratch::root(&self.settings)))?;
        let leases = match self.leases.take().filter(|leases| !leases.is_unprobed) {
            Some(leases) => leases,
            None => Leases::open(Arc::clone(&self.store), Arc::clone(&self.env.clock), self.id()).await?,
        };
        self.settings.id.clone_from(&leases.owner);
        let pass = Pass {
            env: &self.env,
            store: &*self.store,
            settings: &self.settings,
            metrics: &self.metrics,
            leases: self.leases.insert(leases),
            progress,
            report: Report::default(),
            logged_obstacles: &mut self.logged_obstacles,
            state: pass::State::default(),
        };
        Box::pin(pass.run(&mut self.catalog)).await
    }

    /// Locks the work directory, waiting until no other process uses it.
    async fn lock(&self) -> io::Result<Box<dyn Send + Sync>> {
        let dir = &self.settings.work_dir;
        self.env.fs.create_dir(dir)?;
        let mut has_waited = false;
        loop {
            match self.env.fs.lock(&dir.join("lock")) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                lock => return lock,
            }
            if !std::mem::replace(&mut has_waited, true) {
                tracing::warn!(dir = %dir.display(), "waiting for another compactor that uses the same directory");
            }
            self.env.clock.sleep(LOCK_RETRY).await;
        }
    }

    /// Loads or creates the compactor's ID. It survives restarts, so that a compactor recognises its own leases and
    /// blocks.
    fn id(&self) -> String {
        let path = self.settings.work_dir.join("id");
        let stored = self.env.fs.read(&path).ok().and_then(|id| String::from_utf8(id).ok());
        let stored = stored.filter(|id| id.len() == 16 && id.bytes().all(|byte| byte.is_ascii_hexdigit()));
        stored.unwrap_or_else(|| {
            let id = format!("{:016x}", self.env.rng.next_u64());
            // Only warn, because retention must still run on a full disk.
            if let Err(error) = crate::file::replace(&*self.env.fs, &path, id.as_bytes()) {
                tracing::warn!(%error, "cannot store the compactor's id");
            }
            id
        })
    }
}

#[cfg(test)]
mod tests;
