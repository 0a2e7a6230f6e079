//! Commits the histograms, exemplars and metadata of a batch, which are rare compared to floats.

use super::{
    Committed, NOT_CREATED, ShardWalk, Step, open,
    out_of_order::{Judged, OooStep},
    record_exception,
};
use crate::{
    head::{
        chunk::{FLAG_HISTOGRAM, NEVER},
        extras::StoredExemplar,
        out_of_order::OooValue,
        shard::{Shard, row_of},
    },
    series_admission::{Decision, HistogramGate, histogram_bytes},
    state::{Committer, TenantState},
    wal::{
        format::RecordKind,
        histograms::put_histogram,
        log::Log,
        out_of_order::OooEncoder,
        payload::{encode_metadata, put_exemplar},
    },
};
use model::{
    histogram::{Histogram, ResetHint},
    push::{SampleKind, SeriesId},
    sample::HistogramSample,
    verdict::{Reason, Verdict},
};
use std::sync::Arc;

impl Step<'_> {
    /// Commits the batch's histograms. They follow the same rules as floats, on a less optimised path.
    pub(super) fn histograms(
        &self,
        committer: &mut Committer,
        log: &mut Log,
        committed: &mut Committed,
        ooo: &mut OooStep<'_>,
    ) {
        if self.batch.histograms.is_empty() {
            return;
        }
        let Committer {
            shards,
            tenants,
            resolved,
            ..
        } = committer;
        let (core, tenant) = (self.core, &mut tenants[self.tenant as usize]);
        let mut gate = HistogramGate::open(&core.series_admission, &core.head, &core.settings, &self.batch.tenant);
        let mut walk = ShardWalk { shards, current: None };
        let mut payloads = (Vec::new(), OooEncoder::default());
        for (position, series) in self.batch.series.iter().enumerate() {
            let slot = match series.id {
                SeriesId::Known(known) => self.core.decode_ref(known).0,
                SeriesId::New(_) => resolved[position],
            };
            if committed.outcome.unknown.binary_search(&(position as u32)).is_ok() {
                continue;
            }
            for index in self.columns(position).histograms {
                let sample @ HistogramSample { at, histogram, start } = &self.batch.histograms[index];
                let judged = match walk.shard(slot) {
                    None => open(Verdict::Rejected(self.reason_not_created(slot, *at))),
                    Some(_) if histogram.validate().is_err() => {
                        Judged::Verdict(Verdict::Rejected(Reason::InvalidHistogram))
                    }
                    Some(shard) if *at <= shard.hot[row_of(slot)].last_at || self.acceptable.is_backfill(*at) => {
                        let value = OooValue::Histogram(Arc::clone(histogram));
                        ooo.sample(shard, row_of(slot), *at, value.starting(self.starts.stored(*start)))
                    }
                    Some(shard) => {
                        let hot = &shard.hot[row_of(slot)];
                        let is_histogram = hot.flags & FLAG_HISTOGRAM != 0;
                        let needs_zero = self.needs_zero(hot.last_at, *start, *at) && !histogram.is_stale();
                        let verdict = match gate.admit((slot, hot.number), is_histogram, histogram_bytes(histogram)) {
                            Decision::Admit => {
                                if needs_zero {
                                    self.histogram(shard, row_of(slot), &zero_before(sample), &mut payloads, tenant);
                                }
                                self.histogram(shard, row_of(slot), sample, &mut payloads, tenant)
                            }
                            Decision::Refuse => Verdict::Rejected(Reason::SeriesLimit),
                            Decision::Retry(reason) => {
                                committed.retry = Some(reason);
                                Verdict::Rejected(Reason::SeriesLimit)
                            }
                        };
                        committed.written += u64::from(verdict == Verdict::Written);
                        Judged::Verdict(verdict)
                    }
                };
                if judged != Judged::Verdict(Verdict::Written) {
                    record_exception(committed, position, index, SampleKind::Histogram, judged);
                }
            }
        }
        drop(walk);
        let (payload, started) = payloads;
        if started.samples() > 0 {
            log.record(RecordKind::StartedHistograms, self.durable, |out| {
                out.extend_from_slice(started.payload());
            });
        }
        if !payload.is_empty() {
            log.record(RecordKind::Histograms, self.durable, |out| {
                out.extend_from_slice(&payload)
            });
        }
    }

    /// Checks a histogram that is newer than the newest sample of its series, and appends it if it is acceptable.
    fn histogram(
        &self,
        shard: &mut Shard,
        row: usize,
        &HistogramSample {
            at,
            start,
            ref histogram,
        }: &HistogramSample,
        (payload, started): &mut (Vec<u8>, OooEncoder),
        tenant: &mut TenantState,
    ) -> Verdict {
        if at > self.acceptable.max {
            return Verdict::Rejected(Reason::TooFarInFuture);
        }
        if at < self.acceptable.min && shard.hot[row].last_at == NEVER {
            return Verdict::Rejected(Reason::TooOld);
        }
        let number = shard.hot[row].number;
        match self.starts.stores {
            true => started.push(number, at, &OooValue::Histogram(Arc::clone(histogram)).starting(start)),
            false => put_histogram(payload, number, at, histogram),
        }
        if shard.append_started_histogram(row, at, histogram, self.starts.stored(start)) {
            tenant.note_chunk(at);
        }
        tenant.newest = tenant.newest.max(at);
        tenant.oldest = tenant.oldest.min(at);
        Verdict::Written
    }

    /// Commits the batch's exemplars. Exemplars of series that are not in the head are rejected.
    pub(super) fn exemplars(&self, committer: &mut Committer, log: &mut Log, committed: &mut Committed) {
        if self.batch.exemplars.is_empty() {
            return;
        }
        let (max, admission) = (
            self.core.settings.exemplars_max(&self.batch.tenant),
            &self.core.series_admission,
        );
        let mut extras = self.core.extras.lock();
        let mut payload = Vec::new();
        for (position, series) in self.batch.series.iter().enumerate() {
            let slot = match series.id {
                SeriesId::Known(known) => self.core.decode_ref(known).0,
                // A later entry of the batch may have created the series.
                SeriesId::New(ref labels) if committer.resolved[position] == NOT_CREATED => {
                    let found = self.core.head.index.read().find(self.tenant, labels);
                    found.unwrap_or(NOT_CREATED)
                }
                SeriesId::New(_) => committer.resolved[position],
            };
            let number = self.core.head.index.read().number(slot);
            let is_unknown = committed.outcome.unknown.binary_search(&(position as u32)).is_ok();
            for index in self.columns(position).exemplars {
                let exemplar = &self.batch.exemplars[index];
                let verdict = match number {
                    _ if is_unknown => continue,
                    0 => Verdict::Rejected(Reason::InvalidExemplar),
                    _ if max == 0 || exemplar.at > self.acceptable.max => Verdict::Rejected(Reason::InvalidExemplar),
                    _ => extras.judge(self.tenant, number, exemplar),
                };
                if verdict != Verdict::Written {
                    record_exception(
                        committed,
                        position,
                        index,
                        SampleKind::Exemplar,
                        Judged::Verdict(verdict),
                    );
                    continue;
                }
                put_exemplar(&mut payload, number, exemplar);
                extras.make_room(self.tenant, exemplar, admission.memory_share());
                let exemplar = exemplar.clone();
                extras.put_exemplar(self.tenant, StoredExemplar { slot, number, exemplar }, max);
            }
        }
        admission.extras.set(extras.bytes());
        let lost = extras.take_lost();
        admission.lost_exemplars.inc_by(lost);
        if lost > 0 && extras.is_log_due(self.tenant, self.core.env.clock.now()) {
            tracing::warn!(
                tenant = %self.batch.tenant, exemplars_max = max,
                "dropping exemplars that no block has yet; raise exemplars_max or --memory.limit, or send fewer"
            );
        }
        if !payload.is_empty() {
            log.record(RecordKind::Exemplars, self.durable, |out| {
                out.extend_from_slice(&payload)
            });
        }
    }

    /// Stores and logs the batch's metadata that is new or changed.
    pub(super) fn metadata(&self, log: &mut Log) {
        if self.batch.metadata.is_empty() {
            return;
        }
        let (max, admission) = (self.core.settings.tenant_metadata_max, &self.core.series_admission);
        let mut extras = self.core.extras.lock();
        let is_new = |metadata: &&_| {
            if extras.has_metadata(self.tenant, metadata) {
                return false;
            }
            let fits = extras.admits_metadata(self.tenant, metadata, admission.memory_share());
            admission.count_dropped_metadata(u64::from(!fits));
            fits && extras.put_metadata(self.tenant, metadata, max)
        };
        let new: Vec<_> = self.batch.metadata.iter().filter(is_new).collect();
        admission.extras.set(extras.bytes());
        if !new.is_empty() {
            log.record(RecordKind::Metadata, self.durable, |out| {
                encode_metadata(out, &self.batch.tenant, new.into_iter());
            });
        }
    }
}

/// Returns an empty histogram at the start timestamp of `sample`, with the same bucket layout.
fn zero_before(sample: &HistogramSample) -> HistogramSample {
    let zero = Histogram {
        reset_hint: ResetHint::Reset,
        integer: sample.histogram.integer,
        schema: sample.histogram.schema,
        zero_threshold: sample.histogram.zero_threshold,
        custom_values: sample.histogram.custom_values.clone(),
        ..Histogram::default()
    };
    HistogramSample {
        at: sample.start,
        start: 0,
        histogram: Arc::new(zero),
    }
}
