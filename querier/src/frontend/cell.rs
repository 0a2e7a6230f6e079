//! The result of a query over one cell (a run of consecutive steps), and its encoding in the cache.
//!
//! Labels and points stay the JSON text that the evaluator wrote. A merged response is then byte-identical, even for
//! the native histograms of another kind of server, and a cache hit formats no numbers.

use super::grid::Grid;
use bytes::{Buf as _, BufMut as _, Bytes};
use model::time::{TimeRange, Timestamp};
use std::ops::Range;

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
    bytes_left: usize,
    pub(crate) infos: Vec<String>,
}

impl Cutter {
    pub(crate) fn new(grid: Grid, cells: Range<usize>, bytes_max: usize) -> Self {
        Self {
            drafts: cells.clone().map(|_| Draft::default()).collect(),
            grid,
            cells,
            bytes_left: bytes_max,
            infos: Vec::new(),
        }
    }

    /// Returns whether this many points could fit in the remaining size limit, at a typical small size per point.
    pub(crate) fn may_fit(&self, points: usize) -> bool {
        points.saturating_mul("[1700000000,\"1\"],".len()) <= self.bytes_left
    }

    /// Adds a point of the current series. `None` if `at` is not a step of this part, or the result is too large.
    pub(crate) fn point(&mut self, kind: PointKind, at: Timestamp, text: &[u8]) -> Option<()> {
        self.bytes_left = self.bytes_left.checked_sub(text.len() + 1)?;
        let draft = self
            .drafts
            .get_mut(self.grid.cell_of(at)?.checked_sub(self.cells.start)?)?;
        let list = &mut draft.points[kind as usize];
        if !list.is_empty() {
            list.push(b',');
        }
        list.extend_from_slice(text);
        draft.count += 1;
        Some(())
    }

    /// Finishes the series whose points were just added, giving it the labels `metric`. Returns `None` if the result
    /// exceeds the size limit.
    pub(crate) fn series(&mut self, metric: &[u8]) -> Option<()> {
        for Draft { series, points, .. } in &mut self.drafts {
            if points.iter().all(Vec::is_empty) {
                continue;
            }
            self.bytes_left = self.bytes_left.checked_sub(metric.len() + 12)?;
            put_field(series, metric);
            for list in points {
                put_field(series, list);
                list.clear();
            }
        }
        Some(())
    }

    /// Encodes the finished cells, and returns each with its index in the grid.
    pub(crate) fn finish(self) -> impl Iterator<Item = (usize, Bytes)> {
        let evaluated = self.grid.span(&self.cells);
        let infos = serde_json::to_vec(&self.infos).expect("strings are plain data");
        self.cells.zip(self.drafts).map(move |(index, draft)| {
            let steps = self.grid.span(&(index..index + 1));
            let mut out = Vec::with_capacity(44 + infos.len() + draft.series.len());
            for time in [steps.min, steps.max, evaluated.min, evaluated.max] {
                out.put_i64_le(time);
            }
            out.put_u64_le(draft.count);
            put_field(&mut out, &infos);
            out.put_slice(&draft.series);
            (index, out.into())
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cell_is_trimmed_to_the_requested_steps_and_truncated_encodings_do_not_panic() {
        let grid = Grid::new(0, 3000, 1000, i64::MAX).unwrap();
        let mut cutter = Cutter::new(grid, 0..1, 1000);
        let histogram = |at: i64| format!(r#"[{at},{{"count":"1","buckets":[[0,"1","2","1"]]}}]"#);
        cutter.point(PointKind::Float, 0, br#"[0,"1"]"#).unwrap();
        for at in 1..4 {
            let text = histogram(at);
            cutter.point(PointKind::Histogram, at * 1000, text.as_bytes()).unwrap();
        }
        assert_eq!(cutter.point(PointKind::Float, 1500, b""), None);
        cutter.series(b"{}").unwrap();
        let (_, bytes) = cutter.finish().next().unwrap();
        let steps = TimeRange::new(2000, 2000);
        let fragments = Cell::decode(bytes.clone()).unwrap().fragments(steps).unwrap();
        assert_eq!(fragments[0].points, ["".to_owned(), histogram(2)]);
        for length in 0..bytes.len() {
            let fragments = Cell::decode(bytes.slice(..length)).and_then(|cell| cell.fragments(steps));
            assert!(fragments.is_none_or(|fragments| fragments.is_empty()));
        }
    }
}
