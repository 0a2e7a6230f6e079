//! Keeps the rule groups stored in the bucket loaded and up to date. Each tenant has its own reader task, so groups
//! that are slow to parse delay only their tenant.

use super::Ruler;
use crate::{
    client,
    spec::GroupSpec,
    store::{self, Cache, INTERVAL_MIN_MS, Job, Parsed, RuleStore, Usage, in_time},
};
use model::tenant::Tenant;
use object_store::path::Path;
use std::{
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

const BUCKET_INTERVAL: Duration = Duration::from_secs(10);

/// Minimum time between two updates of the running groups from the bucket. Changes are batched because each update
/// takes a pass over all groups.
const PUBLISH_INTERVAL: Duration = Duration::from_millis(100);

/// The number of failed reads after which a tenant's reader gives up. One unreadable object must not hide later ones,
/// but a bucket that is down should not be asked for every object.
const READ_FAILURES_MAX: u32 = 2;

impl Ruler {
    /// Fails if storing `new`, a new group or a new version of one, would exceed the tenant's memory limit for rule
    /// groups.
    pub(crate) fn check_room(&self, tenant: &Tenant, new: &GroupSpec) -> Result<(), String> {
        let groups = &self.state.lock().bucket.groups;
        let old = (groups.iter()).find(|(owner, old)| (owner, &old.file, &old.name) == (tenant, &new.file, &new.name));
        let usage = Usage::new(
            groups.iter().map(|(owner, spec)| (owner, spec.bytes)),
            self.env.memory(),
        );
        let checked = usage.check_new(tenant, old.map_or(0, |(_, old)| old.bytes), new.bytes);
        checked.inspect_err(|_| _ = self.metrics.refused.inc())
    }

    /// Returns whether known groups of `tenant` (of any tenant, if `None`) have vanished from the bucket without being
    /// deleted, as when a volume is unmounted.
    pub(crate) fn has_lost(&self, tenant: Option<&Tenant>) -> bool {
        let lost = &self.state.lock().bucket.lost;
        tenant.map_or(!lost.is_empty(), |tenant| lost.contains(tenant))
    }

    /// Applies to the running groups the changes that the rules API has made in the bucket. A `None` entry is a deleted
    /// group.
    pub(crate) async fn apply(self: &Arc<Self>, changes: Vec<(Path, Option<Parsed>)>) {
        let mut cache = self.cache.lock().await;
        cache.apply(changes).await;
        self.publish(&mut cache).await;
    }

    async fn publish(self: &Arc<Self>, cache: &mut Cache) {
        cache.prune().await;
        self.load(|state| state.bucket = cache.known());
    }

    /// Keeps the stored groups in sync with the bucket. It loads the local copy first, since the bucket may hang. After
    /// an error the previous groups keep running.
    pub(super) async fn follow_bucket(self: &Arc<Self>) {
        let Some(store) = &self.store else { return };
        let idle = self.cache.lock().await.open().await;
        self.start_readers(idle);
        let sync = async {
            loop {
                match self.sync(store).await {
                    Err(error) => self.report_failure(&error),
                    Ok(()) if self.has_read_failed.swap(false, Relaxed) => {}
                    Ok(()) => _ = self.metrics.synced.set(1),
                }
                self.env.clock.sleep(BUCKET_INTERVAL).await;
            }
        };
        let publish = async {
            loop {
                self.cache_changed.notified().await;
                self.publish(&mut *self.cache.lock().await).await;
                self.env.clock.sleep(PUBLISH_INTERVAL).await;
            }
        };
        tokio::join!(sync, publish);
    }

    fn report_failure(&self, error: &str) {
        if self.metrics.synced.set(0) == 1 {
            tracing::error!(error, "cannot read the rules in the bucket; keeping the previous ones");
        }
    }

    async fn sync(self: &Arc<Self>, store: &RuleStore) -> Result<(), String> {
        let (clock, revision) = (&*self.env.clock, self.cache.lock().await.revision);
        let begun = (revision, clock.now());
        let listing = in_time(clock, store.list_with_marker(&store::path(&[]))).await;
        let (objects, is_marked) = listing.map_err(|error| error.to_string())?;
        let (is_empty, mut cache) = (objects.is_empty(), self.cache.lock().await);
        self.start_readers(cache.follow(objects, is_marked, begun));
        if cache.has_lost() {
            return Err(store::lost_text());
        }
        drop(cache);
        if !is_marked && !is_empty {
            // Ignore a failure to write the marker object. The next sync tries again, and the API also writes it before
            // deleting a group.
            let _ = in_time(clock, store.mark()).await;
        }
        Ok(())
    }

    fn start_readers(self: &Arc<Self>, tenants: Vec<Tenant>) {
        for tenant in tenants {
            client::spawn(
                &self.env,
                "rule-reader",
                self.stop.clone(),
                self.clone().read_all(tenant),
            );
        }
        self.cache_changed.notify_one();
    }

    async fn read_all(self: Arc<Self>, tenant: Tenant) {
        let mut failures = 0;
        loop {
            let _permit = self.readers.enter(&tenant).await;
            let next = (self.cache.lock().await).next_job(&tenant, failures >= READ_FAILURES_MAX);
            let Some(job) = next else {
                return self.cache_changed.notify_one();
            };
            match self.read(&job).await {
                Ok(Some(text)) => {
                    let parsed = self.parse(&job.path, text.clone()).await;
                    self.cache.lock().await.finish(job, (text, parsed)).await;
                    self.cache_changed.notify_one();
                }
                Ok(None) => {}
                Err(error) => {
                    failures += 1;
                    self.cache.lock().await.note_read_failure();
                    self.has_read_failed.store(true, Relaxed);
                    self.report_failure(&error.to_string());
                }
            }
        }
    }

    async fn read(&self, job: &Job) -> object_store::Result<Option<String>> {
        let local = self.cache.lock().await.local.clone();
        match (&job.object, &self.store, local) {
            (Some(_), Some(store), _) => in_time(&*self.env.clock, store.read(&job.path)).await,
            (None, _, Some(local)) => Ok(local.read_group(&job.path).await),
            _ => Ok(None),
        }
    }

    async fn parse(&self, path: &Path, text: String) -> Result<GroupSpec, String> {
        let [_, namespace, name] = store::names(path).unwrap_or_default();
        match store::parse(&self.env, namespace, text, self.parser).await? {
            group if group.name != name => Err(format!("it is named {:?}", group.name)),
            group if group.interval_ms.is_some_and(|ms| ms < INTERVAL_MIN_MS) => {
                Err("its interval is below 1s".to_owned())
            }
            group => Ok(group),
        }
    }
}
