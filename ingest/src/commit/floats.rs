//! Commits the floats of a batch: the hot loop under the commit lock.

use super::{
    Committed, ShardWalk, Step, is_series, open,
    out_of_order::{Judged, OooStep},
    record_exception,
};
use crate::{
    head::{
        chunk::NEVER,
        out_of_order::OooValue,
        shard::{SHARD_SLOTS, Shard, row_of, shard_of},
    },
    state::Committer,
    wal::{floats::FloatsEncoder, format::RecordKind, log::Log, starts::StartsEncoder},
};
use model::{
    push::{SampleKind, SeriesId},
    sample::{FloatSample, is_stale},
    time::Timestamp,
    verdict::{Reason, Verdict},
};
use std::ops::Range;

impl Step<'_> {
    /// Checks and stores the batch's floats.
    pub(super) fn floats(
        &self,
        committer: &mut Committer,
        log: &mut Log,
        committed: &mut Committed,
        ooo: &mut OooStep<'_>,
    ) {
        match self.starts.is_any() {
            true => self.started_floats(committer, log, committed, ooo),
            false => self.each_float::<false>(committer, log, committed, ooo),
        }
    }

    #[inline(never)]
    fn started_floats(
        &self,
        committer: &mut Committer,
        log: &mut Log,
        committed: &mut Committed,
        ooo: &mut OooStep<'_>,
    ) {
        self.each_float::<true>(committer, log, committed, ooo);
    }

    /// Checks and stores each float. With `STARTS`, it also handles start timestamps and skips the fast path.
    #[inline(always)]
    fn each_float<const STARTS: bool>(
        &self,
        committer: &mut Committer,
        log: &mut Log,
        committed: &mut Committed,
        ooo: &mut OooStep<'_>,
    ) {
        if self.batch.floats.is_empty() {
            return self.find_unknown(committer, committed);
        }
        let epoch = log.epoch();
        let begin = log.begin();
        let mut encoder = log.floats();
        let Committer {
            shards,
            tenants,
            resolved,
            ..
        } = committer;
        let tenant = &mut tenants[self.tenant as usize];
        let order = self.order(resolved);
        let mut walk = ShardWalk { shards, current: None };
        let (mut newest, mut oldest) = (tenant.newest, tenant.oldest);
        let (mut next, mut starts) = (0, StartsEncoder::default());
        while next < self.batch.series.len() {
            if !STARTS && order.is_none() {
                let appended = self.append_run(next, &mut walk, epoch, &mut encoder, (&mut oldest, &mut newest));
                next += appended;
                if next == self.batch.series.len() {
                    break;
                }
            }
            let nth = next;
            next += 1;
            let position = match &order {
                None => nth,
                Some(order) => order.position(nth, self, &mut walk, resolved),
            };
            let series = &self.batch.series[position];
            let range = self.floats_of(position);
            let (slot, generation) = match series.id {
                SeriesId::Known(known) => {
                    let (slot, generation) = self.core.decode_ref(known);
                    (slot, Some(generation))
                }
                SeriesId::New(_) => (resolved[position], None),
            };
            let Some(shard) = walk.shard(slot) else {
                self.reject_missing_series(position, slot, generation.is_some(), range, committed);
                continue;
            };
            let row = row_of(slot);
            if order.is_none() {
                shard.prefetch_ahead(row);
            }
            if !is_series(shard, row, generation, self.tenant) {
                committed.outcome.unknown.push(position as u32);
                continue;
            }
            if let ([sample], Some(generation)) = (&self.batch.floats[range.clone()], generation)
                && !STARTS
                && sample.at <= self.acceptable.max
                && let known = (self.tenant, generation)
                && let value = (sample.at, sample.value.to_bits())
                && let Some((number, base)) = shard.try_append_fast(row, known, value, epoch)
            {
                encoder.push(number, sample.at, value.1, base);
                (newest, oldest) = (newest.max(sample.at), oldest.min(sample.at));
                continue;
            }
            for (offset, sample) in self.batch.floats[range.clone()].iter().enumerate() {
                let mut store = |shard: &mut Shard, sample: &FloatSample| {
                    let encoders = (&mut encoder, &mut starts);
                    self.float::<STARTS>(shard, row, sample, epoch, encoders, ooo, |at| tenant.note_chunk(at))
                };
                if STARTS && !is_stale(sample.value) && self.needs_zero(shard.hot[row].last_at, sample.start, sample.at)
                {
                    let at = sample.start;
                    store(
                        shard,
                        &FloatSample {
                            at,
                            ..FloatSample::default()
                        },
                    );
                    oldest = oldest.min(at);
                }
                let judged = store(shard, sample);
                if judged == Judged::Verdict(Verdict::Written) {
                    newest = newest.max(sample.at);
                    oldest = oldest.min(sample.at);
                    continue;
                }
                record_exception(committed, position, range.start + offset, SampleKind::Float, judged);
            }
        }
        (tenant.newest, tenant.oldest) = (newest, oldest);
        committed.outcome.unknown.sort_unstable();
        let samples = encoder.samples();
        encoder.finish();
        committed.written += samples;
        if let Some(starts) = starts.finish() {
            log.extend(&starts);
            log.end(begin, RecordKind::StartedFloats, self.durable);
        } else if samples > 0 {
            log.end(begin, RecordKind::Floats, self.durable);
        } else {
            log.abandon(begin);
        }
    }

    /// Fast path: stores floats while each is the only sample of a known series, continues its open chunk, and is in
    /// the same shard as the first. Nearly all are, so this loop is kept small enough to run in registers. Returns the
    /// number of series handled.
    #[inline(never)]
    fn append_run(
        &self,
        first: usize,
        walk: &mut ShardWalk<'_>,
        epoch: u32,
        encoder: &mut FloatsEncoder<'_>,
        (oldest, newest): (&mut Timestamp, &mut Timestamp),
    ) -> usize {
        let begin = self.floats_of(first).start;
        let (series, floats) = (&self.batch.series[first..], &self.batch.floats[begin..]);
        let Some(SeriesId::Known(known)) = series.first().map(|series| &series.id) else {
            return 0;
        };
        let number = shard_of(self.core.decode_ref(*known).0);
        let Some(shard) = walk.shard((number * SHARD_SLOTS) as u32) else {
            return 0;
        };
        let mut at_before = NEVER;
        let mut ends = begin as u32..;
        let mut count = 0;
        for (series, sample) in series.iter().zip(floats) {
            ends.next();
            let SeriesId::Known(known) = series.id else { break };
            let (slot, generation) = self.core.decode_ref(known);
            if series.floats_end != ends.start || shard_of(slot) != number || sample.at > self.acceptable.max {
                break;
            }
            let (row, bits) = (row_of(slot), sample.value.to_bits());
            shard.prefetch_ahead(row);
            let Some((number, base)) = shard.try_append_fast(row, (self.tenant, generation), (sample.at, bits), epoch)
            else {
                break;
            };
            encoder.push(number, sample.at, bits, base);
            if sample.at != at_before {
                at_before = sample.at;
                (*oldest, *newest) = ((*oldest).min(at_before), (*newest).max(at_before));
            }
            count += 1;
        }
        count
    }

    /// Returns the index range in `batch.floats` of the samples of the series at `position`.
    #[inline(always)]
    pub(super) fn floats_of(&self, position: usize) -> Range<usize> {
        let series = &self.batch.series;
        let end = (series[position].floats_end as usize).min(self.batch.floats.len());
        let begin = position
            .checked_sub(1)
            .map_or(0, |before| series[before].floats_end as usize);
        begin.min(end)..end
    }

    /// Checks a float, and stores it if it is new and acceptable.
    #[inline(always)]
    #[expect(
        clippy::too_many_arguments,
        reason = "the innermost step, whose parts are borrowed one by one"
    )]
    fn float<const STARTS: bool>(
        &self,
        shard: &mut Shard,
        row: usize,
        sample: &FloatSample,
        epoch: u32,
        (encoder, starts): (&mut FloatsEncoder<'_>, &mut StartsEncoder),
        ooo: &mut OooStep<'_>,
        begun: impl FnOnce(Timestamp),
    ) -> Judged {
        let (at, bits) = (sample.at, sample.value.to_bits());
        let start = if STARTS { self.starts.stored(sample.start) } else { 0 };
        let hot = &mut shard.hot[row];
        if at <= hot.last_at {
            return old_float(shard, row, at, (bits, start), ooo);
        }
        if at > self.acceptable.max {
            return Judged::Verdict(Verdict::Rejected(Reason::TooFarInFuture));
        }
        if at < self.acceptable.min {
            if self.acceptable.is_backfill(at) {
                return old_float(shard, row, at, (bits, start), ooo);
            }
            // Only a series' first sample is rejected as too old here: any later in-order sample is newer than one that
            // was accepted.
            if hot.last_at == NEVER {
                return open(Verdict::Rejected(Reason::TooOld));
            }
        }
        let base = if hot.epoch == epoch { hot.last_bits } else { 0 };
        let number = hot.number;
        hot.epoch = epoch;
        let begins = if STARTS {
            starts.push(start);
            shard.append_started_float(row, at, bits, start)
        } else {
            shard.append_float(row, at, bits)
        };
        if begins {
            begun(at);
        }
        encoder.push(number, at, bits, base);
        Judged::Verdict(Verdict::Written)
    }

    /// Records the verdicts for the floats of a series that is not in the head.
    fn reject_missing_series(
        &self,
        position: usize,
        slot: u32,
        by_ref: bool,
        floats: Range<usize>,
        committed: &mut Committed,
    ) {
        if by_ref {
            committed.outcome.unknown.push(position as u32);
            return;
        }
        for index in floats {
            let reason = self.reason_not_created(slot, self.batch.floats[index].at);
            let judged = open(Verdict::Rejected(reason));
            record_exception(committed, position, index, SampleKind::Float, judged);
        }
    }

    /// Finds the stale series references in a batch without floats.
    fn find_unknown(&self, committer: &Committer, committed: &mut Committed) {
        let mut walk = ShardWalk {
            shards: &committer.shards,
            current: None,
        };
        for (position, series) in self.batch.series.iter().enumerate() {
            let SeriesId::Known(known) = series.id else { continue };
            let (slot, generation) = self.core.decode_ref(known);
            let shard = walk.shard(slot);
            if !shard.is_some_and(|shard| is_series(shard, row_of(slot), Some(generation), self.tenant)) {
                committed.outcome.unknown.push(position as u32);
            }
        }
    }
}

/// Passes an out-of-order or backfilled float to the out-of-order path and returns its verdict.
#[cold]
fn old_float(
    shard: &mut Shard,
    row: usize,
    at: Timestamp,
    (bits, start): (u64, Timestamp),
    ooo: &mut OooStep<'_>,
) -> Judged {
    ooo.sample(shard, row, at, OooValue::Float(bits).starting(start))
}
