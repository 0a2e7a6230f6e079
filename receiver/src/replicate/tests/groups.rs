//! Tests writes to replica groups.

use super::*;
use crate::ring::{groups::GroupTable, series_hash::GROUPING_STEPS};

/// Makes the cluster a ring with groups whose members are in `zones`, and returns the nodes of each group.
pub(super) fn follow_groups(cluster: &Cluster, zones: &str) -> Vec<Vec<usize>> {
    let member =
        |(id, zone)| serde_json::json!({"id": id, "address": format!("n{id}:1"), "state": "ACTIVE", "zone": zone});
    let members = Vec::from_iter((1..).zip(zones.chars()).map(member));
    let document = serde_json::json!({"epoch": 2, "replication_factor": 3, "members": members});
    let ring = Ring::new(Document::from_json(document.to_string().as_bytes()).unwrap());
    let placement = Arc::new(Placement::Document(
        ring.with_groups(&GroupTable::default(), GROUPING_STEPS),
    ));
    cluster.replicator.follow(placement.clone(), Some(0));
    let groups = placement.group_table().unwrap().0.groups();
    Vec::from_iter(groups.map(|(group, _)| Vec::from_iter(group.iter().map(|id| id.get() as usize - 1))))
}

impl Cluster {
    pub(super) fn node(&self, index: usize) -> &Arc<Node> {
        index.checked_sub(1).map_or(&self.local, |index| &self.remote[index])
    }

    fn has_mixed_groups(&self) -> bool {
        self.remote.iter().any(|node| node.tokens.read().contains(&0))
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn quorum_is_within_one_group_whichever_two_members_fail_and_however() {
    let faults: [fn(&Node) -> &AtomicBool; 3] = [|node| &node.up, |node| &node.panics, |node| &node.hangs];
    for zones in ["aaaa", "aaaaa", "abcabc", "abcabca", "aaaaaa"] {
        let pairs = (1..zones.len()).flat_map(|one| (1..one).map(move |other| [one, other]));
        for (failed, fault) in pairs.flat_map(|pair| faults.map(|fault| (pair, fault))) {
            let cluster = cluster(zones.len(), 3);
            let groups = follow_groups(&cluster, zones);
            (failed.iter()).for_each(|node| _ = fault(cluster.node(*node)).fetch_not(Ordering::Relaxed));
            cluster.world.instant_sleep_ms.store(PATIENCE_MS, Ordering::Relaxed);
            for series in 0..12 {
                let count = |node: usize| cluster.node(node).replica.sample_count();
                let before = Vec::from_iter((0..zones.len()).map(count));
                cluster
                    .push(&batch([SeriesId::New(labels(series))], NOW))
                    .await
                    .unwrap();
                let holders = |group: &Vec<usize>| group.iter().filter(|node| count(**node) > before[**node]).count();
                assert!(
                    groups.iter().any(|group| holders(group) >= 2),
                    "{zones} without {failed:?}"
                );
            }
            assert!(!cluster.has_mixed_groups(), "{zones} without {failed:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_of_different_groups_form_a_quorum_only_in_a_ring_that_names_no_partners() {
    for (zones, is_accepted) in [("aaaaaa", false), ("aaabbb", true)] {
        let cluster = cluster(6, 3);
        for group in follow_groups(&cluster, zones) {
            (group[1..].iter()).for_each(|node| cluster.node(*node).up.store(false, Ordering::Relaxed));
        }
        assert_eq!(cluster.push(&new_series(20, NOW)).await.is_ok(), is_accepted);
        assert_eq!(cluster.has_mixed_groups(), is_accepted);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_group_gives_all_copies_once_a_member_is_gone() {
    let cluster = cluster(6, 3);
    let groups = follow_groups(&cluster, "abcabc");
    cluster.node(1).up.store(false, Ordering::Relaxed);
    cluster.register(40).await;
    let before = cluster.copies();
    assert!((81..120).contains(&before), "{before}");
    cluster.world.seconds.store(600, Ordering::Relaxed);
    cluster.push(&new_series(40, NOW + 1)).await.unwrap();
    cluster.settled(before + 120);
    let other = groups.iter().find(|group| !group.contains(&1)).unwrap();
    let addresses = other.iter().map(|node| format!("n{}:1", node + 1));
    assert_eq!(cluster.replicator.take_missed_writes().stand_ins, addresses.collect());
    assert!(!cluster.has_mixed_groups());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_group_at_a_limit_refuses_only_series_that_an_owner_confirms_as_new() {
    // The cases: two members are down; two fail during the write; one is down for ten minutes, and its group still has
    // a quorum.
    let faults: [fn(&Node) -> &AtomicBool; 2] = [|node| &node.up, |node| &node.panics];
    for (failed, fault, seconds) in [(2, faults[0], 0), (2, faults[1], 0), (1, faults[0], 600)] {
        let cluster = cluster(6, 3);
        let groups = follow_groups(&cluster, "abcabc");
        let owners = groups.iter().find(|group| !group.contains(&0)).unwrap();
        cluster.register(40).await;
        (0..6).for_each(|node| *cluster.node(node).refuses.write() = vec![Origin::New]);
        (owners[..failed].iter()).for_each(|node| _ = fault(cluster.node(*node)).fetch_not(Ordering::Relaxed));
        let stored = cluster.node(owners[2]).replica.all_labels(&Tenant::default());
        let old = || stored.iter().cloned().map(SeriesId::New);
        // The member's first failed write starts its outage.
        cluster.push(&batch([SeriesId::New(labels(99))], NOW)).await.unwrap();
        cluster.world.seconds.store(seconds, Ordering::Relaxed);
        let new = (100..120).map(|number| SeriesId::New(labels(number)));
        let before = cluster.local.replica.sample_count();

        let mut outcome = cluster.push(&batch(new.chain(old()), NOW + 1)).await.unwrap();
        outcome.exceptions.sort_by_key(|refused| refused.series);
        assert_eq!(outcome.exceptions, refusal(20).exceptions, "{failed} {seconds}");
        cluster.idle();
        assert_eq!(cluster.local.replica.sample_count(), before + stored.len());
        assert!(!stored.is_empty() && !cluster.has_mixed_groups());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn refusal_by_another_group_is_retryable_while_no_owner_responds() {
    let cluster = cluster(6, 3);
    let groups = follow_groups(&cluster, "abcabc");
    let (stand_ins, owners): (Vec<_>, Vec<_>) = groups.iter().partition(|group| group.contains(&0));
    (owners[0].iter()).for_each(|node| cluster.node(*node).up.store(false, Ordering::Relaxed));
    assert!(cluster.push(&new_series(20, NOW)).await.unwrap().exceptions.is_empty());
    cluster.idle();
    (stand_ins[0].iter()).for_each(|node| *cluster.node(*node).refuses.write() = vec![Origin::New]);
    let new = (20..40).map(|number| SeriesId::New(labels(number)));
    let error = cluster.push(&batch(new, NOW)).await.unwrap_err().to_string();
    assert!(error.contains("no owner can confirm"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stand_in_for_the_only_owner_refuses_series_for_good() {
    let cluster = cluster(2, 1);
    cluster.node(1).up.store(false, Ordering::Relaxed);
    *cluster.local.refuses.write() = vec![Origin::New];
    let outcome = cluster.push(&new_series(20, NOW)).await.unwrap();
    assert_eq!(outcome.exceptions, refusal(20).exceptions);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_member_whose_group_keeps_its_series_causes_no_repair() {
    for zones in ["abc", "abcabc"] {
        let cluster = cluster(zones.len(), 3);
        follow_groups(&cluster, zones);
        cluster.node(1).slow.store(true, Ordering::Relaxed);
        for seconds in [1, 5] {
            cluster.world.seconds.store(seconds, Ordering::Relaxed);
            cluster.push(&new_series(40, NOW + seconds as i64)).await.unwrap();
        }
        cluster.idle();
        assert!(cluster.replicator.take_missed_writes().tenants.is_empty(), "{zones}");
    }
}
