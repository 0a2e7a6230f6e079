//! Writes the samples of groups through the normal write path, after a change and at every interval.
//!
//! A member *claims* an interval by recording its timestamp before syncing with its peers, and every message carries
//! the latest claimed timestamp. So either that member sees a concurrent change, or the member applying the change sees
//! the claim and writes the change's samples with a later timestamp.

use super::{
    Erasures, Pushgateway, SKEW_MAX,
    body::labels_of,
    group::{FAILURE_TIME, Family, Group, PUSH_TIME, Version},
    store::Entry,
};
use crate::write::{WriteRequest, response::WriteResponse};
use bytes::Bytes;
use futures::{StreamExt as _, stream};
use http::{HeaderMap, HeaderValue, header};
use model::{
    sample::STALE_NAN,
    tenant::{TENANT_HEADERS, Tenant},
    time::Timestamp,
};
use proto::{
    protobuf::{put_bytes, put_double, put_integer},
    remote_write::v1,
};
use std::{
    collections::HashSet,
    sync::{Arc, atomic::Ordering::SeqCst},
    time::Duration,
};
use xxhash_rust::xxh3::xxh3_64_with_seed;

const REQUEST_BYTES_MAX: usize = 256 << 10;
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// Samples of one tenant at one time, split into requests within the tenant's limits.
pub(super) struct Batch<'a> {
    gateway: &'a Pushgateway,
    tenant: &'a Tenant,
    at: Timestamp,
    is_bound: bool,
    body: Vec<u8>,
    count: u64,
    limits: (usize, u64),
    /// The first response in which samples were rejected, if any.
    rejection: Option<WriteResponse>,
}

impl<'a> Batch<'a> {
    pub(super) fn new(gateway: &'a Pushgateway, tenant: &'a Tenant, at: Timestamp, is_bound: bool) -> Self {
        let allowance = gateway.receiver.allowance_of(tenant);
        let bytes_max = allowance.body_bytes_max.unwrap_or(usize::MAX).min(REQUEST_BYTES_MAX);
        let count_max = allowance.samples_max.into_iter().chain(allowance.series_max).min();
        let limits = (bytes_max, count_max.unwrap_or(u64::MAX));
        Self {
            gateway,
            tenant,
            at,
            is_bound,
            body: Vec::new(),
            count: 0,
            limits,
            rejection: None,
        }
    }

    async fn add(&mut self, field: u32, message: &[u8]) -> Result<(), WriteResponse> {
        if self.body.len() + message.len() + 6 > self.limits.0 || self.count == self.limits.1 {
            self.flush().await?;
        }
        put_bytes(&mut self.body, field, message);
        self.count += u64::from(field == 1);
        Ok(())
    }

    async fn add_series(&mut self, labels: &[u8], field: u32, mut point: Vec<u8>) -> Result<(), WriteResponse> {
        put_integer(&mut point, if field == 2 { 2 } else { 15 }, self.at as u64);
        let mut series = labels.to_vec();
        put_bytes(&mut series, field, &point);
        self.add(1, &series).await
    }

    async fn add_float(&mut self, labels: &[u8], value: f64) -> Result<(), WriteResponse> {
        let mut point = Vec::with_capacity(20);
        put_double(&mut point, 1, value);
        self.add_series(labels, 2, point).await
    }

    async fn add_family(&mut self, family: &Family) -> Result<(), WriteResponse> {
        let mut entries = v1::entries(&family.data);
        while let Ok(Some(entry)) = entries.next_entry() {
            match entry {
                v1::Entry::Metadata(metadata) => self.add(3, metadata).await?,
                v1::Entry::Series(series) => match (series.leading_labels(), series.points().next_point()) {
                    (labels, Ok(Some(v1::Point::Sample(sample)))) => self.add_float(labels, sample.value).await?,
                    (labels, Ok(Some(v1::Point::Histogram(point)))) => {
                        self.add_series(labels, 4, point.to_vec()).await?
                    }
                    _ => {}
                },
                v1::Entry::Version2 => {}
            }
        }
        Ok(())
    }

    /// Adds to the batch the group's push time and failure time gauges, and each metric family whose version is at
    /// least `since`.
    pub(super) async fn add_group(&mut self, group: &Group, since: Version) -> Result<(), WriteResponse> {
        for family in &group.gauges() {
            self.add_family(family).await?;
        }
        for family in group.families.values() {
            if family.version >= since {
                self.add_family(family).await?;
            }
        }
        Ok(())
    }

    /// Adds stale markers for the series that were removed from the entry's group, unless another group has them now.
    pub(super) async fn add_ended(&mut self, entry: &Entry) -> Result<(), WriteResponse> {
        let ended = entry.ended.lock().clone();
        if ended.is_empty() {
            return Ok(());
        }
        let mut stale: HashSet<&[u8]> = ended.iter().map(|series| &**series).collect();
        for other in self.gateway.store.of_tenant(self.tenant) {
            if other.group.may_overlap(&entry.group) {
                for series in other.group.families.values().flat_map(Family::series) {
                    stale.remove(series);
                }
            }
        }
        for series in &ended {
            if stale.contains(&**series) {
                self.add_float(series, STALE_NAN).await?;
            }
        }
        Ok(())
    }

    async fn flush(&mut self) -> Result<(), WriteResponse> {
        if self.body.is_empty() {
            return Ok(());
        }
        let mut headers = HeaderMap::new();
        headers.insert(header::CONTENT_ENCODING, HeaderValue::from_static("identity"));
        headers.insert(header::USER_AGENT, HeaderValue::from_static("narthex-pushgateway"));
        let tenant = HeaderValue::from_str(self.tenant.as_str()).expect("tenant ids are printable ASCII");
        headers.insert(TENANT_HEADERS[0], tenant);
        let (body, bound) = (Bytes::from(std::mem::take(&mut self.body)), self.is_bound);
        self.count = 0;
        let reply = self
            .gateway
            .receiver
            .write(WriteRequest {
                headers,
                tenant: None,
                bound,
                body,
            })
            .await;
        if reply.status.is_server_error() {
            return Err(reply);
        }
        if !reply.status.is_success() {
            self.rejection.get_or_insert(reply);
        }
        Ok(())
    }

    /// Writes the remaining samples and returns the first rejection. An error means a temporary failure.
    pub(super) async fn finish(mut self) -> Result<Option<WriteResponse>, WriteResponse> {
        self.flush().await?;
        Ok(self.rejection)
    }
}

impl Pushgateway {
    /// Syncs the groups and writes their samples at every interval. Never returns.
    pub async fn run(self: Arc<Self>) {
        let interval = (self.settings.interval.as_millis() as i64).max(1);
        let mut written = None;
        loop {
            let now = self.env.clock.now();
            let at = now - now.rem_euclid(interval);
            if self.claimed.fetch_max(at, SeqCst) > now + SKEW_MAX {
                self.claimed.store(at, SeqCst);
            }
            let is_due = written != Some(at) || !self.is_caught_up.load(SeqCst);
            match self.round(at, is_due).await {
                Ok(()) => {
                    written = Some(at);
                    self.out_of_sync.set(0);
                }
                Err(error) => {
                    self.is_writing.store(false, SeqCst);
                    let has_groups = self.store.bytes.get() > 0;
                    if self.out_of_sync.set(has_groups.into()) == 0 && has_groups && written.is_some() {
                        tracing::warn!(
                            error,
                            "cannot sync the Pushgateway groups; this node does not write their samples"
                        );
                    }
                }
            }
            let until_next = Duration::from_millis((at + interval - self.env.clock.now()).max(0) as u64);
            self.env.clock.sleep(until_next.min(RETRY_AFTER)).await;
        }
    }

    async fn round(self: &Arc<Self>, at: Timestamp, is_due: bool) -> Result<(), String> {
        self.apply_purges().await?;
        let view = self.members.view()?;
        if !view.is_member {
            self.is_writing.store(false, SeqCst);
            self.is_caught_up.store(false, SeqCst);
            return self.hand_over(&view).await;
        }
        if !view.is_storing {
            return Err("this node does not store samples at present".to_owned());
        }
        if !is_due {
            return Ok(());
        }
        // Skip the sync while this node has no groups. A member that has a group announces it in its own sync.
        if self.store.is_empty() && self.is_caught_up.load(SeqCst) {
            self.is_writing.store(false, SeqCst);
            return self.store.note_sync(at, !view.peers.is_empty()).await;
        }
        let writers = &self.sync(&view).await?;
        self.remove_due(self.store.all()).await?;
        let _writing = self.writing.lock().await;
        self.store.apply_purges().await?;
        self.is_writing.store(true, SeqCst);
        let write = |tenant: Tenant| async move {
            for is_bound in [false, true] {
                if !matches!(self.write_interval(&tenant, at, is_bound, writers).await, Ok(None)) {
                    self.write_failures.inc();
                }
            }
        };
        stream::iter(self.store.tenants()).for_each_concurrent(16, write).await;
        Ok(())
    }

    async fn write_interval(
        &self,
        tenant: &Tenant,
        at: Timestamp,
        is_bound: bool,
        writers: &[u64],
    ) -> Result<Option<WriteResponse>, WriteResponse> {
        let mut entries = self.store.of_tenant(tenant);
        entries.retain(|entry| entry.group.is_bound() == is_bound);
        // Start at a different group in each interval, so that a rate limit does not always cut off the same ones.
        let first = xxh3_64_with_seed(&[], at as u64) as usize % entries.len().max(1);
        entries.rotate_left(first);
        let mut batch = Batch::new(self, tenant, at, is_bound);
        // Skip anything that changed at or after this interval's timestamp, because applying that change already writes
        // the gauges, the changed families and the stale markers.
        let is_newer = |version: Version| (at..at + SKEW_MAX).contains(&version.at);
        let mut own = Vec::new();
        for entry in &entries {
            let rank = |process: u64| xxh3_64_with_seed(&entry.id.to_le_bytes(), process);
            let is_own = writers.iter().all(|writer| rank(*writer) < rank(self.process));
            if is_own {
                entry.written.store(Timestamp::MAX, SeqCst);
                own.push(entry);
            }
            if !is_newer(entry.group.newest()) {
                if is_own {
                    batch.add_group(&entry.group, Version::default()).await?;
                }
                batch.add_ended(entry).await?;
            } else if is_own {
                for family in entry.group.families.values() {
                    if !is_newer(family.version) {
                        batch.add_family(family).await?;
                    }
                }
            }
        }
        let rejection = batch.finish().await?;
        let now = self.env.clock.now();
        for entry in own {
            entry.written.store(now, SeqCst);
        }
        for entry in entries.iter().filter(|entry| !is_newer(entry.group.newest())) {
            entry.clear_ended();
        }
        Ok(rejection)
    }

    /// Deletes the groups that have expired or whose series were deleted. Every member derives the same tombstones.
    pub(super) async fn remove_due(&self, entries: Vec<Arc<Entry>>) -> Result<(), String> {
        let (erasures, now) = (self.members.erasures(), self.env.clock.now());
        let expiry = i64::try_from(self.settings.expiry.as_millis()).unwrap_or(i64::MAX);
        let mut tombstones = Vec::new();
        for group in entries.iter().map(|entry| &entry.group).filter(|group| group.is_live()) {
            let (mut tombstone, version) = (group.emptied(), |at| Version { at, tie: u64::MAX });
            let expires = group.newest().at.saturating_add(expiry);
            if let Some(erased) = erasures.as_ref().and_then(|of| erased_at(group, of)) {
                (tombstone.deleted, tombstone.erased) = (version(erased), version(erased));
            } else if expiry > 0 && expires <= now {
                tombstone.deleted = version(expires);
            } else {
                continue;
            }
            tombstones.push(tombstone);
        }
        drop(erasures);
        for tombstone in tombstones {
            self.store.merge(tombstone).await?;
        }
        Ok(())
    }
}

/// Returns the time of a series deletion through the admin API that deleted every series the group had at that time,
/// including its push time and failure time gauges. Returns `None` if there was no such deletion.
fn erased_at(group: &Group, erasures: &Erasures) -> Option<Timestamp> {
    let of_gauge = |name| erasures(&group.tenant, &group.gauge_labels(name));
    let at = of_gauge(PUSH_TIME)?.min(of_gauge(FAILURE_TIME)?);
    let earlier = || group.families.values().filter(|family| family.version.at <= at);
    let is_erased = |family: &Family| {
        let of_series = |series| erasures(&group.tenant, &labels_of(series)?);
        family
            .series()
            .all(|series| of_series(series) >= Some(family.version.at))
    };
    ((group.newest().at <= at || earlier().next().is_some()) && earlier().all(is_erased)).then_some(at)
}
