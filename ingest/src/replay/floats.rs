//! Applies replayed floats to the head, one shard per thread.
//!
//! Most of replay's time is spent here. Partitioning by shard keeps the order within each series. Changes to tenant
//! state are collected and applied at the end.

use crate::{
    head::shard::{SHARD_SLOTS, Shard, row_of, shard_of},
    lock::Mutex,
    state::TenantState,
    wal::floats::{FloatRun, FloatRuns},
};
use model::time::Timestamp;
use rayon::iter::{IndexedParallelIterator as _, IntoParallelRefMutIterator as _, ParallelIterator as _};
use std::{collections::HashMap, sync::Arc};

/// Timestamps at which a local block already has samples of a series, given as an inclusive time range and a step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Cut {
    pub(crate) from: Timestamp,
    pub(crate) until: Timestamp,
    /// The interval between the block's timestamps in milliseconds, counted from `from`. A step of 1 means that every
    /// timestamp in the range counts as being in the block.
    pub(crate) step: i64,
}

impl Cut {
    /// Returns `Cut`s that together contain exactly the timestamps in `times`, which must be ascending.
    pub(crate) fn exactly(times: &[Timestamp]) -> Vec<Self> {
        let mut cuts: Vec<Self> = Vec::new();
        for &at in times {
            match cuts.last_mut() {
                Some(last) if last.until == last.from && at > last.from => {
                    (last.until, last.step) = (at, at - last.from)
                }
                Some(last) if at == last.until.saturating_add(last.step) => last.until = at,
                _ => cuts.push(Self {
                    from: at,
                    until: at,
                    step: 1,
                }),
            }
        }
        cuts
    }

    /// Returns a `Cut` that contains no timestamp but keeps `until`, for a block whose exact contents are unknown.
    pub(crate) fn end_only(self) -> Self {
        Self {
            from: Timestamp::MAX,
            ..self
        }
    }

    fn has(&self, at: Timestamp) -> bool {
        (self.from..=self.until).contains(&at) && (at - self.from) % self.step == 0
    }
}

/// For each series slot, the timestamps whose samples are already in blocks. Series without such samples have no entry.
#[derive(Debug, Default)]
pub(crate) struct Cuts(pub(crate) HashMap<u32, Vec<Cut>>);

impl Cuts {
    /// Returns the timestamps at which local blocks already have samples of the series in `slot`.
    #[inline]
    pub(crate) fn of(&self, slot: u32) -> &[Cut] {
        if self.0.is_empty() {
            return &[];
        }
        self.0.get(&slot).map_or(&[], Vec::as_slice)
    }
}

/// Returns whether the sample at `at` is in a block.
pub(crate) fn is_cut(cuts: &[Cut], at: Timestamp) -> bool {
    cuts.iter().any(|cut| cut.has(at))
}

/// A run of a record's values whose series numbers have been resolved to shard rows. It holds either one sample for
/// each of several consecutive rows, all at one timestamp, or several samples of one row.
struct ResolvedRun {
    row: u32,
    count: u32,
    at: Timestamp,
    /// The index of the run's WAL record in `Floats::records`.
    record: u32,
    /// The offset of the run's values in the record.
    from: u32,
    /// The offset of the run's timestamps in the record, if the run belongs to one series.
    times: Option<u32>,
}

/// The queued floats of one shard.
#[derive(Default)]
struct ShardQueue {
    runs: Vec<ResolvedRun>,
    /// Samples added to the head.
    put: u64,
    /// The tenant and the oldest and newest timestamp of the added samples. Consecutive samples of one tenant share an
    /// entry.
    spans: Vec<(u32, Timestamp, Timestamp)>,
    /// The tenant and first timestamp of each new chunk.
    begun: Vec<(u32, Timestamp)>,
}

/// Floats queued for the head. The buffers are reused.
#[derive(Default)]
pub(crate) struct Floats {
    /// The queues, indexed by shard.
    parts: Vec<ShardQueue>,
    records: Vec<FloatRuns>,
}

impl Floats {
    /// Queues `count` values of `run`, skipping its first `skip`. The run starts at offset `from` in the record that is
    /// next passed to [`Self::end_record`]. The values belong to `slot` and, unless the run is of one series, the
    /// following slots.
    pub(crate) fn add(&mut self, slot: u32, run: &FloatRun, from: u32, skip: u32, count: u32) {
        let (mut slot, mut skip, end) = (slot, skip, skip + count);
        while skip < end {
            let room = (SHARD_SLOTS - row_of(slot)) as u32;
            let count = match run.times {
                Some(_) => end - skip,
                None => room.min(end - skip),
            };
            let shard = shard_of(slot);
            if shard >= self.parts.len() {
                self.parts.resize_with(shard + 1, ShardQueue::default);
            }
            self.parts[shard].runs.push(ResolvedRun {
                row: row_of(slot) as u32,
                count,
                at: run.at,
                record: self.records.len() as u32,
                from: from + skip,
                times: run.times.map(|times| times + skip),
            });
            (slot, skip) = (slot.wrapping_add(count), skip + count);
        }
    }

    /// Returns whether nothing is queued.
    pub(crate) fn is_empty(&self) -> bool {
        self.records.is_empty()
    }

    /// Takes ownership of the record whose runs were just added.
    pub(crate) fn end_record(&mut self, record: FloatRuns) {
        self.records.push(record);
    }

    /// Applies all queued floats to `shards`. Returns the number that were neither in the head nor in a block. Moves
    /// the records' buffers to `free_buffers`.
    pub(crate) fn put(
        &mut self,
        shards: &[Arc<Mutex<Shard>>],
        tenants: &mut [TenantState],
        cuts: &Cuts,
        free_buffers: &mut Vec<FloatRuns>,
    ) -> u64 {
        if self.records.is_empty() {
            return 0;
        }
        let records = &self.records;
        self.parts
            .par_iter_mut()
            .zip(shards)
            .enumerate()
            .filter(|(_, (part, _))| !part.runs.is_empty())
            .for_each(|(number, (part, shard))| {
                part.put(records, &mut shard.lock(), (number * SHARD_SLOTS) as u32, cuts);
            });
        let mut put = 0;
        for part in &mut self.parts {
            put += std::mem::take(&mut part.put);
            for (tenant, oldest, newest) in part.spans.drain(..) {
                note(&mut tenants[tenant as usize], None, (oldest, newest));
            }
            for (tenant, at) in part.begun.drain(..) {
                tenants[tenant as usize].note_chunk(at);
            }
        }
        free_buffers.append(&mut self.records);
        put
    }
}

impl ShardQueue {
    /// Applies all runs to the shard whose first slot is `first`.
    fn put(&mut self, records: &[FloatRuns], shard: &mut Shard, first: u32, cuts: &Cuts) {
        let runs = std::mem::take(&mut self.runs);
        for run in &runs {
            let record = &records[run.record as usize];
            let bits = &record.bits[run.from as usize..][..run.count as usize];
            match run.times {
                None => self.put_across_series(shard, (run.row, run.at), bits, |row| cuts.of(first + row)),
                Some(times) => {
                    let cuts = cuts.of(first + run.row);
                    for (&at, &bits) in record.times[times as usize..].iter().zip(bits) {
                        self.put_float(shard, run.row, (at, bits), cuts);
                    }
                }
            }
        }
        self.runs = runs;
        self.runs.clear();
    }

    /// Applies floats with one timestamp to consecutive rows.
    fn put_across_series<'c>(
        &mut self,
        shard: &mut Shard,
        (first, at): (u32, Timestamp),
        bits: &[u64],
        cuts: impl Fn(u32) -> &'c [Cut],
    ) {
        let mut noted = u32::MAX;
        for (row, &bits) in (first..).zip(bits) {
            shard.prefetch_ahead(row as usize);
            let cuts = cuts(row);
            // Fast path: the sample continues its chunk. `note` is called only when the tenant changes, since all
            // samples have the same timestamp.
            if cuts.is_empty() && shard.try_replay_fast(row as usize, at, bits) {
                self.put += 1;
                let tenant = shard.hot[row as usize].tenant;
                if tenant != noted {
                    self.note(tenant, at);
                    noted = tenant;
                }
            } else {
                self.put_float(shard, row, (at, bits), cuts);
            }
        }
    }

    fn put_float(&mut self, shard: &mut Shard, row: u32, (at, bits): (Timestamp, u64), cuts: &[Cut]) {
        let Some(begins) = put_float(shard, row as usize, at, bits, cuts) else {
            return;
        };
        self.put += 1;
        let tenant = shard.hot[row as usize].tenant;
        self.note(tenant, at);
        if begins {
            self.begun.push((tenant, at));
        }
    }

    /// Extends the tenant's time range with `at`.
    fn note(&mut self, tenant: u32, at: Timestamp) {
        match self.spans.last_mut().filter(|span| span.0 == tenant) {
            Some((_, oldest, newest)) => (*oldest, *newest) = (at.min(*oldest), at.max(*newest)),
            None => self.spans.push((tenant, at, at)),
        }
    }
}

/// Appends a float and returns whether it started a chunk, or `None` if it is already in the head or a block.
#[inline]
pub(crate) fn put_float(shard: &mut Shard, row: usize, at: Timestamp, bits: u64, cuts: &[Cut]) -> Option<bool> {
    if at <= shard.hot[row].last_at {
        return None;
    }
    if !cuts.is_empty() && is_cut(cuts, at) {
        // The block has the sample, so only the series' newest timestamp and value are updated.
        shard.catch_up(row, at, Some(bits));
        return None;
    }
    Some(shard.append_float(row, at, bits))
}

/// Records a tenant's new samples: their time range and the start of a new chunk, if any.
#[inline]
pub(crate) fn note(tenant: &mut TenantState, chunk: Option<Timestamp>, (oldest, newest): (Timestamp, Timestamp)) {
    tenant.oldest = tenant.oldest.min(oldest);
    tenant.newest = tenant.newest.max(newest);
    if let Some(at) = chunk {
        tenant.note_chunk(at);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::head::chunk::Hot;
    use model::{tenant::Tenant, time::TimeRange};

    #[test]
    fn cuts_built_from_timestamps_contain_exactly_those_timestamps() {
        let times = [3, 10, 20, 30, 31, 32, 50, 51, 53, 90];
        let cuts = Cut::exactly(&times);
        assert!(cuts.len() <= 5, "{cuts:?}");
        for at in 0..100 {
            assert_eq!(is_cut(&cuts, at), times.contains(&at), "{at} of {cuts:?}");
        }
    }

    #[test]
    fn replay_appends_floats_in_order_and_skips_duplicates_and_samples_in_blocks() {
        let shards: Vec<_> = (0..3)
            .map(|_| Arc::new(Mutex::new(Shard::counting(Arc::default()))))
            .collect();
        let slots: Vec<u32> = (0..60).map(|index| index * SHARD_SLOTS as u32 / 20).collect();
        for &slot in &slots {
            let hot = Hot::new(u64::from(slot) + 1, slot % 2);
            shards[shard_of(slot)].lock().insert(row_of(slot), hot);
        }
        let tenant = |name: &str| TenantState::new(Tenant::new(name).unwrap(), 0, Default::default());
        let mut tenants = [tenant("even"), tenant("odd")];
        // One series' samples with timestamps below 50 are already in a block.
        let cuts = Cuts(HashMap::from([(
            slots[7],
            vec![Cut {
                from: 0,
                until: 49,
                step: 1,
            }],
        )]));
        let (mut floats, mut put, mut free_buffers) = (Floats::default(), 0, Vec::new());
        for batch in 0..10i64 {
            // Each batch overlaps the previous one.
            for at in (batch * 10).saturating_sub(5).max(1)..batch * 10 + 10 {
                let record = FloatRuns {
                    bits: vec![(at as f64).to_bits(); slots.len()],
                    ..FloatRuns::default()
                };
                let run = FloatRun {
                    first: 0,
                    count: slots.len() as u32,
                    at,
                    times: None,
                };
                (0..)
                    .zip(&slots)
                    .for_each(|(skip, &slot)| floats.add(slot, &run, 0, skip, 1));
                floats.end_record(record);
            }
            put += floats.put(&shards, &mut tenants, &cuts, &mut free_buffers);
        }
        assert_eq!(put, 99 * 60 - 49);
        for &slot in &slots {
            let chunks = shards[shard_of(slot)].lock().all_chunks(row_of(slot));
            let mut samples = model::sample::SampleBuffer::default();
            for chunk in &chunks {
                storage::chunk::decode(chunk.encoding, &chunk.data, TimeRange::ALL, &mut samples).unwrap();
            }
            let first = if slot == slots[7] { 50 } else { 1 };
            assert_eq!(samples.timestamps, (first..100).collect::<Vec<i64>>());
        }
        for tenant in &tenants {
            assert_eq!((tenant.oldest, tenant.newest), (1, 99));
        }
        let chunks: u64 = tenants.iter().flat_map(|t| t.windows.values()).map(|w| w.chunks).sum();
        assert_eq!(chunks, 60);
    }

    #[test]
    fn run_of_many_series_spans_shards_while_run_of_many_timestamps_fills_one_series() {
        let shards: Vec<_> = (0..3)
            .map(|_| Arc::new(Mutex::new(Shard::counting(Arc::default()))))
            .collect();
        for slot in 0..3 * SHARD_SLOTS as u32 {
            let hot = Hot::new(u64::from(slot) + 1, 0);
            shards[shard_of(slot)].lock().insert(row_of(slot), hot);
        }
        let mut tenants = [TenantState::new(Tenant::new("one").unwrap(), 0, Default::default())];
        let (mut floats, mut free_buffers) = (Floats::default(), Vec::new());
        let scrape = FloatRun {
            first: 0,
            count: 9000,
            at: 10,
            times: None,
        };
        let column = FloatRun {
            first: 0,
            count: 3,
            at: 20,
            times: Some(1),
        };
        let record = FloatRuns {
            bits: (0..9003).collect(),
            times: vec![-1, 20, 30, 40],
            ..FloatRuns::default()
        };
        floats.add(5, &scrape, 0, 0, 9000);
        floats.add(4095, &column, 9000, 0, 3);
        floats.end_record(record);
        assert_eq!(
            floats.put(&shards, &mut tenants, &Cuts::default(), &mut free_buffers),
            9003
        );
        assert_eq!(free_buffers.len(), 1);
        let newest = |slot: u32| {
            let shard = shards[shard_of(slot)].lock();
            (shard.hot[row_of(slot)].last_at, shard.hot[row_of(slot)].last_bits)
        };
        assert_eq!(
            (newest(5), newest(4096), newest(9004)),
            ((10, 0), (10, 4091), (10, 8999))
        );
        assert_eq!(newest(4095), (40, 9002));
        assert_eq!(shards[2].lock().hot[9005 - 8192].open_count(), 0);
    }
}
