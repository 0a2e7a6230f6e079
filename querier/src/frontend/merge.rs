//! Joins the separately cached or evaluated parts (cells) of a range query into the result that a single evaluation
//! would give, or reports that this is impossible.

use super::{cell::Cell, grid::Grid};
use bytes::Bytes;
use hashbrown::HashMap;
use model::{
    error::{Warning, peer_text::without_position},
    label::Labels,
    select::Account,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// The most info annotations that a response lists. A list of this length may have been truncated.
const INFOS_MAX: usize = 10;

/// A series, as JSON text.
pub(crate) struct MergedSeries {
    metric: Bytes,
    /// The JSON fragments of the series' float points and of its histogram points.
    points: [Vec<Bytes>; 2],
}

/// The result of a range query.
pub(crate) struct Merged {
    /// Sorted by labels.
    pub(crate) series: Vec<MergedSeries>,
    pub(crate) infos: Vec<String>,
    /// Keeps the result's memory charged to the query memory for as long as the result exists.
    _account: Option<Arc<dyn Account>>,
}

impl MergedSeries {
    pub(crate) fn write(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(b"{\"metric\":");
        out.extend_from_slice(&self.metric);
        for (key, pieces) in [",\"values\":[", ",\"histograms\":["].into_iter().zip(&self.points) {
            for (index, piece) in pieces.iter().enumerate() {
                out.extend_from_slice(if index == 0 { key } else { "," }.as_bytes());
                out.extend_from_slice(piece);
            }
            out.extend((!pieces.is_empty()).then_some(b']'));
        }
        out.push(b'}');
    }
}

/// Returns whether `infos` can be merged with those of other evaluations. They cannot if the list may be truncated, or
/// if an info summarises the whole query range.
pub(crate) fn are_mergeable(infos: &[Warning]) -> bool {
    infos.len() < INFOS_MAX && !infos.iter().any(Warning::is_summary)
}

/// Merges `cells`, which has one entry per cell of `grid`. Returns `None` if the result might differ from that of one
/// evaluation.
pub(crate) fn merge(grid: &Grid, cells: &[Cell], account: Option<Arc<dyn Account>>) -> Option<Merged> {
    let infos = merge_infos(grid, cells)?;
    let mut by_metric: HashMap<Bytes, [Vec<Bytes>; 2]> = HashMap::new();
    for (index, cell) in cells.iter().enumerate() {
        for fragment in cell.fragments(grid.span(&(index..index + 1)))? {
            let lists = by_metric.entry(fragment.metric).or_default();
            for (list, piece) in lists.iter_mut().zip(fragment.points) {
                list.extend((!piece.is_empty()).then_some(piece));
            }
        }
    }
    let mut sorted = BTreeMap::new();
    for (metric, points) in by_metric {
        let pairs: BTreeMap<String, String> = serde_json::from_slice(&metric).ok()?;
        // Give up if two different JSON texts denote the same label set, because the result would list that series
        // twice.
        if sorted
            .insert(Labels::new(pairs).ok()?, MergedSeries { metric, points })
            .is_some()
        {
            return None;
        }
    }
    Some(Merged {
        series: sorted.into_values().collect(),
        infos,
        _account: account,
    })
}

/// Returns the info annotations of the whole query, or `None` if they are uncertain.
///
/// An info does not say which step caused it. It certainly applies only if it comes from an evaluation that lies inside
/// the query and whose cells are all still current.
fn merge_infos(grid: &Grid, cells: &[Cell]) -> Option<Vec<String>> {
    // The info annotations of a cell (a cached run of steps) may have been caused by any cell of the same evaluation.
    // They are therefore outdated once one of those cells has been replaced.
    let is_current = |cell: &&Cell| {
        let mut others = cells.iter().filter(|other| other.steps.overlaps(cell.evaluated));
        others.all(|other| other.evaluated == cell.evaluated && other.infos == cell.infos)
    };
    let inside = cells
        .iter()
        .filter(|cell| !cell.infos.is_empty() && cell.evaluated.intersect(grid.steps) == cell.evaluated)
        .filter(is_current);
    let certain = BTreeSet::from_iter(inside.flat_map(|cell| &cell.infos));
    let are_all_certain = cells
        .iter()
        .flat_map(|cell| &cell.infos)
        .all(|info| certain.contains(info));
    // A single evaluation reports each info annotation once, with the last position in the query that caused it. So
    // annotations that differ only in that position cannot be merged.
    let are_distinct = BTreeSet::from_iter(certain.iter().map(|info| without_position(info))).len() == certain.len();
    (are_all_certain && are_distinct).then(|| certain.into_iter().cloned().collect())
}
