//! Copies the record between processes.
//!
//! A process does not know the queriers that read from it, so each sends its reads to the processes that it reads from.
//! Those processes keep the reads after the querier is gone, and notice if it stops reporting without a clean shutdown.
//! In a ring, sending to a few members is enough, since a report merges the records of all members.

use super::{bucket::DECODING_FACTOR, record::Record, retention::ListPeriods, tracker::Tracker};
use crate::{
    cluster::{Cluster, Members, Outcome, Report, Topic, VIEW_TIMEOUT},
    guards::unless,
};
use futures::future::join;
use model::{
    quota::{Hold, Refusal},
    tenant::{ALL_TENANTS, Tenant},
};
use serde::{Deserialize, Serialize};
use std::{
    collections::BTreeSet,
    future::ready,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// The longest and the shortest pause between two updates from a process.
const INTERVAL: Duration = Duration::from_secs(10);
const PAUSE: Duration = Duration::from_secs(1);

/// A process without an update for this long may have lost reads.
pub(super) const SILENCE_MS: i64 = 30_000;

/// How long a shutdown waits for a disk or a peer.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

const COLLECT_TIMEOUT: Duration = Duration::from_secs(30);

const PAGE_BYTES: usize = 1 << 20;

/// A page of an update.
#[derive(Serialize, Deserialize)]
struct Update {
    from: u64,
    record: Record,
    /// The runs that have all earlier pages, if there were any. Only they may accept `record.runs`, which claims that
    /// nothing is missing.
    informed: Option<BTreeSet<u64>>,
}

impl Topic for Update {
    const NAME: &'static str = "usage-update";
    /// The run that has received it.
    type Reply = u64;
}

/// Requests the record of a tenant, including reads of all tenants.
#[derive(Serialize, Deserialize)]
struct Fetch(String);

impl Topic for Fetch {
    const NAME: &'static str = "usage-record";
    type Reply = Record;
}

/// Makes a process merge the records in its bucket.
#[derive(Serialize, Deserialize)]
struct Collect;

impl Topic for Collect {
    const NAME: &'static str = "usage-collect";
    /// Whether it shares a bucket.
    type Reply = bool;
}

/// Has all processes merge the records in their buckets. Returns whether any has one, and a sentence for each failure.
pub(super) async fn collect(cluster: &Cluster) -> (bool, Vec<String>) {
    let (mut has_bucket, mut missing) = (false, Vec::new());
    for Report { node, outcome, .. } in cluster.gather(&Collect, COLLECT_TIMEOUT).await {
        let reason = match outcome {
            Outcome::Reply(has) => {
                has_bucket |= has;
                continue;
            }
            Outcome::NotServed | Outcome::Foreign => continue,
            Outcome::TimedOut => "it did not respond in time".to_owned(),
            Outcome::Failed(reason) => reason,
        };
        missing.push(format!(
            "the reads of other processes on the bucket of node {node} are unknown: {reason}"
        ));
    }
    (has_bucket, missing)
}

impl Tracker {
    /// Serves the record to `cluster`, and saves and shares it until `stop`. Sharing begins once `started` is true.
    pub fn start(self: &Arc<Self>, cluster: Arc<Cluster>, mut started: watch::Receiver<bool>, stop: CancellationToken) {
        self.serve(&cluster);
        let tracker = self.clone();
        let work = async move {
            let (clock, unshared) = (&tracker.env.clock, &tracker.unshared);
            let share = async {
                unless(unshared.notified(), async {
                    _ = started.wait_for(|started| *started).await
                })
                .await;
                // An update is never abandoned at `stop`, since the last one would then have to repeat everything.
                while !stop.is_cancelled() {
                    tracker.share(&cluster, VIEW_TIMEOUT).await;
                    let pause = join(clock.sleep(PAUSE), unless(unshared.notified(), clock.sleep(INTERVAL)));
                    stop.run_until_cancelled(pause).await;
                }
            };
            join(
                stop.run_until_cancelled(join(tracker.keep_saving(), tracker.keep_publishing())),
                share,
            )
            .await;
        };
        self.env.spawn.service("usage", Box::pin(work));
    }

    /// Saves and shares the last reads. Call it after the last request; without it, reports warn of a crash.
    pub async fn close(self: &Arc<Self>, cluster: &Cluster) {
        self.has_ended.store(true, Relaxed);
        let publish = unless(self.publish(), self.env.clock.sleep(CLOSE_TIMEOUT / 2));
        let all = join(self.save(), join(self.share(cluster, CLOSE_TIMEOUT / 3), publish));
        if let Some((Err(error), _)) = unless(all, self.env.clock.sleep(CLOSE_TIMEOUT)).await {
            tracing::warn!(%error, "cannot save the record of metric usage");
        }
    }

    pub(crate) fn serve(self: &Arc<Self>, cluster: &Cluster) {
        let tracker = self.clone();
        cluster.serve(move |Collect| {
            let tracker = tracker.clone();
            async move { tracker.collect().await.map_err(|error| format!("{error:#}")) }
        });
        let tracker = self.clone();
        cluster.serve(move |mut update: Update| {
            if update.informed.is_some_and(|informed| !informed.contains(&tracker.run)) {
                update.record.runs.clear();
            }
            if update.from != tracker.run {
                let is_new = tracker.merge(&update.record);
                // The sender may have another bucket or none, so this process publishes for it.
                let record = &update.record;
                if record.tenants.values().any(|tenant| !tenant.reads.is_empty()) || (is_new && record.gap.is_some()) {
                    tracker.has_read.store(true, Relaxed);
                    if is_new {
                        tracker.unpublished.notify_one();
                    }
                }
            }
            ready(Ok(tracker.run))
        });
        let tracker = self.clone();
        cluster.serve(move |request: ListPeriods| ready(Ok(request.reply(&tracker.settings.retention))));
        let tracker = self.clone();
        cluster.serve(move |Fetch(tenant)| {
            let record = tracker.current();
            let mut part = record.header();
            let found = [&*tenant, ALL_TENANTS].map(|id| record.tenants.get_key_value(id));
            part.tenants.extend(
                found
                    .into_iter()
                    .flatten()
                    .map(|(id, reads)| (id.clone(), reads.clone())),
            );
            ready(Ok(part))
        });
    }

    /// Sends the unsent reads, and then the whole record if a process has missed something.
    async fn share(&self, cluster: &Cluster, timeout: Duration) {
        let mut informed = self.informed.lock().await;
        let before = std::mem::take(&mut *informed);
        if cluster.statuses().is_empty() {
            return;
        }
        let (complete, reached) = self.send(cluster, Some(before), timeout).await;
        *informed = match complete == reached {
            true => complete,
            false => self.send(cluster, None, timeout).await.0,
        };
    }

    /// Sends what the runs `informed` lack, or everything. Returns the runs that now lack nothing, and all that replied.
    async fn send(
        &self,
        cluster: &Cluster,
        mut informed: Option<BTreeSet<u64>>,
        timeout: Duration,
    ) -> (BTreeSet<u64>, BTreeSet<u64>) {
        let mut reached = BTreeSet::new();
        for record in self.pages(informed.is_none()) {
            let update = Update {
                from: self.run,
                record,
                informed,
            };
            reached.clear();
            for report in cluster.gather_for(Members::Neighbours, &update, timeout).await {
                if let Outcome::Reply(run) = report.outcome
                    && run != self.run
                {
                    reached.insert(run);
                }
            }
            informed = Some(&reached & update.informed.as_ref().unwrap_or(&reached));
        }
        (informed.unwrap_or_default(), reached)
    }

    /// Splits the record, or its unsent part, into pages. The last one has the runs.
    pub(super) fn pages(&self, is_whole: bool) -> Vec<Record> {
        let (mut record, mut pages, mut page) = (self.current(), Vec::new(), Record::default());
        for (id, tenant) in &mut record.tenants {
            if tenant.gap.is_some() {
                page.tenant(id).gap = tenant.gap;
            }
            for (key, entry) in &mut tenant.reads {
                if std::mem::take(&mut entry.is_unsent) || is_whole {
                    page.add(id, key, &entry.used, false);
                    page.tenant(id).since = tenant.since;
                }
                if page.bytes() > PAGE_BYTES {
                    pages.push(std::mem::take(&mut page));
                }
            }
        }
        let mut header = record.header();
        header.runs.retain(|id, _| is_whole || *id == self.run);
        page.merge(&header);
        pages.push(page);
        pages
    }

    /// Merges what all processes know about `tenant`. Also returns a sentence for each process that did not tell.
    pub(super) async fn fetch(&self, cluster: &Cluster, tenant: &Tenant) -> Result<(Record, Vec<String>), Refusal> {
        let own = self
            .current()
            .tenants
            .get(tenant.as_str())
            .map_or(0, |tenant| tenant.bytes());
        let _replies = Hold::of(own * DECODING_FACTOR * (1 + cluster.statuses().len()))?;
        let (mut record, mut missing) = (Record::default(), Vec::new());
        for Report { node, outcome, .. } in cluster.gather(&Fetch(tenant.to_string()), VIEW_TIMEOUT).await {
            let reason = match outcome {
                Outcome::Reply(part) => {
                    record.merge(&part);
                    continue;
                }
                Outcome::NotServed | Outcome::Foreign => "it does not record them".to_owned(),
                Outcome::TimedOut => "it did not respond in time".to_owned(),
                Outcome::Failed(reason) => reason,
            };
            missing.push(format!("the reads through node {node} are unknown: {reason}"));
        }
        Ok((record, missing))
    }

    /// The tenants with recorded reads.
    pub(crate) fn tenants(&self) -> Vec<String> {
        self.current().tenants.keys().cloned().collect()
    }
}
