//! Finds the windows whose count and sum may be wrong after overlaps were resolved.
//!
//! Overlapping windows are either [copies](super::copies) or added up. If they share only some samples, neither is
//! right, and the aggregates do not say which samples those are.

use super::{
    copies::{Run, may_have, may_have_extremes},
    part::Window,
};
use crate::chunk::windows::window_of;
use model::time::TimeRange;

/// Returns the part of the sorted, disjoint `windows` that overlaps `span`.
pub(super) fn overlapping(windows: &[Window], span: TimeRange) -> &[Window] {
    let rest = &windows[windows.partition_point(|window| window.span.max < span.min)..];
    &rest[..rest.partition_point(|window| window.span.min <= span.max)]
}

fn total(windows: &[Window]) -> Option<Window> {
    let mut total = windows.first()?.clone();
    windows[1..].iter().for_each(|window| total.add_numbers(window));
    Some(total)
}

/// Finds the windows in which one of the discarded `copies` may have samples that the `chosen` windows lack. That is
/// the case if the copy's minimum or maximum cannot be a value of the chosen windows, or if its count or sum
/// differs and the chosen windows have fewer samples than usual. `chosen` must be sorted and not empty.
pub(super) fn after_choice(chosen: &[Window], copies: &[Window], resolution: i64) -> Vec<TimeRange> {
    let run = |windows| Run { windows, resolution };
    let grouped = run(chosen).at_resolution(resolution);
    let fullest = grouped.iter().map(|window| window.count).fold(0.0, f64::max);
    let full = run(&grouped).usual_count().unwrap_or(fullest);
    let may_have_more = |copy: &&Window| {
        let Some(own) = total(overlapping(chosen, copy.span)) else {
            return true;
        };
        let size = own.sum.abs().max(own.count * own.min.abs().max(own.max.abs()));
        let differs = own.count != copy.count || (own.sum - copy.sum).abs() > size * 1e-9;
        let has_room = overlapping(&grouped, copy.span).iter().any(|own| own.count < full);
        !may_have_extremes(&own, copy) || (differs && has_room)
    };
    let windows = copies.iter().filter(may_have_more);
    windows.map(|copy| window_of(copy.span.max, resolution)).collect()
}

/// Whether two windows can have a sample in common, judged by their values.
pub(super) fn may_share_samples(a: &Window, b: &Window) -> bool {
    let (small, large) = if a.count <= b.count { (a, b) } else { (b, a) };
    match small.count <= 2.0 {
        true => may_have(large, small.min) || may_have(large, small.max),
        false => a.min <= b.max && b.min <= a.max,
    }
}

/// Whether two windows are known to have a value in common.
pub(super) fn share_a_value(a: &Window, b: &Window) -> bool {
    let known = |window: &Window| {
        let third = (window.count == 3.0).then_some(window.sum - window.min - window.max);
        [window.min, window.max].into_iter().chain(third)
    };
    (a.count, a.sum) == (b.count, b.sum) || known(a).any(|own| known(b).any(|other| own == other))
}

/// Whether two windows have the same average, as those of a constant series do.
pub(super) fn look_alike(a: &Window, b: &Window) -> bool {
    let (own, other) = (a.sum / a.count, b.sum / b.count);
    (own - other).abs() <= own.abs() * 1e-12
}

/// Finds the windows in `sums`, each made by adding several windows, that may count a sample twice. Only those that
/// overlap the spans in `shared` are checked.
///
/// A window with at least the usual sample count is trusted: its parts either complement each other or have different
/// scrape schedules. The exception is a window of constant value whose count is exactly twice `fullest`, the largest
/// count among the parts. A sparse, irregular series has no usual count, so none of its windows is trusted if the parts
/// of any of them have a value in common, as `repeats_value` says.
pub(super) fn after_addition(sums: Run<'_>, shared: &[TimeRange], fullest: f64, repeats_value: bool) -> Vec<TimeRange> {
    let (usual, may_repeat) = (sums.steady_count(), repeats_value && sums.is_sparse());
    let is_uncertain = |sum: &&Window| {
        usual.map_or(may_repeat, |usual| sum.count < usual.min(fullest))
            || (sum.min == sum.max && fullest > 1.0 && sum.count == 2.0 * fullest)
    };
    let windows = shared.iter().flat_map(|span| overlapping(sums.windows, *span));
    windows.filter(is_uncertain).map(|sum| sum.span).collect()
}
