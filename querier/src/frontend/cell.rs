//! The result of a query over one cell (a run of consecutive steps), and its encoding in the cache.
//!
//! Labels and points stay the JSON text that the evaluator wrote. A merged response is then byte-identical, even for
//! the native histograms of another kind of server, and a cache hit formats no numbers.

use super::grid::Grid;
use bytes::{Buf as _, BufMut as _, Bytes};
use model::{
    error::Warning,
    time::{TimeRange, Timestamp},
};
use std::{
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
};

/// The two lists of points that a series has.
#[derive(Debug, Clone, Copy)]
pub(crate) enum PointKind {
    Float = 0,
    Histogram = 1,
}

/// The labels and points of one series within one cell (a cached run of steps).
pub(crate) struct Fragment {
    /// The labels as a JSON object.
    pub(crate) metric: Bytes,
    /// The series' float points and histogram points, indexed by [`PointKind`]. Each list is comma-separated JSON
    /// arrays `[time,value]`.
    pub(crate) points: [Bytes; 2],
}

pub(crate) struct Cell {
    /// The steps that the cell has results for. The first and last cell of a query may cover only some of their steps.
    pub(crate) steps: TimeRange,
    /// The steps of the whole evaluation that produced this cell. `infos` belong to that evaluation, not only to this
    /// cell.
    pub(crate) evaluated: TimeRange,
    pub(crate) infos: Vec<String>,
    /// The number of points in the cell.
    pub(crate) points: u64,
    /// The fraction of the tenant's series or byte limit used by the whole evaluation that produced this cell.
    pub(crate) limit_share: f64,
    /// The encoded series. Each has three length-prefixed fields: the labels and the two point lists of a [`Fragment`].
    series: Bytes,
}

fn put_field(out: &mut Vec<u8>, field: &[u8]) {
    out.put_u32_le(field.len() as u32);
    out.put_slice(field);
}

fn take_field(bytes: &mut Bytes) -> Option<Bytes> {
    let length = bytes.try_get_u32_le().ok()? as usize;
    (length <= bytes.len()).then(|| bytes.split_to(length))
}

impl Cell {
    pub(crate) fn bytes(&self) -> usize {
        self.series.len()
    }

    pub(crate) fn decode(mut bytes: Bytes) -> Option<Self> {
        let mut range = || {
            Some(TimeRange::new(
                bytes.try_get_i64_le().ok()?,
                bytes.try_get_i64_le().ok()?,
            ))
        };
        let (steps, evaluated) = (range()?, range()?);
        Some(Self {
            steps,
            evaluated,
            points: bytes.try_get_u64_le().ok()?,
            limit_share: bytes.try_get_f64_le().ok()?,
            infos: serde_json::from_slice(&take_field(&mut bytes)?).ok()?,
            series: bytes,
        })
    }

    /// The series that have a point in `steps`, with only those points. `None` if the cell is damaged.
    pub(crate) fn fragments(&self, steps: TimeRange) -> Option<Vec<Fragment>> {
        let (mut rest, mut fragments) = (self.series.clone(), Vec::new());
        while !rest.is_empty() {
            let metric = take_field(&mut rest)?;
            let mut points = [take_field(&mut rest)?, take_field(&mut rest)?];
            if steps != self.steps {
                points = [within(&points[0], steps)?, within(&points[1], steps)?];
            }
            if points.iter().any(|list| !list.is_empty()) {
                fragments.push(Fragment { metric, points });
            }
        }
        Some(fragments)
    }
}

/// The time of a point, from its text after the opening bracket.
pub(crate) fn time_of(point: &[u8]) -> Option<Timestamp> {
    let number = point.split(|byte| *byte == b',').next()?;
    let seconds: f64 = str::from_utf8(number).ok()?.trim().parse().ok()?;
    Some((seconds * 1000.0).round() as Timestamp)
}

/// Returns the part of the JSON list `points` that lies in `steps`. Counting brackets finds the points, because their
/// strings hold only numbers and so no brackets.
fn within(points: &Bytes, steps: TimeRange) -> Option<Bytes> {
    let (mut depth, mut first, mut end) = (0usize, None, 0);
    for (index, byte) in points.iter().enumerate() {
        if *byte == b'[' {
            if depth == 0 {
                let at = time_of(&points[index + 1..])?;
                if at > steps.max {
                    break;
                }
                first = first.or((at >= steps.min).then_some(index));
            }
            depth += 1;
        } else if *byte == b']' {
            depth = depth.checked_sub(1)?;
            end = index + 1;
        }
    }
    match first {
        Some(first) => (first < end).then(|| points.slice(first..end)),
        None => Some(Bytes::new()),
    }
}

/// A cell (a separately cached run of steps) whose encoding is still being built.
#[derive(Default)]
struct Draft {
    series: Vec<u8>,
    /// The points of the current series.
    points: [Vec<u8>; 2],
    count: u64,
}

/// Splits the result of one evaluation into cells, the runs of steps that are cached separately.
pub(crate) struct Cutter {
    grid: Grid,
    cells: Range<usize>,
    drafts: Vec<Draft>,
    /// The drafts of the [forks](Self::fork), whose series follow those of `drafts`.
    joined: Vec<Vec<Draft>>,
    bytes_left: Arc<AtomicUsize>,
    pub(crate) infos: Vec<Warning>,
    pub(crate) limit_share: f64,
}

impl Cutter {
    pub(crate) fn new(grid: Grid, cells: Range<usize>, bytes_max: usize) -> Self {
        Self {
            drafts: cells.clone().map(|_| Draft::default()).collect(),
            grid,
            cells,
            joined: Vec::new(),
            bytes_left: Arc::new(bytes_max.into()),
            infos: Vec::new(),
            limit_share: 0.0,
        }
    }

    /// Returns a cutter for some of the series, which shares the size limit.
    pub(crate) fn fork(&self) -> Self {
        Self {
            bytes_left: self.bytes_left.clone(),
            ..Self::new(self.grid, self.cells.clone(), 0)
        }
    }

    /// Appends the series of a fork.
    pub(crate) fn join(&mut self, fork: Self) {
        self.joined.push(fork.drafts);
    }

    /// Returns whether this many points could fit in the remaining size limit, at a typical small size per point.
    pub(crate) fn may_fit(&self, points: usize) -> bool {
        points.saturating_mul("[1700000000,\"1\"],".len()) <= self.bytes_left.load(Relaxed)
    }

    /// Returns the last step of the cell that has the step `at`.
    pub(crate) fn cell_end(&self, at: Timestamp) -> Option<Timestamp> {
        Some(self.grid.cell(self.grid.cell_of(at)?).max)
    }

    /// Adds `count` points of the current series, all in the cell of the step `at`. `None` if `at` is not a step of
    /// this part, or the result is too large.
    pub(crate) fn points(&mut self, kind: PointKind, at: Timestamp, text: &[u8], count: usize) -> Option<()> {
        spend(&self.bytes_left, text.len() + 1)?;
        let draft = self
            .drafts
            .get_mut(self.grid.cell_of(at)?.checked_sub(self.cells.start)?)?;
        let list = &mut draft.points[kind as usize];
        if !list.is_empty() {
            list.push(b',');
        }
        list.extend_from_slice(text);
        draft.count += count as u64;
        Some(())
    }

    /// Finishes the series whose points were just added, giving it the labels `metric`. Returns `None` if the result
    /// exceeds the size limit.
    pub(crate) fn series(&mut self, metric: &[u8]) -> Option<()> {
        let is_used = |draft: &&mut Draft| draft.points.iter().any(|list| !list.is_empty());
        let used = self.drafts.iter_mut().filter(is_used).count();
        spend(&self.bytes_left, used * (metric.len() + 12))?;
        for Draft { series, points, .. } in self.drafts.iter_mut().filter(is_used) {
            put_field(series, metric);
            for list in points {
                put_field(series, list);
                list.clear();
            }
        }
        Some(())
    }

    /// Encodes the finished cells, and returns each with its index in the grid.
    pub(crate) fn finish(mut self) -> Vec<(usize, Bytes)> {
        let evaluated = self.grid.span(&self.cells);
        let infos = serde_json::to_vec(&Vec::from_iter(self.infos.iter().map(|info| &info.text)))
            .expect("strings are plain data");
        self.joined.insert(0, self.drafts);
        let encode = |(position, index): (usize, usize)| {
            let steps = self.grid.span(&(index..index + 1));
            let drafts = Vec::from_iter(self.joined.iter_mut().map(|of| std::mem::take(&mut of[position])));
            let bytes: usize = drafts.iter().map(|draft| draft.series.len()).sum();
            let mut out = Vec::with_capacity(52 + infos.len() + bytes);
            for time in [steps.min, steps.max, evaluated.min, evaluated.max] {
                out.put_i64_le(time);
            }
            out.put_u64_le(drafts.iter().map(|draft| draft.count).sum());
            out.put_f64_le(self.limit_share);
            put_field(&mut out, &infos);
            drafts.iter().for_each(|draft| out.put_slice(&draft.series));
            (index, out.into())
        };
        self.cells.enumerate().map(encode).collect()
    }
}

fn spend(left: &AtomicUsize, bytes: usize) -> Option<()> {
    let spent = left.fetch_update(Relaxed, Relaxed, |left| left.checked_sub(bytes));
    spent.ok().map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cell_is_trimmed_to_the_requested_steps_and_truncated_encodings_do_not_panic() {
        let grid = Grid::new(0, 3000, 1000, i64::MAX).unwrap();
        let mut cutter = Cutter::new(grid, 0..1, 1000);
        let histogram = |at: i64| format!(r#"[{at},{{"count":"1","buckets":[[0,"1","2","1"]]}}]"#);
        cutter.points(PointKind::Float, 0, br#"[0,"1"]"#, 1).unwrap();
        for at in 1..4 {
            let text = histogram(at);
            cutter
                .points(PointKind::Histogram, at * 1000, text.as_bytes(), 1)
                .unwrap();
        }
        assert_eq!(cutter.points(PointKind::Float, 1500, b"", 1), None);
        cutter.series(b"{}").unwrap();
        let (_, bytes) = cutter.finish().remove(0);
        let steps = TimeRange::new(2000, 2000);
        let fragments = Cell::decode(bytes.clone()).unwrap().fragments(steps).unwrap();
        assert_eq!(fragments[0].points, ["".to_owned(), histogram(2)]);
        for length in 0..bytes.len() {
            let fragments = Cell::decode(bytes.slice(..length)).and_then(|cell| cell.fragments(steps));
            assert!(fragments.is_none_or(|fragments| fragments.is_empty()));
        }
    }
}
