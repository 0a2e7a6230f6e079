use super::*;
use cluster::member::{Member, State};
use proptest::{collection::vec, prelude::*};

/// Returns a ring whose members are given as zone and weight. Their ids are unrelated to their order.
fn ring(members: &[(usize, u32)], copies: u32) -> Document {
    let member = |(number, (zone, weight)): (usize, &(usize, u32))| Member {
        id: MemberId::from_random(hash_of(&number)),
        address: format!("n{number}:1"),
        zone: format!("z{zone}"),
        weight: *weight,
        state: State::Active,
        since_epoch: 1,
    };
    let mut members = Vec::from_iter(members.iter().enumerate().map(member));
    members.sort_by_key(|member| member.id);
    Document {
        replication_factor: copies,
        members,
        ..Document::default()
    }
}

fn equal(count: usize, zones: usize, copies: u32) -> Document {
    ring(&Vec::from_iter((0..count).map(|number| (number % zones, 100))), copies)
}

/// Returns the shares of each member's groups.
fn shares_by_member(table: &GroupTable) -> BTreeMap<MemberId, Vec<f64>> {
    let mut shares = BTreeMap::<_, Vec<_>>::new();
    for (group, share) in table.groups() {
        group.iter().for_each(|id| shares.entry(*id).or_default().push(share));
    }
    shares
}

fn slices(table: &GroupTable) -> impl Iterator<Item = &Vec<MemberId>> {
    (table.arcs.iter()).flat_map(|(len, group)| std::iter::repeat_n(&table.groups[*group], *len as usize))
}

/// Returns the most series that a member of `before` gains, as a fraction of those that it had.
fn largest_gain(before: &GroupTable, after: &GroupTable) -> f64 {
    let mut counts = BTreeMap::<MemberId, (f64, f64)>::new();
    for (old, new) in slices(before).zip(slices(after)) {
        old.iter().for_each(|id| counts.entry(*id).or_default().0 += 1.0);
        (new.iter().filter(|id| !old.contains(id))).for_each(|id| counts.entry(*id).or_default().1 += 1.0);
    }
    let gains = counts.into_values().filter(|(had, _)| *had > 0.0);
    gains.map(|(had, gained)| gained / had).fold(0.0, f64::max)
}

#[test]
fn growing_ring_stays_balanced_moves_few_series_and_has_disjoint_groups_when_it_divides_evenly() {
    for (zones, copies) in [(3, 3), (1, 3), (1, 1), (2, 2), (5, 5)] {
        let mut table = GroupTable::default();
        for count in 1..=40 {
            let document = equal(count, zones, copies);
            let before = table;
            table = before.adapted(&document);
            let (shares, what) = (
                shares_by_member(&table),
                format!("{count} members in {zones} zones, {copies} copies"),
            );
            assert!(table.fits(&document) && shares.len() == count, "{what}");
            let most = shares.values().map(Vec::len).max().unwrap();
            let allowed = if count % copies as usize == 0 {
                1
            } else {
                copies as usize + 2
            };
            assert!(most <= allowed, "{what}: {most} groups");
            for member in &document.members {
                let peers = document
                    .members
                    .iter()
                    .filter(|other| other.zone == member.zone)
                    .count();
                let even = (f64::from(copies) / zones as f64 / peers as f64).min(1.0);
                let load = shares[&member.id].iter().sum::<f64>() / even;
                assert!((0.7..1.12).contains(&load), "{what}: {load}");
            }
            let gain = largest_gain(&before, &table);
            assert!(
                gain < if (zones, copies) == (3, 3) { 0.25 } else { 0.7 },
                "{what}: {gain}"
            );
        }
    }
}

#[test]
fn replacement_of_a_member_gets_its_series_and_others_keep_theirs() {
    let mut document = equal(24, 3, 3);
    let before = GroupTable::default().adapted(&document);
    let mut lost = document.members.remove(7);
    let between = before.adapted(&document);
    lost.id = MemberId::FIRST;
    document.members.insert(0, lost);
    let after = between.adapted(&document);
    assert_eq!(after.groups.len(), 8);
    let gains = [largest_gain(&before, &between), largest_gain(&before, &after)];
    assert!(gains.iter().all(|gain| *gain < 0.3), "{gains:?}");
}

#[test]
fn weights_decide_the_load_within_a_zone() {
    let document = ring(&[(0, 100), (0, 300), (1, 100), (1, 100), (2, 100)], 3);
    let shares = shares_by_member(&GroupTable::default().adapted(&document));
    let percent = |number| {
        shares[&document.find(&format!("n{number}:1")).unwrap().id]
            .iter()
            .sum::<f64>()
            * 100.0
    };
    assert_eq!(
        [0, 1, 2, 3, 4].map(|number| percent(number).round()),
        [25.0, 75.0, 50.0, 50.0, 100.0]
    );
}

#[test]
fn shard_keeps_its_members_and_has_groups_that_any_reader_can_derive() {
    use crate::ring::{Placement, placement::Ring};
    for (zones, size, expected) in [(3, 3, 1), (3, 4, 2), (3, 6, 2), (1, 9, 3)] {
        let mut document = equal(12, zones, 3);
        document.limits.shard_size = Some(size);
        let earlier = GroupTable::default().adapted(&equal(7, zones, 3));
        let plain = Placement::Document(Ring::new(document.clone()));
        let grouped = Placement::Document(Ring::new(document).with_groups(&earlier, GROUPING_STEPS));
        for tenant in ["a", "b", "c"].map(|id| model::tenant::Tenant::new(id).unwrap()) {
            assert_eq!(grouped.outside_shard(&tenant), plain.outside_shard(&tenant));
            let placement = grouped.tenant(&tenant).unwrap();
            let ids = |owners: Owners| {
                BTreeSet::from_iter(owners.iter().filter_map(|node| grouped.nodes()[*node as usize].id))
            };
            let used = (0..1000).map(|number| Vec::from_iter(ids(placement.owners(hash_of(&number)))));
            let table = plain.shard_groups(&tenant).unwrap();
            assert_eq!(BTreeSet::from_iter(used), BTreeSet::from_iter(table.groups.clone()));
            assert_eq!(
                (table.groups.len(), shares_by_member(&table).len()),
                (expected, size as usize)
            );
        }
    }
}

#[test]
fn promises_end_with_a_change_of_members_only_if_a_shard_has_several_groups() {
    let sharding = |members, size| {
        let mut document = equal(members, 3, 3);
        document.limits.shard_size = Some(size);
        sharding_of(&document)
    };
    assert_eq!(
        [0, 3, 6, 20].map(|size| sharding(9, size) == sharding(10, size)),
        [true, true, false, true]
    );
    assert_eq!(
        [0, 3, 6, 9].map(|size| sharding(9, size) == sharding(9, 0)),
        [true, false, false, true]
    );
    assert_ne!(sharding(12, 6), sharding(12, 9));
}

#[test]
fn damaged_table_is_replaced() {
    let document = equal(6, 3, 3);
    let damages: [fn(&mut GroupTable); 3] = [
        |table| table.arcs[0].1 = 9,
        |table| table.arcs[0].0 += 1,
        |table| table.groups[0][1] = table.groups[0][0],
    ];
    for damage in damages {
        let mut table = GroupTable::default().adapted(&document);
        damage(&mut table);
        assert!(!table.fits(&document) && table.adapted(&document).fits(&document));
    }
}

proptest! {
    #[test]
    fn groups_spread_over_zones_and_include_every_member(
        members in vec((0..5_usize, prop_oneof![3 => Just(100_u32), 1 => 20..1000_u32]), 1..30),
        (copies, earlier) in (1..=9_u32, 1..30_usize),
    ) {
        let before = GroupTable::default().adapted(&ring(&members[..earlier.min(members.len())], 3));
        let document = ring(&members, copies);
        let table = before.adapted(&document);
        prop_assert!(table.fits(&document));
        prop_assert_eq!(shares_by_member(&table).len(), members.len());
        for group in &table.groups {
            let count = |zone: &String| group.iter().filter(|id| document.member(**id).unwrap().zone == *zone).count();
            let most = document.members.iter().map(|member| count(&member.zone)).max().unwrap();
            let mut others = document.members.iter().filter(|member| !group.contains(&member.id));
            prop_assert!(others.all(|member| count(&member.zone) + 1 >= most));
        }
    }
}
