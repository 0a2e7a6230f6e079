//! The compactor: merges, downsamples, rewrites and expires the blocks of a bucket.
//!
//! All state is in the bucket. A pass scans it (`catalog`), plans each stream (`plan`), and runs the jobs (`job`,
//! `build`) until nothing is left. A failure affects only its own job.

mod error;
mod retention;
mod settings;
mod metrics;
mod provenance;
mod stream;
mod deletions;
mod plan;
mod catalog;
mod lease;
mod input;
mod series;
mod build;
mod job;
mod cleanup;
mod pass;
mod manual;
mod overview;

pub use build::Relabel;
pub use catalog::QUARANTINE_REASON;
pub use error::CompactError;
pub use job::Outcome;
pub use manual::{BlockEditor, Repair, Rewrite, verify_local};
pub use overview::{BlockOverview, Overview, Timeline};
pub use pass::{Progress, Report};
pub use retention::{Periods, Retention, SeriesRule};
pub use settings::{CompactorSettings, Deduplication, ReplicaMerge, Scope};

use crate::bucket::ObjectStore;
use catalog::Catalog;
use lease::Leases;
use metrics::CompactorMetrics;
use model::env::Env;
use pass::Pass;
use prometheus_client::registry::Registry;
use std::{collections::HashSet, io, sync::Arc, time::Duration};

const LOCK_RETRY: Duration = Duration::from_millis(200);

/// A compactor for one bucket.
pub struct Compactor {
    env: Env,
    store: Arc<dyn ObjectStore>,
    settings: CompactorSettings,
    metrics: CompactorMetrics,
    catalog: Catalog,
    /// Opened by the first pass.
    leases: Option<Leases>,
}

impl Compactor {
    /// Creates a compactor. Nothing is read or written yet.
    pub fn new(env: Env, store: Arc<dyn ObjectStore>, settings: CompactorSettings, registry: &mut Registry) -> Self {
        Self {
            env,
            store,
            settings,
            metrics: CompactorMetrics::new(registry),
            catalog: Catalog::default(),
            leases: None,
        }
    }

    /// Does all the work that is due. It is safe to drop the future at any time.
    ///
    /// Fails only if the bucket cannot be listed or the work directory is unusable; other failures are in the report.
    pub async fn run_once(&mut self, progress: Progress<'_>) -> Result<Report, CompactError> {
        let result = self.pass(progress).await;
        let metrics = &self.metrics;
        match &result {
            Err(_) => drop(metrics.failures.inc()),
            Ok(report) => {
                metrics.quarantined.set(report.quarantined as i64);
                metrics.standing_down.set(report.stood_down.is_some().into());
                if report.failed == 0 {
                    metrics.last_success.set(self.env.clock.now() / 1000);
                }
            }
        }
        result
    }

    /// Describes what [`Self::run_once`] would do, one line per step. Writes nothing.
    pub async fn preview(&mut self) -> Result<Vec<String>, CompactError> {
        self.catalog.scan(&*self.store, self.env.clock.now()).await?;
        if let Some(error) = self.catalog.errors.pop() {
            return Err(error.into());
        }
        let mut dirs = self.settings.work_dir.ancestors();
        let free = dirs.find_map(|dir| self.env.fs.free_space(dir).ok());
        Ok(pass::preview(&self.catalog, &self.settings, free.unwrap_or(u64::MAX)))
    }

    async fn pass(&mut self, progress: Progress<'_>) -> Result<Report, CompactError> {
        let _lock = self.lock().await?;
        match self.env.fs.remove_dir(&job::Scratch::root(&self.settings)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error.into()),
            _ => {}
        }
        let leases = match self.leases.take() {
            Some(leases) => leases,
            None => Leases::open(Arc::clone(&self.store), Arc::clone(&self.env.clock), self.id()).await?,
        };
        let pass = Pass {
            env: &self.env,
            store: &*self.store,
            settings: &self.settings,
            metrics: &self.metrics,
            leases: self.leases.insert(leases),
            progress,
            report: Report::default(),
            tried_jobs: HashSet::new(),
            tried_marks: HashSet::new(),
        };
        Box::pin(pass.run(&mut self.catalog)).await
    }

    /// Waits until no other process uses the work directory.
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

    /// The id survives restarts, so a compactor recognises its own leases and blocks.
    fn id(&self) -> String {
        let path = self.settings.work_dir.join("id");
        let stored = self.env.fs.read(&path).ok().and_then(|id| String::from_utf8(id).ok());
        let stored = stored.filter(|id| id.len() == 16 && id.bytes().all(|byte| byte.is_ascii_hexdigit()));
        stored.unwrap_or_else(|| {
            let id = format!("{:016x}", self.env.rng.next_u64());
            // On a full disk retention must still run.
            if let Err(error) = crate::file::replace(&*self.env.fs, &path, id.as_bytes()) {
                tracing::warn!(%error, "cannot store the compactor's id");
            }
            id
        })
    }
}

#[cfg(test)]
mod tests;
