//! Replays the head of a Prometheus in one pass, as Prometheus does at a restart: head chunks, the WAL's checkpoint and
//! segments, then the out-of-order log. Unlike Prometheus, which discards everything after a damaged record, it
//! continues with the next page.

use super::{
    frames::{Decompress, PAGE_BYTES, WalCompression, read_segment},
    head_chunks::{self, HeadChunk},
    records::{Entry, RecordError, read_record},
    series::{HeadSeries, Mapped, Value, samples_in},
    summary::{Skip, Summary},
};
use crate::file::if_exists;
use model::{
    env::{Entry as DirEntry, Fs},
    label::Labels,
    sample::SampleBuffer,
    time::{TimeRange, Timestamp},
};
use std::{
    collections::{BTreeMap, HashMap},
    io,
    path::{Path, PathBuf},
};

/// Statistics and damage from replaying the WAL and the out-of-order log.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HeadReport {
    /// Segments that were read, those of checkpoints included.
    pub segments: u64,
    /// Records that were read.
    pub records: u64,
    /// Skipped records: unneeded types (exemplars, metadata, markers) and unknown ones.
    pub records_passed: u64,
    /// Samples whose series has no series record.
    pub samples_of_unknown_series: u64,
    /// A description of each data loss.
    pub damage: Vec<String>,
    /// How many entries of `damage` are an unfinished last write of a log, which was never acknowledged.
    pub torn_writes: usize,
    /// Oldest and newest time of all samples, those outside of the range included.
    pub span: Option<(Timestamp, Timestamp)>,
}

/// Reads the head of the Prometheus data directory `data`, and returns its samples in `range` by series, including
/// those that blocks also hold. The result takes about 16 bytes per float sample. `decompress` decompresses WAL
/// records.
pub fn read_head(
    fs: &dyn Fs,
    data: &Path,
    range: TimeRange,
    mut decompress: impl FnMut(WalCompression, &[u8]) -> Option<Vec<u8>>,
) -> io::Result<(BTreeMap<Labels, SampleBuffer>, HeadReport)> {
    let mut all = BTreeMap::new();
    let (report, _) = replay(fs, data, Timestamp::MIN, &mut decompress, |labels, samples| {
        let samples = part(samples, range);
        if !samples.is_empty() {
            all.insert(labels.clone(), samples);
        }
    })?;
    Ok((all, report))
}

/// The samples within a range.
pub(super) fn part(samples: &SampleBuffer, range: TimeRange) -> SampleBuffer {
    let (times, histograms) = (&samples.timestamps, &samples.histograms);
    let floats = times.partition_point(|&at| at < range.min)..times.partition_point(|&at| at <= range.max);
    let within = histograms.partition_point(|sample| sample.at < range.min)
        ..histograms.partition_point(|sample| sample.at <= range.max);
    SampleBuffer {
        timestamps: times.get(floats.clone()).unwrap_or_default().to_vec(),
        values: samples.values.get(floats.clone()).unwrap_or_default().to_vec(),
        starts: samples.starts.get(floats).unwrap_or_default().to_vec(),
        histograms: histograms.get(within).unwrap_or_default().to_vec(),
        seams: None,
    }
}

/// Replays the head and calls `visit` once for each series. In-order samples before `min_time` are skipped, because the
/// blocks hold them. So are those before the checkpoint's replay limit.
pub(super) fn replay(
    fs: &dyn Fs,
    data: &Path,
    min_time: Timestamp,
    decompress: &mut Decompress<'_>,
    mut visit: impl FnMut(&Labels, &SampleBuffer),
) -> io::Result<(HeadReport, Summary)> {
    let mut replay = Replay {
        min_time,
        ..Replay::default()
    };
    let in_order = segments(fs, &data.join("wal"), Log::InOrder, &mut replay.report)?;
    let out_of_order = segments(fs, &data.join("wbl"), Log::OutOfOrder, &mut replay.report)?;
    if let Some(first) = in_order.first() {
        replay.limit = replay_limit(&fs.map(first)?, decompress);
    }
    replay.load_chunks(fs, &data.join("chunks_head"))?;
    for (segments, log) in [(in_order, Log::InOrder), (out_of_order, Log::OutOfOrder)] {
        let mut is_torn = false;
        for segment in segments {
            is_torn = replay.segment(fs, &segment, log, decompress)?;
        }
        replay.report.torn_writes += usize::from(is_torn);
    }
    let (mut report, mut summary) = (replay.report, replay.summary);
    summary.skip(Skip::UnknownSeries, replay.mapped.values().map(Mapped::samples).sum());
    for series in replay.series {
        let (labels, samples, error) = series.finish(&mut summary);
        report
            .damage
            .extend(error.map(|error| format!("a head chunk of {labels}: {error}")));
        if !samples.is_empty() {
            visit(&labels, &samples);
        }
    }
    report.samples_of_unknown_series = summary.skipped(Skip::UnknownSeries);
    Ok((report, summary))
}

#[derive(Clone, Copy, PartialEq)]
enum Log {
    InOrder,
    OutOfOrder,
}

/// The entries whose name is `prefix` and a number, ascending.
fn numbered(entries: &[DirEntry], dir: &Path, prefix: &str) -> Vec<(u64, PathBuf)> {
    let number = |entry: &DirEntry| Some((entry.name.strip_prefix(prefix)?.parse().ok()?, dir.join(&entry.name)));
    let mut found: Vec<_> = entries.iter().filter_map(number).collect();
    found.sort_unstable();
    found
}

fn list(fs: &dyn Fs, dir: &Path) -> io::Result<Vec<DirEntry>> {
    if_exists(fs.list(dir)).map(Option::unwrap_or_default)
}

/// Returns a log's segments in replay order: those in the newest checkpoint, then the later ones.
fn segments(fs: &dyn Fs, dir: &Path, log: Log, report: &mut HeadReport) -> io::Result<Vec<PathBuf>> {
    let entries = list(fs, dir)?;
    let (mut paths, mut segments) = (Vec::new(), numbered(&entries, dir, ""));
    // The in-order log starts at segment 0 unless it has a checkpoint. The out-of-order log is truncated without a
    // checkpoint, so it may start at any segment.
    let mut expected = (log == Log::InOrder).then_some(0);
    if let Some((newest, checkpoint)) = numbered(&entries, dir, "checkpoint.").pop() {
        let inside = numbered(&fs.list(&checkpoint)?, &checkpoint, "");
        paths.extend(inside.into_iter().map(|(_, path)| path));
        segments.retain(|(number, _)| *number > newest);
        expected = newest.checked_add(1);
    }
    for (number, path) in segments {
        if let Some(missing) = expected.filter(|expected| *expected != number) {
            report
                .damage
                .push(format!("{}: segment {missing:08} is missing", dir.display()));
        }
        expected = number.checked_add(1);
        paths.push(path);
    }
    Ok(paths)
}

/// Returns the replay limit that a log's first segment begins with, if any. It also applies to the head chunks, so it
/// is read before them. Damage is reported when the segment is replayed.
fn replay_limit(segment: &[u8], decompress: &mut Decompress<'_>) -> Option<Timestamp> {
    let mut limit = None;
    read_segment(&segment[..segment.len().min(PAGE_BYTES)], decompress, |record| {
        let _ = read_record(record, |entry| {
            if let Entry::ReplayLimit(found) = entry {
                limit.get_or_insert(found);
            }
        });
    });
    limit
}

#[derive(Default)]
struct Replay {
    /// The end of the blocks.
    min_time: Timestamp,
    /// The checkpoint's replay limit. It is later than the blocks if the newest ones are partial or gone.
    limit: Option<Timestamp>,
    /// Head chunks by series reference. They stay here until the WAL's series record for that reference is read.
    mapped: HashMap<u64, Mapped>,
    series: Vec<HeadSeries>,
    /// Indexes into `series`. One series can have several references.
    by_reference: HashMap<u64, usize>,
    by_labels: HashMap<Labels, usize>,
    report: HeadReport,
    summary: Summary,
}

impl Replay {
    /// Returns why in-order data that ends `at` is too old to be replayed, if it is.
    fn too_old(&self, at: Timestamp) -> Option<Skip> {
        match at < self.min_time {
            true => Some(Skip::InBlocks),
            false => (Some(at) < self.limit).then_some(Skip::Truncated),
        }
    }

    fn load_chunks(&mut self, fs: &dyn Fs, dir: &Path) -> io::Result<()> {
        let mut is_whole = true;
        for (_, path) in numbered(&list(fs, dir)?, dir, "") {
            // After a damaged file, skip the in-order chunks of later files. Loading them would make the replay skip
            // all older WAL samples, including those that the damaged file lost.
            let trusts_order = is_whole;
            let is_readable = head_chunks::read_file(&fs.map(&path)?, |chunk| {
                if trusts_order || chunk.is_out_of_order {
                    self.add_chunk(chunk);
                }
            });
            if !is_readable {
                is_whole = false;
                let note = format!(
                    "{} is damaged; its later chunks are rebuilt from the logs",
                    path.display()
                );
                self.summary.notes.push(note);
            }
        }
        Ok(())
    }

    fn add_chunk(
        &mut self,
        HeadChunk {
            reference,
            is_out_of_order,
            chunk,
        }: HeadChunk,
    ) {
        let samples = samples_in(&chunk);
        self.summary.chunk_samples += samples;
        if !is_out_of_order && let Some(reason) = self.too_old(chunk.max_time) {
            return self.summary.skip(reason, samples);
        }
        let mapped = self.mapped.entry(reference).or_default();
        if is_out_of_order {
            mapped.out_of_order.push(chunk);
        } else if mapped
            .in_order
            .last()
            .is_some_and(|last| last.max_time >= chunk.min_time)
        {
            self.summary.skip(Skip::Copy, samples);
        } else {
            mapped.in_order.push(chunk);
        }
    }

    /// Replays a segment, and returns whether it ends inside a record.
    fn segment(&mut self, fs: &dyn Fs, path: &Path, log: Log, decompress: &mut Decompress<'_>) -> io::Result<bool> {
        let bytes = fs.map(path)?;
        self.report.segments += 1;
        let mut wrong = 0u64;
        let damage = read_segment(&bytes, decompress, |record| {
            self.report.records += 1;
            match read_record(record, |entry| self.entry(log, entry)) {
                Ok(()) => {}
                Err(RecordError::Skipped) => self.report.records_passed += 1,
                Err(RecordError::Damaged) => wrong += 1,
                Err(RecordError::Unknown(kind)) => {
                    self.report.records_passed += 1;
                    let text = format!("{}: records of the unknown type {kind}", path.display());
                    if !self.report.damage.contains(&text) {
                        self.report.damage.push(text);
                    }
                }
            }
        });
        let (losses, path) = (damage.losses + wrong, path.display());
        if losses > 0 {
            self.report
                .damage
                .push(format!("{path}: {losses} regions cannot be read"));
        }
        if damage.torn {
            self.report.damage.push(format!("{path}: ends inside a record"));
        }
        Ok(damage.torn)
    }

    fn entry(&mut self, log: Log, entry: Entry) {
        match entry {
            Entry::Series { reference, labels } => self.create(reference, labels),
            Entry::Float {
                reference,
                at,
                start,
                value,
            } => self.sample(log, reference, at, Value::Float(value, start)),
            Entry::Histogram {
                reference,
                at,
                start,
                histogram,
            } => {
                self.sample(log, reference, at, Value::Histogram(histogram.into(), start));
            }
            Entry::Tombstone { reference, range } => self.delete(reference, range),
            Entry::ReplayLimit(_) => {}
        }
    }

    /// Handles a series record. Labels get another reference when their series returns to the head, and after a restart
    /// Prometheus writes under the first one again. So any reference may have the newest chunks, and all are kept.
    fn create(&mut self, reference: u64, labels: Labels) {
        let all = &mut self.series;
        let index = *self.by_labels.entry(labels).or_insert_with_key(|labels| {
            all.push(HeadSeries::new(labels.clone()));
            all.len() - 1
        });
        if self.by_reference.insert(reference, index) != Some(index) {
            all[index].adopt(self.mapped.remove(&reference).unwrap_or_default());
        }
    }

    fn sample(&mut self, log: Log, reference: u64, at: Timestamp, value: Value) {
        let (oldest, newest) = self.report.span.unwrap_or((at, at));
        self.report.span = Some((oldest.min(at), newest.max(at)));
        match log {
            Log::InOrder => self.summary.wal_samples += 1,
            Log::OutOfOrder => self.summary.out_of_order_samples += 1,
        }
        if log == Log::InOrder
            && let Some(reason) = self.too_old(at)
        {
            return self.summary.skip(reason, 1);
        }
        let series = self.by_reference.get(&reference).map(|&index| &mut self.series[index]);
        let result = match (log, series) {
            (_, None) => Err(Skip::UnknownSeries),
            (_, Some(series)) if series.is_evicted => Err(Skip::Evicted),
            (Log::InOrder, Some(series)) => series.append(at, &value),
            (Log::OutOfOrder, Some(series)) => {
                series.insert(at, value);
                Ok(())
            }
        };
        if let Err(reason) = result {
            self.summary.skip(reason, 1);
        }
    }

    fn delete(&mut self, reference: u64, range: TimeRange) {
        let Some(series) = self.by_reference.get(&reference).map(|&index| &mut self.series[index]) else {
            return;
        };
        // Prometheus logs a tombstone for all time when it moves a stale series to a block. A later series record with
        // the same labels starts a new series.
        if (range.min, range.max) == (Timestamp::MIN, Timestamp::MAX) {
            if !series.is_evicted {
                self.by_labels.remove(&series.labels);
                self.summary.skip(Skip::Evicted, series.evict());
            }
        } else if range.max >= self.min_time {
            series.tombstones.push(range);
        }
    }
}

#[cfg(test)]
mod tests;
