//! Replicates to a Thanos receiver listed in a ring file.
//!
//! A peer's kind is detected on connection: one that does not support push sessions is treated as Thanos, until a later
//! attempt opens a session. Thanos needs labels with every series, so this module issues its own references and stores
//! the labels under them. Thanos also needs each series' replica number, and a routing Thanos node would forward a
//! replica that it does not own, so a Thanos peer never acts as a substitute. Thanos returns one status per message, so
//! conflicting series are found by bisection.

use super::order::SeriesOrder;
use crate::{
    replicate::{Part, Peer, Pushed},
    ring::{Placement, series_hash::series_hash},
};
use futures::future::{BoxFuture, join_all};
use model::{
    env::{Clock, Env, within},
    label::Labels,
    memory::{Charge, Consumer},
    push::{
        Exception, Origin, Push, PushError, RefusalNote, SampleKind, SeriesId, SeriesRef, WriteBatch, WriteOutcome,
    },
    tenant::Tenant,
    time::Timestamp,
    verdict::{Reason, Verdict},
};
use proto::{
    grpc::{
        push_client::{PushClient, SessionEpochs},
        security::Security,
        thanos_write::{WriteClient, WriteRefusal, write_request},
    },
    remote_write::encode::{Points, V1Encoder},
};
use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
    time::Duration,
};
use tracing_mutex::parkinglot::{Mutex, RwLock};

/// The labels stored for one Thanos peer may use 1/`SHARE_DIVISOR` of the series memory budget. When they exceed that,
/// all of them are dropped and each series must be resent with labels.
const SHARE_DIVISOR: usize = 8;

/// Memory per stored series, excluding its label text, in bytes.
const SERIES_BYTES: usize = 128;

/// Maximum number of messages sent to a Thanos peer for one batch while bisecting it to find the conflicting series.
/// Series that are still unresolved at this limit count as rejected.
const MESSAGES_MAX: usize = 64;

/// Timeout for one message.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// How long to wait for a response before hedging.
const HEDGE_DELAY: Duration = Duration::from_millis(500);

/// How long the peer counts as down after a failure.
const FAILURE_BACKOFF: Duration = Duration::from_secs(1);

/// A peer that may turn out to be a Narthex node or a Thanos receiver.
pub(super) struct MixedPeer {
    pub(super) client: Arc<PushClient>,
    pub(super) thanos: ThanosPeer,
}

impl Push for MixedPeer {
    fn push<'a>(
        &'a self,
        batch: &'a WriteBatch,
        received: Timestamp,
    ) -> BoxFuture<'a, Result<WriteOutcome, PushError>> {
        self.push_from(Origin::New, batch, received)
    }

    fn push_from<'a>(
        &'a self,
        origin: Origin,
        batch: &'a WriteBatch,
        received: Timestamp,
    ) -> BoxFuture<'a, Result<WriteOutcome, PushError>> {
        Box::pin(async move {
            if !self.client.is_foreign() {
                let result = self.client.push_from(origin, batch, received).await;
                // Fall back to the Thanos protocol only if this push failed and revealed that the peer is Thanos.
                if result.is_ok() || !self.client.is_foreign() {
                    return result;
                }
            }
            self.thanos.push(batch).await
        })
    }

    fn explain_refusal(&self, tenant: &Tenant) -> Option<Arc<RefusalNote>> {
        self.client.explain_refusal(tenant)
    }
}

impl Peer for MixedPeer {
    fn is_up(&self) -> bool {
        match self.client.is_foreign() {
            true => self.thanos.is_up(),
            false => self.client.is_up(),
        }
    }

    fn is_absent(&self) -> bool {
        self.client.is_absent()
    }

    fn life(&self) -> u32 {
        match self.client.is_foreign() {
            true => self.thanos.labels.lock().epoch,
            false => self.client.epoch(),
        }
    }

    fn patience(&self) -> Duration {
        match self.client.is_foreign() {
            true => HEDGE_DELAY,
            false => self.client.hedge_delay(),
        }
    }

    fn is_late(&self) -> bool {
        !self.client.is_foreign() && self.client.is_slow()
    }

    fn process(&self) -> Option<u64> {
        self.client.process()
    }

    fn takes_any(&self) -> bool {
        !self.client.is_foreign()
    }

    fn send(&self, batch: &WriteBatch, part: &Part, received: Timestamp) -> Option<Pushed> {
        // Sending without a copy succeeds only with an open push session, which implies a Narthex peer.
        self.client.send(batch, part, received)
    }
}

/// A client for one Thanos receiver.
pub(super) struct ThanosPeer {
    address: String,
    client: WriteClient,
    clock: Arc<dyn Clock>,
    session_epochs: Arc<SessionEpochs>,
    placement: Arc<RwLock<Option<Arc<Placement>>>>,
    labels: Mutex<StoredLabels>,
    /// The memory charged for `labels`.
    charge: Charge,
    /// The monotonic time, in milliseconds, until which the peer counts as down.
    paused_until: AtomicU64,
    order: SeriesOrder,
}

/// The labels of the series whose references were issued in one session epoch.
#[derive(Default)]
struct StoredLabels {
    epoch: u32,
    series: Vec<(Tenant, Labels)>,
}

/// A batch's series, grouped by this peer's replica index for them.
type Copies<'a> = BTreeMap<usize, Vec<(u32, &'a Labels)>>;

impl ThanosPeer {
    pub(super) fn new(
        address: &str,
        security: &Security,
        env: &Env,
        session_epochs: &Arc<SessionEpochs>,
        placement: &Arc<RwLock<Option<Arc<Placement>>>>,
    ) -> Result<Self, String> {
        let labels = StoredLabels {
            epoch: session_epochs.next().unwrap_or_default(),
            ..StoredLabels::default()
        };
        Ok(Self {
            address: address.to_owned(),
            client: WriteClient::new(address, security)?,
            clock: Arc::clone(&env.clock),
            session_epochs: Arc::clone(session_epochs),
            placement: Arc::clone(placement),
            labels: Mutex::new(labels),
            charge: env.memory().charge(Consumer::Series),
            paused_until: AtomicU64::new(0),
            order: SeriesOrder::default(),
        })
    }

    fn is_up(&self) -> bool {
        self.clock.monotonic().as_millis() as u64 >= self.paused_until.load(Ordering::Relaxed)
    }

    fn unavailable(&self, reason: String) -> PushError {
        PushError::Unavailable {
            reason: format!("{}: {reason}", self.address),
            retry_after: FAILURE_BACKOFF,
        }
    }

    /// Makes the peer count as down for a while.
    fn pause(&self, reason: String) -> PushError {
        let until = self.clock.monotonic() + FAILURE_BACKOFF;
        self.paused_until.store(until.as_millis() as u64, Ordering::Relaxed);
        self.unavailable(reason)
    }

    async fn push(&self, batch: &WriteBatch) -> Result<WriteOutcome, PushError> {
        let mut outcome = WriteOutcome::default();
        let labels = self.labels_of(batch, &mut outcome);
        let (copies, hashes) = self.copies(batch, &labels)?;
        let mut turn = self.order.enqueue(hashes);
        if within(&*self.clock, RESPONSE_TIMEOUT, turn.wait()).await.is_none() {
            return Err(self.pause("timed out".to_owned()));
        }
        let messages = AtomicUsize::new(0);
        let sent = copies.into_iter().map(|(copy, series)| {
            let messages = &messages;
            async move { self.send(batch, copy, &series, messages).await }
        });
        for refused in join_all(sent).await {
            for series in refused? {
                refuse(batch, series, &mut outcome);
            }
        }
        Ok(outcome)
    }

    /// Returns the labels of each series. Adds references for new series to `outcome`, and lists stale references there
    /// as unknown.
    fn labels_of(&self, batch: &WriteBatch, outcome: &mut WriteOutcome) -> Vec<Option<Labels>> {
        let mut known = self.labels.lock();
        let is_full = self.charge.bytes() > self.charge.budget().share(Consumer::Series) / SHARE_DIVISOR;
        if is_full || known.series.len() + batch.series.len() > u32::MAX as usize {
            self.charge.set(0);
            known.series = Vec::new();
            known.epoch = self.session_epochs.next().unwrap_or_default();
        }
        let mut found = Vec::with_capacity(batch.series.len());
        for (index, series) in (0u32..).zip(&batch.series) {
            found.push(match &series.id {
                SeriesId::New(labels) => {
                    let number = u64::from(known.epoch) << 32 | known.series.len() as u64;
                    self.charge.grow(SERIES_BYTES + labels.text_len());
                    known.series.push((batch.tenant.clone(), Labels::clone(labels)));
                    outcome.refs.push((index, SeriesRef(number)));
                    Some(Labels::clone(labels))
                }
                SeriesId::Known(number) => {
                    let is_current = PushClient::epoch_of(*number) == known.epoch;
                    let entry = known.series.get(number.0 as u32 as usize).filter(|_| is_current);
                    let labels = entry
                        .filter(|(tenant, _)| *tenant == batch.tenant)
                        .map(|(_, labels)| labels.clone());
                    if labels.is_none() {
                        outcome.unknown.push(index);
                    }
                    labels
                }
            });
        }
        found
    }

    /// Groups the series by this peer's replica index, which is its position in each series' owner list. Also
    /// returns their hashes.
    fn copies<'a>(
        &self,
        batch: &WriteBatch,
        labels: &'a [Option<Labels>],
    ) -> Result<(Copies<'a>, Vec<u64>), PushError> {
        let placement = self.placement.read().clone();
        let placement = placement.ok_or_else(|| self.unavailable("the ring is not known yet".to_owned()))?;
        let own = placement.nodes().iter().position(|node| node.address == self.address);
        let tenant = placement.tenant(&batch.tenant);
        let tenant = tenant.map_err(|error| self.unavailable(error.to_string()))?;
        let (mut copies, mut hashes) = (Copies::new(), Vec::new());
        for (index, labels) in (0u32..).zip(labels) {
            let Some(labels) = labels else { continue };
            let hash = series_hash(batch.tenant.as_str(), labels);
            hashes.push(hash);
            let owners = tenant.owners(hash);
            let copy = owners.iter().position(|owner| Some(usize::from(*owner)) == own);
            let copy = copy.ok_or_else(|| self.unavailable("it no longer owns one of the series".to_owned()))?;
            copies.entry(copy).or_default().push((index, labels));
        }
        Ok((copies, hashes))
    }

    /// Sends `series`, bisecting on conflicts, and returns the indices of the rejected ones.
    fn send<'a>(
        &'a self,
        batch: &'a WriteBatch,
        copy: usize,
        series: &'a [(u32, &'a Labels)],
        messages: &'a AtomicUsize,
    ) -> BoxFuture<'a, Result<Vec<u32>, PushError>> {
        Box::pin(async move {
            let all = || series.iter().map(|(index, _)| *index).collect();
            if messages.fetch_add(1, Ordering::Relaxed) >= MESSAGES_MAX {
                return Ok(all());
            }
            let message = write_request(batch.tenant.as_str(), copy as i64 + 1, body(batch, series));
            let response = within(&*self.clock, RESPONSE_TIMEOUT, self.client.write(message)).await;
            match response.unwrap_or_else(|| Err(WriteRefusal::Unavailable("timed out".to_owned()))) {
                Ok(()) => Ok(Vec::new()),
                // Thanos returns InvalidArgument, and stores nothing, when its replication factor is lower than ours. The
                // samples are valid, so the sender must retry them.
                Err(WriteRefusal::Unavailable(reason) | WriteRefusal::Invalid(reason)) => Err(self.pause(reason)),
                Err(_) if series.len() == 1 => Ok(all()),
                Err(_) => {
                    let (one, other) = series.split_at(series.len() / 2);
                    let mut refused = self.send(batch, copy, one, messages).await?;
                    refused.extend(self.send(batch, copy, other, messages).await?);
                    Ok(refused)
                }
            }
        })
    }
}

/// Encodes `series` of `batch` as a remote write 1.0 body.
fn body(batch: &WriteBatch, series: &[(u32, &Labels)]) -> Vec<u8> {
    let mut encoder = V1Encoder::default();
    for (index, labels) in series {
        let [floats, histograms, exemplars] = crate::decode::columns(batch, *index as usize);
        let points = Points {
            floats: &batch.floats[floats],
            histograms: &batch.histograms[histograms],
            exemplars: &batch.exemplars[exemplars],
        };
        encoder.series(labels.iter(), points);
    }
    encoder.finish()
}

/// Marks all samples of a series as rejected, since Thanos does not say which ones conflicted.
fn refuse(batch: &WriteBatch, series: u32, outcome: &mut WriteOutcome) {
    let [floats, histograms, _] = crate::decode::columns(batch, series as usize);
    for (kind, column) in [(SampleKind::Float, floats), (SampleKind::Histogram, histograms)] {
        outcome.exceptions.extend(column.map(|sample| Exception {
            series,
            sample: sample as u32,
            kind,
            verdict: Verdict::Rejected(Reason::OutOfOrder),
        }));
    }
}
