//! Divides the hash ring among replica groups, so that series keep as many of their members as possible.

use super::shares::Share;

/// The number of equal slices of the hash ring.
pub(super) const SLICES: u32 = 1 << 16;

/// Consecutive slices: their number, and the index of their group.
pub(super) type Arc = (u32, usize);

/// Returns arcs that cover the ring. `before` has the previous arcs, and `former` has, for each of their groups, the
/// members that are still in the ring.
pub(super) fn assign(groups: &[Share], former: &[Vec<usize>], before: &[Arc]) -> Vec<Arc> {
    let mut quotas = quotas(groups);
    // Each former arc, with the slices that are still free and the arcs that were cut from it.
    let mut pieces = Vec::from_iter(before.iter().map(|(len, _)| (*len, Vec::new())));
    let mut arcs_of = vec![Vec::new(); former.len()];
    (before.iter().enumerate()).for_each(|(index, (_, group))| arcs_of[*group].push(index));
    // A group keeps its longest arcs, which limits the number of arcs.
    (arcs_of.iter_mut()).for_each(|arcs| arcs.sort_by_key(|index| std::cmp::Reverse(before[*index].0)));
    let mut moves = Vec::from_iter((0..former.len()).flat_map(|from| (0..groups.len()).map(move |to| (from, to))));
    moves.sort_by_cached_key(|(from, to)| groups[*to].0.iter().filter(|new| !former[*from].contains(new)).count());
    for (from, to) in moves {
        for index in &arcs_of[from] {
            let (free, cut) = &mut pieces[*index];
            let len = quotas[to].min(*free);
            (quotas[to], *free) = (quotas[to] - len, *free - len);
            cut.extend((len > 0).then_some((len, to)));
        }
    }
    let mut arcs: Vec<Arc> = Vec::new();
    for (len, group) in pieces.into_iter().flat_map(|(_, cut)| cut) {
        match arcs.last_mut() {
            Some((last, same)) if *same == group => *last += len,
            _ => arcs.push((len, group)),
        }
    }
    arcs
}

/// Rounds the shares to slices.
fn quotas(groups: &[Share]) -> Vec<u32> {
    let total: f64 = groups.iter().map(|(_, share)| share).sum();
    let (mut sum, mut given) = (0.0, 0);
    let quota = |(_, share): &Share| {
        sum += share;
        let end = (sum / total * f64::from(SLICES)).round() as u32;
        end - std::mem::replace(&mut given, end)
    };
    groups.iter().map(quota).collect()
}
