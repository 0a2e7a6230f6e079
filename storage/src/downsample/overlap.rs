//! Combines windows and raw samples that cover the same time. Queries and the compactor both use this code.
//!
//! 1. Within an HA replica, runs that are [copies](super::copies) of each other form a family. A family yields the
//!    set of disjoint windows and raw samples that stands for the most raw samples (weighted interval scheduling). So
//!    the most complete ring copy wins each window, and raw data wins wherever it is complete. The extremes of the
//!    other copies are kept.
//! 2. The windows of different families are added.
//! 3. The same scheduling decides which windows of an HA replica are too short, and so count as missing.

use super::{
    copies::{Run, are_copies, matched_by_value},
    counter::{self, Spacing},
    part::{AggregateChunk, Piece, Projection, Window, read_raw},
    substitutes::{COUNT_TOLERANCE, take_spare, usual_count, worth},
    uncertain,
};
use crate::chunk::{ChunkError, downsampled::is_downsampled, note::Note};
use model::{
    sample::SampleBuffer,
    select::Chunk,
    time::{TimeRange, Timestamp},
};
use std::ops::Range;

/// Raw samples are preferred to a window if they are at least this share of its samples.
const RAW_SHARE_MIN: f64 = 0.75;

/// A tie-breaking weight, added once per window and twice per raw sample, so that finer data is preferred.
const DETAIL_WEIGHT: f64 = 1e-6;

/// The aggregate chunks of one series, which may overlap each other and its raw samples.
#[derive(Default)]
pub struct Overlapping {
    pub(super) chunks: Vec<AggregateChunk>,
    /// The chunks of substitutes that are needed only to continue a counter.
    spare: Vec<AggregateChunk>,
    /// The raw samples of each HA replica.
    raw: Vec<Vec<Window>>,
    /// The raw chunks of each HA replica.
    pub(super) raw_chunks: Vec<Vec<Chunk>>,
    /// Pairs of input blocks, by index, that are known to share samples.
    related: Vec<(usize, usize)>,
    /// Pairs of input blocks of which the first has every sample of the second.
    containing: Vec<(usize, usize)>,
    has_backfill: bool,
}

/// A window or a raw sample that may become part of the result.
#[derive(Clone)]
struct Cell {
    /// Index of the chunk that supplies the timestamp and counter value; `None` for a raw sample.
    chunk: Option<usize>,
    window: Window,
    /// Whether `window` differs from what the chunk has.
    is_amended: bool,
    /// The chunk and time span from which the counter's earlier values are read. Set only if a downsampling window that
    /// starts earlier was merged into this one.
    lead: Option<Piece>,
}

impl Overlapping {
    /// Adds the aggregate chunks among `chunks`. HA replicas are numbered in order of preference.
    pub fn add_chunks(&mut self, replica: usize, chunks: &[Chunk]) {
        self.add_origin(replica, 0, chunks);
    }

    /// [`Self::add_chunks`] for the chunks of one block.
    pub(crate) fn add_origin(&mut self, replica: usize, origin: usize, chunks: &[Chunk]) {
        self.chunks.extend(AggregateChunk::all(chunks, replica, origin));
        self.raw_chunks
            .resize(self.raw_chunks.len().max(replica + 1), Vec::new());
        self.raw_chunks[replica].extend(chunks.iter().filter(|chunk| !is_downsampled(chunk)).cloned());
    }

    /// Returns the data of one HA replica.
    pub(super) fn only(&self, replica: usize) -> Self {
        let own = self
            .chunks
            .iter()
            .chain(&self.spare)
            .filter(|chunk| chunk.replica == replica);
        Self {
            chunks: own
                .map(|chunk| AggregateChunk {
                    replica: 0,
                    ..chunk.clone()
                })
                .collect(),
            raw: Vec::from_iter(self.raw.get(replica).cloned()),
            related: self.related.clone(),
            containing: self.containing.clone(),
            has_backfill: self.has_backfill,
            ..Self::default()
        }
    }

    /// Records that the blocks `a` and `b` have a source block in common.
    pub(crate) fn relate(&mut self, a: usize, b: usize) {
        self.related.extend([(a, b), (b, a)]);
    }

    /// Records the pairs of blocks of which the first has every sample of the second.
    pub(crate) fn set_containing(&mut self, pairs: &[(usize, usize)]) {
        self.containing = pairs.to_vec();
    }

    /// Whether the samples of `copy` are known to be in one of the `chosen` windows.
    fn is_contained(&self, copy: &Cell, chosen: &[Cell]) -> bool {
        let origin = |cell: &Cell| Some(self.chunks[cell.chunk?].origin);
        let own = chosen.get(chosen.partition_point(|own| own.window.span.max < copy.window.span.min));
        let own = own.filter(|own| own.window.span.overlaps(copy.window.span));
        own.and_then(origin)
            .zip(origin(copy))
            .is_some_and(|pair| self.containing.contains(&pair))
    }

    /// Records that some windows already include backfill, so that other chunks may be another copy of that backfill.
    pub(crate) fn set_backfill(&mut self, has_backfill: bool) {
        self.has_backfill = has_backfill;
    }

    /// Sets the resolution of all chunks. Otherwise it is inferred from their timestamps, which can be ambiguous for
    /// short chunks.
    pub(crate) fn set_resolution(&mut self, resolution: i64) {
        self.chunks.iter_mut().for_each(|chunk| chunk.resolution = resolution);
    }

    /// Sets the raw samples of a replica. Only those inside [`Self::span`] matter.
    pub fn set_raw(&mut self, replica: usize, samples: &SampleBuffer) {
        self.raw.resize(self.raw.len().max(replica + 1), Vec::new());
        self.raw[replica] = Window::of_samples(samples);
    }

    /// The time from the first window to the last.
    pub fn span(&self) -> TimeRange {
        let spans = || self.chunks.iter().map(|chunk| chunk.span);
        TimeRange::new(
            spans().map(|span| span.min).min().unwrap_or(Timestamp::MAX),
            spans().map(|span| span.max).max().unwrap_or(Timestamp::MIN),
        )
    }

    /// Resolves the overlaps by choosing the windows or raw samples to use for each time. Raw samples outside `range`
    /// need not have been set.
    pub fn resolve(mut self, range: TimeRange) -> Result<Resolved, ChunkError> {
        self.spare = take_spare(&mut self.chunks)?;
        self.chunks.sort_by_key(|chunk| chunk.span.min);
        let (mut pieces, mut amended, mut start) = (Vec::<Piece>::new(), Vec::new(), 0);
        let mut note = Note::default();
        while let Some(first) = self.chunks.get(start) {
            let (mut end, mut span) = (start + 1, first.span);
            while let Some(chunk) = self.chunks.get(end).filter(|chunk| chunk.span.min <= span.max) {
                (end, span.max) = (end + 1, span.max.max(chunk.span.max));
            }
            let group = std::mem::replace(&mut start, end)..end;
            if group.len() == 1 && self.raw.iter().all(|raw| within(raw, span).is_empty()) {
                let chunk = Some(group.start);
                pieces.push(Piece { chunk, span });
                continue;
            }
            let mut previous = None;
            for cell in self.resolve_group(group, (span, range), &mut note)? {
                let (chunk, mut span) = (cell.chunk, cell.window.span);
                if let Some(lead) = cell.lead.filter(|lead| lead.span.min >= span.min) {
                    span.min = lead.span.max + 1;
                    previous = None;
                    pieces.push(lead);
                }
                match pieces.last_mut() {
                    _ if chunk.is_none() => {}
                    Some(last) if previous == chunk => last.span.max = span.max,
                    _ => pieces.push(Piece { chunk, span }),
                }
                previous = chunk;
                amended.extend(cell.is_amended.then_some(cell.window));
            }
        }
        // Keep only the uncertain windows inside `range`. Outside it, finer data that would resolve them may not have
        // been read.
        note.uncertain.retain(|span| span.intersect(range) == *span);
        for piece in &pieces {
            let stored = piece.chunk.iter().flat_map(|chunk| &self.chunks[*chunk].note.uncertain);
            note.uncertain.extend(stored.filter(|span| span.overlaps(piece.span)));
        }
        note.added
            .extend(self.chunks.iter().flat_map(|chunk| &chunk.note.added));
        note.uncertain.sort_by_key(|span| span.min);
        note.uncertain.dedup();
        Ok(Resolved {
            note,
            all: self,
            range,
            pieces,
            amended,
        })
    }

    /// Resolves one group of overlapping chunks, which together cover `span`, into ascending, disjoint windows and raw
    /// samples.
    fn resolve_group(
        &self,
        group: Range<usize>,
        (span, range): (TimeRange, TimeRange),
        note: &mut Note,
    ) -> Result<Vec<Cell>, ChunkError> {
        let replicas = self.chunks[group.clone()].iter().map(|chunk| chunk.replica + 1);
        let replicas = replicas.fold(self.raw.len(), usize::max);
        let (mut candidates, mut preferred) = (Vec::new(), Vec::<Vec<Window>>::new());
        for replica in 0..replicas {
            let own = group.clone().filter(|index| self.chunks[*index].replica == replica);
            let raw = self.raw.get(replica).map_or(&[][..], |raw| within(raw, span));
            let families = self.families(&Vec::from_iter(own), raw, range, &mut note.uncertain)?;
            note.added.extend(self.backfill(&families));
            let cells = self.add_up(families, &mut note.uncertain);
            if replicas == 1 {
                return Ok(cells);
            }
            let own = windows_of(&cells);
            candidates.extend(cells.into_iter().map(|cell| {
                let weight = match cell.chunk {
                    None => 1.0 / RAW_SHARE_MIN,
                    Some(_) if preferred.iter().all(Vec::is_empty) => 1.0,
                    Some(_) => worth(&cell.window, &own, preferred.iter().map(Vec::as_slice)) / cell.window.count,
                };
                (cell, weight)
            }));
            preferred.push(own);
        }
        let (mut chosen, others) = schedule(candidates);
        // A window that lacks samples may lack a peak that another replica has.
        for Cell { window, .. } in others {
            let index = chosen.partition_point(|cell| cell.window.span.max < window.span.min);
            let usual = usual_count(&chosen, index, |cell| cell.window.count).max(window.count);
            // In small windows, a difference of one sample is usual.
            let complete = if usual < 10.0 { usual - COUNT_TOLERANCE } else { usual };
            if chosen.get(index).is_some_and(|cell| cell.window.count < complete) {
                keep_extremes(&mut chosen, &window);
            }
        }
        Ok(chosen)
    }

    /// Groups one replica's chunks and raw samples into families, whose members are copies of the same data, and
    /// chooses the best windows and samples of each family.
    fn families(
        &self,
        chunks: &[usize],
        raw: &[Window],
        range: TimeRange,
        uncertain: &mut Vec<TimeRange>,
    ) -> Result<Vec<Vec<Cell>>, ChunkError> {
        let decoded = chunks.iter().map(|index| self.chunks[*index].windows());
        let mut members = decoded.collect::<Result<Vec<_>, _>>()?;
        // Split the raw samples at time gaps, because one stretch may duplicate the downsampled windows while another
        // is new backfill.
        let width = chunks
            .iter()
            .map(|index| self.chunks[*index].resolution)
            .max()
            .unwrap_or(i64::MAX);
        let stretches = raw.chunk_by(|a, b| b.span.max.saturating_sub(a.span.max) <= width);
        members.extend(stretches.map(<[_]>::to_vec));
        let run = |member: usize| Run {
            windows: &members[member],
            resolution: self.chunks[chunks[member]].resolution,
        };
        // Whether `other` has a sample at a timestamp where, according to its note, the chunk `to` had a backfilled
        // sample added. If so, `other` is a copy of that backfill.
        let was_added = |to: usize, other: Run<'_>| {
            let mut times = self.chunks[chunks[to]].note.sample_times();
            times.any(|at| self.chunks[chunks[to]].span.contains(at) && other.has_sample_at(at))
        };
        let mut family = Vec::from_iter(0..members.len());
        for a in (0..chunks.len()).filter(|member| !members[*member].is_empty()) {
            let own = &self.chunks[chunks[a]];
            let later = (a + 1..chunks.len()).take_while(|b| self.chunks[chunks[*b]].span.min <= own.span.max);
            for b in later
                .filter(|b| !members[*b].is_empty())
                .chain(chunks.len()..members.len())
            {
                let (kept, merged) = (family[a], family[b]);
                let is_copy = match chunks.get(b).map(|index| &self.chunks[*index]) {
                    _ if kept == merged => false,
                    Some(other) if self.related.contains(&(own.origin, other.origin)) => true,
                    Some(_) if was_added(a, run(b)) || was_added(b, run(a)) => true,
                    Some(other) if other.resolution > own.resolution => are_copies(run(b), run(a), self.has_backfill),
                    Some(_) => are_copies(run(a), run(b), self.has_backfill),
                    None => {
                        let (windows, resolution) = (within(&members[b], own.span), 0);
                        let stretch = Run { windows, resolution };
                        let is_known = !windows.is_empty() && was_added(a, stretch);
                        let is_alike = !windows.is_empty() && !is_known && are_copies(run(a), stretch, false);
                        if is_alike {
                            uncertain.extend(matched_by_value(run(a), within(raw, own.span)));
                        }
                        is_known || is_alike
                    }
                };
                if is_copy {
                    family.iter_mut().filter(|of| **of == merged).for_each(|of| *of = kept);
                }
            }
        }
        let stretches = members.iter().zip(&family).skip(chunks.len());
        let mut raw_by_family = vec![Vec::new(); family.len()];
        stretches.for_each(|(samples, family)| raw_by_family[*family].extend_from_slice(samples));
        let mut candidates = vec![Vec::new(); family.len()];
        for (member, windows) in members.into_iter().enumerate() {
            let (chunk, copy) = (chunks.get(member).copied(), &raw_by_family[family[member]]);
            let windows = windows.into_iter();
            let windows = windows.filter(|window| chunk.is_none() || !is_cut_off(window, copy, range));
            candidates[family[member]].extend(windows.map(|window| {
                let cell = Cell {
                    chunk,
                    window,
                    is_amended: false,
                    lead: None,
                };
                (cell, 1.0)
            }));
        }
        candidates.retain(|family| !family.is_empty());
        let best = |family| {
            let (mut chosen, mut others) = schedule(family);
            others.retain(|copy| !self.is_contained(copy, &chosen));
            let coarsest = chosen.iter().chain(&others).map(|cell| self.resolution(cell)).max();
            if let Some(resolution) = coarsest.filter(|coarsest| *coarsest > 0 && !others.is_empty())
                && !chosen.is_empty()
            {
                let [chosen, others] = [&chosen, &others].map(|cells| windows_of(cells));
                uncertain.extend(uncertain::after_choice(&chosen, &others, resolution));
            }
            others
                .iter()
                .for_each(|other| keep_extremes(&mut chosen, &other.window));
            chosen
        };
        Ok(candidates.into_iter().map(best).collect())
    }

    fn resolution(&self, cell: &Cell) -> i64 {
        cell.chunk.map_or(0, |chunk| self.chunks[chunk].resolution)
    }

    /// Returns the time spans that count as backfill. Each of `families` is a group of copies of the same data. The
    /// group with the most samples counts as the original, and the chunks of all others as backfill.
    fn backfill(&self, families: &[Vec<Cell>]) -> Vec<TimeRange> {
        let samples = |index: &usize| families[*index].iter().map(|cell| cell.window.count).sum::<f64>();
        let largest = (0..families.len()).max_by(|a, b| samples(a).total_cmp(&samples(b)));
        let others = (0..families.len()).filter(|index| Some(*index) != largest);
        let chunks = others.flat_map(|index| &families[index]).filter_map(|cell| cell.chunk);
        let mut spans = Vec::from_iter(chunks.map(|chunk| self.chunks[chunk].span));
        spans.dedup();
        spans
    }

    /// Whether `cell` may duplicate backfill that was already added to `window`, judging by time range and average
    /// value.
    fn may_repeat_backfill(&self, window: &Cell, cell: &Cell) -> bool {
        let mut added = window.chunk.iter().flat_map(|chunk| &self.chunks[*chunk].note.added);
        added.any(|span| span.overlaps(cell.window.span)) && uncertain::look_alike(&window.window, &cell.window)
    }

    /// Combines groups of windows that hold different samples, such as original data and backfill. Each window or raw
    /// sample is added to the downsampling window that contains its end, if that window is at least as wide.
    fn add_up(&self, mut families: Vec<Vec<Cell>>, uncertain: &mut Vec<TimeRange>) -> Vec<Cell> {
        if families.len() == 1 {
            return families.remove(0);
        }
        let resolution = |cell: &Cell| self.resolution(cell);
        let (mut cells, mut shared, mut repeated) = (families.concat(), Vec::new(), Vec::new());
        let fullest = cells.iter().map(|cell| cell.window.count).fold(0.0, f64::max);
        // If two windows of a counter end at the same time, order them by their average: a counter grows, so the larger
        // average belongs to the later samples.
        let average = |cell: &Cell| cell.window.sum / cell.window.count;
        cells.sort_by(|a, b| {
            let order = (a.window.span.max, resolution(a)).cmp(&(b.window.span.max, resolution(b)));
            order.then(average(a).total_cmp(&average(b)))
        });
        let mut sums: Vec<Cell> = Vec::with_capacity(cells.len());
        // The stored windows that were added together into the last element of `sums`.
        let mut parts: Vec<&Cell> = Vec::new();
        let mut repeats_value = false;
        for cell in cells.iter().rev() {
            let span = cell.window.span;
            if let Some(later) = sums.last_mut().filter(|later| later.window.span.min <= span.max) {
                let start = later.window.span.min;
                if resolution(later) >= resolution(cell) && later.window.add(&cell.window) {
                    later.is_amended = true;
                    let may_share = |part: &&Cell| uncertain::may_share_samples(&part.window, &cell.window);
                    shared.extend(parts.iter().any(may_share).then_some(span));
                    repeats_value |= (parts.iter()).any(|part| uncertain::share_a_value(&part.window, &cell.window));
                    let may_repeat =
                        |part: &&Cell| self.may_repeat_backfill(part, cell) || self.may_repeat_backfill(cell, part);
                    repeated.extend(parts.iter().any(may_repeat).then_some(span));
                    parts.extend(cell.chunk.map(|_| cell));
                    if span.min < start {
                        let (chunk, span) = (cell.chunk, TimeRange::new(span.min, start - 1));
                        later.lead = later.lead.or(Some(Piece { chunk, span }));
                    }
                    continue;
                }
                // A float and a histogram cannot share a timestamp.
                if later.window.span.max == span.max {
                    continue;
                }
                later.window.span.min = span.max + 1;
            }
            sums.push(cell.clone());
            parts.clear();
            parts.push(cell);
        }
        sums.reverse();
        if !shared.is_empty() || !repeated.is_empty() {
            let run = Run {
                windows: &windows_of(&sums),
                resolution: sums.iter().map(resolution).max().unwrap_or(0),
            };
            uncertain.extend(uncertain::after_addition(run, &shared, fullest, repeats_value));
            let repeated = repeated
                .iter()
                .flat_map(|span| uncertain::overlapping(run.windows, *span));
            let crowded = repeated.filter(|sum| sum.count > fullest.max(2.0));
            uncertain.extend(crowded.map(|sum| sum.span));
        }
        sums
    }
}

fn windows_of(cells: &[Cell]) -> Vec<Window> {
    cells.iter().map(|cell| cell.window.clone()).collect()
}

/// Returns the sorted `windows` that end within `span`.
fn within(windows: &[Window], span: TimeRange) -> &[Window] {
    let rest = &windows[windows.partition_point(|window| window.span.max < span.min)..];
    &rest[..rest.partition_point(|window| window.span.max <= span.max)]
}

/// Whether a downsampled window would be chosen over the same data in `raw` only because the raw samples outside
/// `range` were not read.
fn is_cut_off(window: &Window, raw: &[Window], range: TimeRange) -> bool {
    let inside = window.span.intersect(range);
    let length = |span: TimeRange| (span.max.saturating_sub(span.min) as f64 + 1.0).max(0.0);
    let expected = window.count * length(inside) / length(window.span);
    inside != window.span
        && !within(raw, window.span).is_empty()
        && within(raw, inside).len() as f64 + 1.0 >= expected * RAW_SHARE_MIN
}

/// Extends the minimum and maximum of the `chosen` windows to include those of a copy that was not chosen.
fn keep_extremes(chosen: &mut [Cell], copy: &Window) {
    let first = chosen.partition_point(|cell| cell.window.span.max < copy.span.min);
    let count = chosen[first..].partition_point(|cell| cell.window.span.min <= copy.span.max);
    let cells = &mut chosen[first..first + count];
    let min = cells.iter().map(|cell| cell.window.min).fold(f64::NAN, f64::min);
    let max = cells.iter().map(|cell| cell.window.max).fold(f64::NAN, f64::max);
    if let Some(cell) = cells.iter_mut().rfind(|cell| cell.chunk.is_some()) {
        if copy.min < min {
            (cell.window.min, cell.is_amended) = (copy.min, true);
        }
        if copy.max > max {
            (cell.window.max, cell.is_amended) = (copy.max, true);
        }
    }
}

/// Selects the non-overlapping windows and raw samples with the highest total weight. Each candidate comes with its
/// weight per sample. Returns the selected candidates, ascending, and the rest.
fn schedule(mut candidates: Vec<(Cell, f64)>) -> (Vec<Cell>, Vec<Cell>) {
    candidates.sort_by_key(|(cell, _)| cell.window.span.max);
    // `best[n]` is the highest total weight achievable with the first `n` candidates. If that selection includes
    // candidate `n - 1`, `before[n]` is the number of candidates that end before it starts; otherwise `None`.
    let (mut best, mut before) = (vec![0.0], vec![None]);
    for (index, (cell, weight)) in candidates.iter().enumerate() {
        let earlier = candidates[..index].partition_point(|(other, _)| other.window.span.max < cell.window.span.min);
        let detail = DETAIL_WEIGHT * if cell.chunk.is_none() { 2.0 } else { 1.0 };
        let with = best[earlier] + cell.window.count * weight + detail;
        let is_better = with > best[index];
        best.push(if is_better { with } else { best[index] });
        before.push(is_better.then_some(earlier));
    }
    let (mut chosen, mut others, mut count) = (Vec::new(), Vec::new(), candidates.len());
    for (index, (cell, _)) in candidates.into_iter().enumerate().rev() {
        match before[index + 1].filter(|_| index < count) {
            Some(earlier) => {
                count = earlier;
                chosen.push(cell);
            }
            None => others.push(cell),
        }
    }
    chosen.reverse();
    (chosen, others)
}

/// The windows of a series after overlaps were resolved. Raw samples are used for all other times.
pub struct Resolved {
    pub(super) all: Overlapping,
    /// The time range for which the overlaps were resolved.
    pub(super) range: TimeRange,
    /// The time spans that are read from aggregate chunks, sorted and disjoint. `Piece::chunk` is always set.
    pub(super) pieces: Vec<Piece>,
    /// The downsampling windows whose aggregates were changed by resolving overlaps, and so differ from those stored in
    /// their chunk. Ascending.
    amended: Vec<Window>,
    /// The time ranges that contain backfill or whose counts may be wrong. Includes both those found while resolving
    /// overlaps and those recorded in the chunks.
    pub(super) note: Note,
}

impl Resolved {
    /// The windows whose count and sum may be wrong, because overlapping data may share only some samples. Ascending.
    pub fn uncertain(&self) -> &[TimeRange] {
        &self.note.uncertain
    }

    /// Returns the time spans that are read from windows, ascending, each with its resolution.
    pub fn spans(&self) -> impl Iterator<Item = (TimeRange, i64)> {
        let describe = |piece: &Piece| Some((piece.span, self.all.chunks[piece.chunk?].resolution));
        self.pieces.iter().filter_map(describe)
    }

    /// Appends one value for each window in `range`, and for each of the `raw` samples between them.
    pub fn read(
        &self,
        how: (Projection, Spacing),
        raw: &SampleBuffer,
        range: TimeRange,
        out: &mut SampleBuffer,
    ) -> Result<(), ChunkError> {
        self.read_as(how, how.0 == Projection::Counter, raw, range, out)
    }

    /// Like [`Self::read`]. If `is_counter`, any projection is continued across a switch of HA replica.
    pub fn read_as(
        &self,
        (projection, spacing): (Projection, Spacing),
        is_counter: bool,
        raw: &SampleBuffer,
        range: TimeRange,
        out: &mut SampleBuffer,
    ) -> Result<(), ChunkError> {
        let (mut pieces, mut from) = (Vec::new(), Timestamp::MIN);
        let raw_piece = |span| (!raw.is_empty()).then_some(Piece { chunk: None, span });
        for piece in self.pieces.iter().filter(|piece| piece.span.overlaps(range)) {
            pieces.extend(raw_piece(TimeRange::new(from, piece.span.min.saturating_sub(1))));
            pieces.push(*piece);
            from = piece.span.max.saturating_add(1);
        }
        pieces.extend(raw_piece(TimeRange::new(from, Timestamp::MAX)));
        if is_counter && self.switches(&pieces, raw)? {
            return self.read_replicas((projection, spacing), (&pieces, raw), range, out);
        }
        out.seams.clone_from(&raw.seams);
        if projection == Projection::Counter {
            return counter::read((&self.all.chunks, raw), &pieces, (range, spacing), out);
        }
        let start = (out.timestamps.len(), out.histograms.len());
        for piece in pieces {
            let span = piece.span.intersect(range);
            match piece.chunk {
                Some(chunk) => self.all.chunks[chunk].read(projection, span, out)?,
                None => read_raw(raw, projection, span, out),
            }
        }
        for window in within(&self.amended, range) {
            window.overwrite(projection, start, out);
        }
        Ok(())
    }

    /// Returns the `stored` windows that end within `piece`, each replaced by its amended version if it has one.
    pub(super) fn windows(&self, piece: &Piece, stored: &[Window]) -> Vec<Window> {
        let current = |window: &Window| {
            let at = TimeRange::new(window.span.max, window.span.max);
            within(&self.amended, at).first().unwrap_or(window).clone()
        };
        within(stored, piece.span).iter().map(current).collect()
    }

    /// Whether `piece` covers its whole chunk and none of its windows was amended.
    pub(super) fn is_untouched(&self, piece: &Piece) -> bool {
        let is_whole = piece
            .chunk
            .is_some_and(|chunk| self.all.chunks[chunk].span == piece.span);
        is_whole && within(&self.amended, piece.span).is_empty()
    }
}
