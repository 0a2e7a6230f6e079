//! Chooses the replica groups of a ring, and the share of the series that each stores. Members are numbered from 0.
//!
//! Each member has a load: the part of all series that its weight and zone give it. Groups are chosen one at a time,
//! each with the largest share that leaves the remaining loads feasible. Equal loads that divide evenly therefore give
//! disjoint groups. Former groups are chosen first, so that few series move.

use std::collections::BTreeMap;

/// Loads closer than this are equal.
const EPSILON: f64 = 1e-9;

/// A member with the lowest load may belong to this many groups more than the replication factor.
const EXTRA_GROUPS: usize = 2;

const FITTING_ROUNDS: usize = 100;
const BISECTION_ROUNDS: usize = 100;

/// The ascending members of a group, and its share.
pub(super) type Share = (Vec<usize>, f64);

/// A member, with its zone's number.
#[derive(Debug, Clone, Copy)]
pub(super) struct Member {
    pub(super) zone: usize,
    pub(super) weight: u32,
}

/// Returns groups of `size` members whose shares add up to 1. `former` has the remaining members of the former groups,
/// the largest share first.
pub(super) fn choose(members: &[Member], size: usize, former: &[Vec<usize>]) -> Vec<Share> {
    let mut rest = Rest::new(members, size);
    let (loads, mut groups) = (rest.loads.clone(), BTreeMap::<_, f64>::new());
    let mut take = |rest: &mut Rest<'_>, preferred: &[usize]| {
        let (group, share) = rest.take(preferred);
        *groups.entry(group).or_default() += share;
    };
    for least in (1..=size).rev() {
        for group in former {
            if rest.total > EPSILON && group.iter().filter(|member| rest.loads[**member] > EPSILON).count() >= least {
                take(&mut rest, group);
            }
        }
    }
    // This bound suffices: each group either uses up a member's load, or forces a member or a zone into all later
    // groups.
    for _ in 0..2 * members.len() {
        if rest.total > EPSILON {
            take(&mut rest, &[]);
        }
    }
    let mut groups = Vec::from_iter(groups.into_iter().filter(|(group, _)| group.len() == size));
    if drop_smallest(&mut groups, &loads, size) {
        fit(&mut groups, &loads);
    }
    groups
}

/// The least and the most members that a group has in one zone.
type Bounds = (usize, usize);

/// The load that remains for the groups that are not chosen yet.
struct Rest<'a> {
    members: &'a [Member],
    size: usize,
    zones: Vec<Bounds>,
    loads: Vec<f64>,
    /// The sum of their shares.
    total: f64,
}

impl<'a> Rest<'a> {
    fn new(members: &'a [Member], size: usize) -> Self {
        let count = members.iter().map(|member| member.zone + 1).max().unwrap_or(0);
        let of_zone = |zone: usize| (0..members.len()).filter(move |member| members[*member].zone == zone);
        let sizes = Vec::from_iter((0..count).map(|zone| of_zone(zone).count()));
        // No zone gets another copy while one with free members has fewer.
        let fits = |level: &usize| sizes.iter().map(|len| len.min(level)).sum::<usize>() <= size;
        let level = (0..=size).rfind(fits).unwrap_or(0);
        let zones = Vec::from_iter(sizes.iter().map(|len| (level.min(*len), (level + 1).min(*len))));
        let weight = |member: usize| f64::from(members[member].weight);
        let claims = (0..count).map(|zone| (of_zone(zone).map(weight).sum(), zones[zone]));
        let mut loads = vec![0.0; members.len()];
        for (zone, load) in divide(size as f64, &Vec::from_iter(claims)).into_iter().enumerate() {
            let claims = Vec::from_iter(of_zone(zone).map(|member| (weight(member), (0, 1))));
            (of_zone(zone).zip(divide(load, &claims))).for_each(|(member, load)| loads[member] = load);
        }
        Self {
            members,
            size,
            zones,
            loads,
            total: 1.0,
        }
    }

    /// Chooses the next group, with as many `preferred` members as possible.
    fn take(&mut self, preferred: &[usize]) -> Share {
        // For each zone, the total share of the remaining groups that can have its fewest members, and the total share
        // that can have its most.
        let mut room = Vec::from_iter(
            (self.zones.iter()).map(|(least, most)| (*most as f64 * self.total, -(*least as f64) * self.total)),
        );
        for (member, load) in self.members.iter().zip(&self.loads) {
            room[member.zone].0 -= load;
            room[member.zone].1 += load;
        }
        let is_required = |member: usize| self.loads[member] > self.total - EPSILON;
        let mut candidates =
            Vec::from_iter((0..self.loads.len()).filter(|member| self.loads[*member] > EPSILON / 100.0));
        let rank = |member: usize| (!is_required(member), !preferred.contains(&member));
        candidates.sort_by(|a, b| rank(*a).cmp(&rank(*b)).then(self.loads[*b].total_cmp(&self.loads[*a])));
        let (mut group, mut counts) = (Vec::new(), vec![0; self.zones.len()]);
        for is_optional in [false, true] {
            for &member in &candidates {
                let zone = self.members[member].zone;
                let ((least, most), (low, high)) = (self.zones[zone], room[zone]);
                let is_high = if is_optional { high > EPSILON } else { low <= EPSILON };
                let fits = counts[zone] < if is_high { most } else { least };
                if (fits || is_required(member)) && group.len() < self.size && !group.contains(&member) {
                    group.push(member);
                    counts[zone] += 1;
                }
            }
        }
        let of_members = (self.loads.iter().enumerate()).map(|(member, load)| {
            if group.contains(&member) {
                *load
            } else {
                self.total - load
            }
        });
        let of_zones = (self.zones.iter().zip(room).zip(counts))
            .filter(|(((least, most), _), _)| least < most)
            .map(|(((least, _), (low, high)), count)| if count == *least { low } else { high });
        let share = of_members.chain(of_zones).fold(self.total, f64::min).max(0.0);
        group.iter().for_each(|member| self.loads[*member] -= share);
        self.total -= share;
        group.sort_unstable();
        (group, share)
    }
}

/// Divides `total` in proportion to the weights of the `claims`, within the bounds of each.
fn divide(total: f64, claims: &[(f64, Bounds)]) -> Vec<f64> {
    let parts = |scale: f64| {
        (claims.iter()).map(move |(weight, (least, most))| (scale * weight).clamp(*least as f64, *most as f64))
    };
    let (mut low, mut high) = (0.0, total);
    for _ in 0..BISECTION_ROUNDS {
        let middle = f64::midpoint(low, high);
        if parts(middle).sum::<f64>() < total {
            low = middle;
        } else {
            high = middle;
        }
    }
    parts(high).collect()
}

/// Drops the smallest groups of each member that is in too many groups. An example is the only new member of a large
/// ring, which would take load from every other member of its zone. Returns whether any group was dropped.
fn drop_smallest(groups: &mut Vec<Share>, loads: &[f64], size: usize) -> bool {
    let lowest = loads.iter().copied().fold(1.0, f64::min);
    let most = |member: usize| (size + EXTRA_GROUPS) * (loads[member] / lowest).round() as usize;
    let (before, mut counts) = (groups.len(), vec![0; loads.len()]);
    (groups.iter().flat_map(|(group, _)| group)).for_each(|member| counts[*member] += 1);
    groups.sort_by(|a, b| a.1.total_cmp(&b.1));
    groups.retain(|(group, _)| {
        let is_dropped = group.iter().any(|member| counts[*member] > most(*member))
            && group.iter().all(|member| counts[*member] > 1);
        group
            .iter()
            .for_each(|member| counts[*member] -= usize::from(is_dropped));
        !is_dropped
    });
    groups.len() < before
}

/// Scales the shares until the members are as close to their `loads` as these groups allow.
fn fit(groups: &mut [Share], loads: &[f64]) {
    for _ in 0..FITTING_ROUNDS {
        let mut ratios = vec![0.0; loads.len()];
        for (group, share) in &*groups {
            group
                .iter()
                .for_each(|member| ratios[*member] += share / loads[*member]);
        }
        for (group, share) in &mut *groups {
            *share /= group.iter().map(|member| ratios[*member]).sum::<f64>();
        }
        let total: f64 = groups.iter().map(|(_, share)| share).sum();
        groups.iter_mut().for_each(|(_, share)| *share /= total);
    }
}
