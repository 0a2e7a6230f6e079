//! Merges a tenant's concurrent batches for one sink, because a message costs as much as hundreds of samples.
//!
//! Batches wait until their number reaches the recent peak of concurrent batches. So a single sender never waits, and
//! the batches of a few synchronous senders are sent as soon as all have arrived.

use super::{retryable_error, shared::Shared};
use futures::channel::oneshot;
use model::{
    env::within,
    memory::{Charge, Consumer},
    push::{Origin, Push, PushError, SampleKind, WriteBatch, WriteOutcome},
    tenant::Tenant,
    time::Timestamp,
};
use proto::push::batch_bytes;
use std::{collections::HashMap, sync::Arc, time::Duration};
use tracing_mutex::parkinglot::Mutex;

/// A merged batch is sent once it has this many samples. A batch of half as many is sent by itself.
const SAMPLES_MAX: usize = 2048;

/// A batch whose receive time in milliseconds is a multiple of this is not merged, by any member. Owners need some
/// unmerged requests to detect series that differ only in a replica label but come from one sender.
const UNMERGED_ONE_IN: Timestamp = 61;

/// How long a tenant without batches is remembered.
const IDLE_MAX: Duration = Duration::from_secs(1);

type Outcome = Result<WriteOutcome, PushError>;

/// The result of a batch, and how it was sent.
pub(super) enum Sent {
    Alone(Outcome),
    /// The batch was merged with others, so an error may have been caused by another batch.
    Merged(Outcome),
}

impl Sent {
    pub(super) fn into_outcome(self) -> Outcome {
        let (Sent::Alone(outcome) | Sent::Merged(outcome)) = self;
        outcome
    }
}

pub(super) struct Merger {
    shared: Arc<Shared>,
    /// The longest that a batch waits for others.
    delay: Duration,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    tenants: HashMap<Tenant, Traffic>,
    /// The monotonic time at which idle tenants were last removed.
    swept_at: Duration,
}

/// The batches of one tenant.
#[derive(Default)]
struct Traffic {
    /// The number of batches that have arrived and have no result yet.
    in_progress: usize,
    /// The number of batches to collect before sending them.
    expected: usize,
    /// The monotonic time at which a batch last got its result.
    ended_at: Duration,
    /// The waiting batches, and the channel to the task that will send them.
    waiting: Option<(Merged, oneshot::Sender<Merged>)>,
}

/// Counts a batch as in progress until it is dropped.
struct InProgress<'a>(&'a Merger, &'a Tenant);

impl Drop for InProgress<'_> {
    fn drop(&mut self) {
        let now = self.0.shared.env.clock.monotonic();
        if let Some(traffic) = self.0.state.lock().tenants.get_mut(self.1) {
            (traffic.in_progress, traffic.ended_at) = (traffic.in_progress - 1, now);
        }
    }
}

fn samples(batch: &WriteBatch) -> usize {
    batch.floats.len() + batch.histograms.len() + batch.exemplars.len()
}

impl Merger {
    pub(super) fn new(shared: &Arc<Shared>, delay: Duration) -> Arc<Self> {
        Arc::new(Self {
            shared: Arc::clone(shared),
            delay,
            state: Mutex::default(),
        })
    }

    /// Pushes `batch` to `sink`, which must be the same in all calls.
    pub(super) async fn push(
        self: &Arc<Self>,
        sink: Arc<dyn Push>,
        (origin, batch): (Origin, &WriteBatch),
        received: Timestamp,
    ) -> Sent {
        if samples(batch) >= SAMPLES_MAX / 2 || received % UNMERGED_ONE_IN == 0 {
            return Sent::Alone(sink.push_from(origin, batch, received).await);
        }
        let _in_progress = InProgress(self, &batch.tenant);
        match self.join(&sink, (origin, batch), received) {
            None => Sent::Alone(sink.push_from(origin, batch, received).await),
            Some(result) => (result.await).unwrap_or_else(|_| Sent::Merged(Err(retryable_error(ABORTED.to_owned())))),
        }
    }

    /// Adds `batch` to the waiting batches. Returns `None` if it need not wait.
    fn join(
        self: &Arc<Self>,
        sink: &Arc<dyn Push>,
        (origin, batch): (Origin, &WriteBatch),
        received: Timestamp,
    ) -> Option<oneshot::Receiver<Sent>> {
        let (now, state) = (self.shared.env.clock.monotonic(), &mut *self.state.lock());
        if now >= state.swept_at + IDLE_MAX {
            state.swept_at = now;
            let is_active = |traffic: &Traffic| traffic.in_progress > 0 || now < traffic.ended_at + IDLE_MAX;
            state.tenants.retain(|_, traffic| is_active(traffic));
        }
        let traffic = state.tenants.entry(batch.tenant.clone()).or_default();
        traffic.in_progress += 1;
        traffic.expected = traffic.expected.max(traffic.in_progress);
        if traffic.expected == 1 && traffic.waiting.is_none() {
            return None;
        }
        let (merged, _) = traffic.waiting.get_or_insert_with(|| {
            let (release, released) = oneshot::channel();
            let send = Arc::clone(self).send(Arc::clone(sink), batch.tenant.clone(), released);
            self.shared.env.spawn.task("merge", Box::pin(send));
            let charge = self.shared.env.memory().charge(Consumer::Writes);
            (Merged::new(&batch.tenant, origin, charge), release)
        });
        let result = merged.add(batch, received);
        if merged.parts.len() >= traffic.expected || samples(&merged.batch) >= SAMPLES_MAX {
            traffic.release();
        }
        Some(result)
    }

    /// Waits until the tenant's waiting batches are released or the delay has passed, and sends them.
    async fn send(self: Arc<Self>, sink: Arc<dyn Push>, tenant: Tenant, mut released: oneshot::Receiver<Merged>) {
        let merged = match within(&*self.shared.env.clock, self.delay, &mut released).await {
            Some(merged) => merged.ok(),
            None => self.expire(&tenant, &mut released),
        };
        if let Some(merged) = merged {
            self.shared.metrics.merges.inc_by(merged.parts.len() as u64 - 1);
            let outcome = sink.push_from(merged.origin, &merged.batch, merged.received).await;
            merged.respond(outcome);
        }
    }

    /// Takes the batches whose delay has passed. Fewer have arrived than expected, so this also lowers the expected
    /// number.
    fn expire(&self, tenant: &Tenant, released: &mut oneshot::Receiver<Merged>) -> Option<Merged> {
        let mut state = self.state.lock();
        if let Some(merged) = released.try_recv().ok()? {
            return Some(merged);
        }
        let traffic = state.tenants.get_mut(tenant)?;
        traffic.expected = traffic.in_progress.max(traffic.expected / 2);
        Some(traffic.waiting.take()?.0)
    }
}

impl Traffic {
    fn release(&mut self) {
        if let Some((merged, release)) = self.waiting.take() {
            // The task ends early only when the process stops.
            _ = release.send(merged);
        }
    }
}

const ABORTED: &str = "internal error in a merged write; see the log";

/// Several batches in one.
struct Merged {
    batch: WriteBatch,
    origin: Origin,
    received: Timestamp,
    parts: Vec<(Offsets, oneshot::Sender<Sent>)>,
    charge: Charge,
}

/// Where a batch begins in the columns of a merged one.
#[derive(Clone, Copy)]
struct Offsets {
    series: u32,
    floats: u32,
    histograms: u32,
    exemplars: u32,
}

impl Merged {
    fn new(tenant: &Tenant, origin: Origin, charge: Charge) -> Self {
        Self {
            batch: WriteBatch {
                tenant: tenant.clone(),
                ..WriteBatch::default()
            },
            origin,
            received: Timestamp::MIN,
            parts: Vec::new(),
            charge,
        }
    }

    fn add(&mut self, batch: &WriteBatch, received: Timestamp) -> oneshot::Receiver<Sent> {
        let (whole, (respond, result)) = (&mut self.batch, oneshot::channel());
        let offsets = Offsets {
            series: whole.series.len() as u32,
            floats: whole.floats.len() as u32,
            histograms: whole.histograms.len() as u32,
            exemplars: whole.exemplars.len() as u32,
        };
        whole.append(batch, 0..batch.series.len() as u32);
        whole.metadata.extend_from_slice(&batch.metadata);
        self.charge.grow(batch_bytes(batch));
        self.received = self.received.max(received);
        if !self.parts.is_empty() {
            self.origin = Origin::Merged;
        }
        self.parts.push((offsets, respond));
        result
    }

    /// Gives each batch its part of the `outcome`.
    fn respond(self, outcome: Outcome) {
        let mut outcomes = outcome.map(|outcome| self.divide(outcome).into_iter());
        let sent = if self.parts.len() == 1 {
            Sent::Alone
        } else {
            Sent::Merged
        };
        for (_, respond) in self.parts {
            let outcome = outcomes.as_mut().map(|all| all.next().unwrap_or_default());
            // The request may have been cancelled.
            _ = respond.send(sent(outcome.map_err(|error| error.clone())));
        }
    }

    fn divide(&self, outcome: WriteOutcome) -> Vec<WriteOutcome> {
        let mut outcomes = vec![WriteOutcome::default(); self.parts.len()];
        let locate = |series: u32| {
            let part = self.parts.partition_point(|(offsets, _)| offsets.series <= series) - 1;
            (part, self.parts[part].0)
        };
        for (series, reference) in outcome.refs {
            let (part, offsets) = locate(series);
            outcomes[part].refs.push((series - offsets.series, reference));
        }
        for series in outcome.unknown {
            let (part, offsets) = locate(series);
            outcomes[part].unknown.push(series - offsets.series);
        }
        for mut exception in outcome.exceptions {
            let (part, offsets) = locate(exception.series);
            exception.series -= offsets.series;
            exception.sample -= match exception.kind {
                SampleKind::Float => offsets.floats,
                SampleKind::Histogram => offsets.histograms,
                SampleKind::Exemplar => offsets.exemplars,
            };
            outcomes[part].exceptions.push(exception);
        }
        outcomes
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use model::{
        label::Labels,
        memory::Budget,
        push::{Exception, SeriesId, SeriesRef},
        sample::{Exemplar, FloatSample},
        verdict::Verdict,
    };
    use proptest::{collection::vec, prelude::*};

    /// Returns an outcome that depends on each series and sample, but not on where they are in the batch.
    fn judge(batch: &WriteBatch) -> WriteOutcome {
        let mut outcome = WriteOutcome::default();
        for (series, one) in (0..).zip(&batch.series) {
            match one.id {
                SeriesId::Known(SeriesRef(0)) => outcome.unknown.push(series),
                SeriesId::Known(reference) => outcome.refs.push((series, reference)),
                SeriesId::New(_) => {}
            }
            let [floats, _, exemplars] = batch.columns(series as usize);
            let floats = floats.map(|index| (SampleKind::Float, index, batch.floats[index].at));
            let exemplars = exemplars.map(|index| (SampleKind::Exemplar, index, batch.exemplars[index].at));
            let odd = floats.chain(exemplars).filter(|(.., at)| at % 2 == 1);
            outcome.exceptions.extend(odd.map(|(kind, sample, _)| Exception {
                series,
                sample: sample as u32,
                kind,
                verdict: Verdict::Duplicate,
            }));
        }
        outcome
    }

    proptest! {
        #[test]
        fn each_batch_gets_the_outcome_that_it_would_get_alone(
            batches in vec(vec((0..4_u64, vec(0..4_i64, 0..3), vec(0..4_i64, 0..3)), 0..4), 1..6),
        ) {
            let mut merged = Merged::new(&Tenant::default(), Origin::New, Budget::new(usize::MAX).charge(Consumer::Writes));
            let results = Vec::from_iter(batches.into_iter().map(|series| {
                let mut batch = WriteBatch::default();
                for (reference, floats, exemplars) in series {
                    batch.floats.extend(floats.into_iter().map(|at| FloatSample { at, value: 0.0, start: 0 }));
                    let exemplar = |at| Exemplar { labels: Labels::empty(), value: 0.0, at };
                    batch.exemplars.extend(exemplars.into_iter().map(exemplar));
                    batch.finish_series(SeriesId::Known(SeriesRef(reference)));
                }
                (merged.add(&batch, 0), judge(&batch))
            }));
            let outcome = judge(&merged.batch);
            merged.respond(Ok(outcome));
            for (mut result, expected) in results {
                prop_assert_eq!(result.try_recv().unwrap().map(Sent::into_outcome), Some(Ok(expected)));
            }
        }
    }
}
