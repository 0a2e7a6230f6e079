//! Warns when members do not share one bucket, or when [another ring](super::writers) writes to it as well.

use super::writers::Writers;
use crate::member::Membership;
use crate::settings::RingSettings;
use prometheus_client::{metrics::gauge::Gauge, registry::Registry};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use tokio_util::sync::CancellationToken;
use tracing_mutex::parkinglot::Mutex;

const INTERVAL: Duration = Duration::from_secs(2);

/// Interval between checks of whether a member reads this node's bucket. A member is also checked whenever it restarts.
const RECHECK_AFTER: Duration = Duration::from_secs(3600);

/// Pause before repeating a bucket check that a member did not respond to. It doubles, because each check writes a
/// marker.
const RETRY_AFTER: Duration = Duration::from_secs(30);

/// Maximum number of addresses named in one warning.
const NAMED_MAX: usize = 5;

pub(crate) struct Sharing {
    /// Addresses of the members that do not read this node's bucket.
    separate: Mutex<BTreeSet<String>>,
    /// Nodes of other rings that write to this bucket with the same tenant and external labels, each with the affected
    /// tenants.
    rivals: Mutex<BTreeMap<String, BTreeSet<String>>>,
    separate_count: Gauge,
    rival_count: Gauge,
}

impl Sharing {
    pub(crate) fn new(registry: &mut Registry) -> Self {
        let (separate_count, rival_count) = (Gauge::default(), Gauge::default());
        let help = "Ring members that do not read this node's bucket";
        registry.register("narthex_ring_members_with_other_bucket", help, separate_count.clone());
        let help = "Nodes of other rings that write to this node's bucket with the same tenant and external labels";
        registry.register("narthex_ring_foreign_writers", help, rival_count.clone());
        Self {
            separate: Mutex::default(),
            rivals: Mutex::default(),
            separate_count,
            rival_count,
        }
    }
}

/// Starts the background task that checks whether all members share this bucket and whether other rings write to it.
pub(crate) fn start(membership: &Arc<Membership>, settings: &RingSettings, stop: CancellationToken) {
    let node = Arc::clone(membership);
    let writers = settings
        .has_bucket
        .then(|| Writers::new(settings.store_sync_interval, &node.env));
    let task = async move {
        let work = async { tokio::join!(node.watch_buckets(), node.watch_writers(writers)) };
        stop.run_until_cancelled(work).await;
    };
    membership.env.spawn.service("ring-sharing", Box::pin(task));
}

fn named<'a>(addresses: impl Iterator<Item = &'a String>) -> Option<String> {
    let named = Vec::from_iter(addresses.take(NAMED_MAX).map(String::as_str));
    (!named.is_empty()).then(|| named.join(", "))
}

impl Membership {
    /// Whether every member reads this node's bucket, as far as is known.
    pub fn shares_bucket(&self) -> bool {
        self.sharing.separate.lock().is_empty()
    }

    /// Returns warnings if members use different buckets or another ring writes to this one.
    pub(crate) fn bucket_warnings(&self) -> Vec<String> {
        self.separate_warning()
            .into_iter()
            .chain(self.rival_warning(None))
            .collect()
    }

    fn separate_warning(&self) -> Option<String> {
        let members = named(self.sharing.separate.lock().iter())?;
        Some(format!(
            "the members do not share one bucket: this node's is not read by {members}. A member's blocks are \
             unavailable while it is down, and drains and repairs may not finish; give all members the same \
             --objstore.config"
        ))
    }

    /// Returns a warning if another ring writes to the bucket with the same external labels for `tenant`, or for any
    /// tenant if that is `None`.
    pub(crate) fn rival_warning(&self, tenant: Option<&str>) -> Option<String> {
        let rivals = self.sharing.rivals.lock();
        let affected = rivals
            .iter()
            .filter(|(_, tenants)| tenant.is_none_or(|tenant| tenants.contains(tenant)));
        let nodes = named(affected.map(|(address, _)| address))?;
        Some(format!(
            "another ring (at {nodes}) writes to this bucket with the same tenant and external labels. Queries mix \
             the blocks of both rings, and a deletion covers those but not the other ring's recent samples; give each \
             ring its own bucket or --label"
        ))
    }

    async fn watch_buckets(&self) {
        // For each member address: the id of the process that was last checked there, the time of the next check, and
        // the retry delay if that check fails.
        let mut checked = BTreeMap::<String, (Option<u64>, Duration, Duration)>::new();
        loop {
            self.env.clock.sleep(INTERVAL).await;
            let peers = Vec::from_iter(self.replicator.peers().into_iter().filter(|_| self.is_storing()));
            checked.retain(|address, _| peers.iter().any(|(peer, _)| peer == address));
            let (now, mut due) = (self.monotonic(), Vec::new());
            for (address, _) in peers.into_iter().filter(|(_, is_up)| *is_up) {
                let process = self
                    .heartbeats
                    .state
                    .lock()
                    .heard
                    .get(&address)
                    .map(|heard| heard.process);
                let (known, next, pause) = checked.entry(address.clone()).or_insert((process, now, RETRY_AFTER));
                if std::mem::replace(known, process) != process {
                    (*next, *pause) = (now, RETRY_AFTER);
                }
                if now >= *next {
                    (*next, *pause) = (now + *pause, RECHECK_AFTER.min(2 * *pause));
                    due.push(address);
                }
            }
            // Align the next check to a common time, so that one marker serves all members.
            let recheck = Duration::from_secs((now.as_secs() + 1).next_multiple_of(RECHECK_AFTER.as_secs()));
            let mut separate = self.sharing.separate.lock().clone();
            separate.retain(|address| checked.contains_key(address));
            for (address, reads) in self.bucket.readers(due).await {
                checked
                    .entry(address.clone())
                    .and_modify(|(_, next, pause)| (*next, *pause) = (recheck, RETRY_AFTER));
                separate.remove(&address);
                separate.extend((!reads).then_some(address));
            }
            self.sharing.separate_count.set(separate.len() as i64);
            let before = std::mem::replace(&mut *self.sharing.separate.lock(), separate.clone());
            if let Some(warning) = self.separate_warning().filter(|_| !separate.is_subset(&before)) {
                tracing::warn!("{warning}");
            }
        }
    }

    async fn watch_writers(&self, writers: Option<Writers>) {
        let Some(mut writers) = writers else { return };
        loop {
            self.env.clock.sleep(INTERVAL).await;
            let Some(rivals) = writers.update(self).await else {
                continue;
            };
            self.sharing.rival_count.set(rivals.len() as i64);
            let before = std::mem::replace(&mut *self.sharing.rivals.lock(), rivals);
            if let Some(warning) = self.rival_warning(None).filter(|_| before.is_empty()) {
                tracing::warn!("{warning}");
            }
        }
    }
}
