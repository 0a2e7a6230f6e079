//! Checks every combination of replica verdicts, for one to five copies, against a reference model.

use super::*;

/// The state of one replica's vote.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Replica {
    Written,
    Duplicate,
    Refused,
    Silent,
    Pending,
}

const ALL: [Replica; 5] = [
    Replica::Written,
    Replica::Duplicate,
    Replica::Refused,
    Replica::Silent,
    Replica::Pending,
];

fn count(replicas: &[Replica], which: &[Replica]) -> usize {
    replicas.iter().filter(|replica| which.contains(replica)).count()
}

fn decide(copies: usize, replicas: &[Replica]) -> Decision {
    let mut votes = Votes::default();
    for replica in replicas {
        match replica {
            Replica::Written => votes.add(Verdict::Written),
            Replica::Duplicate => votes.add(Verdict::Duplicate),
            Replica::Refused => votes.add(Verdict::Rejected(Reason::TooOld)),
            Replica::Silent | Replica::Pending => {}
        }
    }
    votes.decide(Rule::new(copies), count(replicas, &[Replica::Pending]) as u8)
}

/// Returns every way in which the pending replicas may still vote.
fn futures(replicas: &[Replica]) -> Vec<Vec<Replica>> {
    let Some(position) = replicas.iter().position(|replica| *replica == Replica::Pending) else {
        return vec![replicas.to_vec()];
    };
    let settled = ALL.iter().filter(|replica| **replica != Replica::Pending);
    settled
        .flat_map(|replica| {
            let mut next = replicas.to_vec();
            next[position] = *replica;
            futures(&next)
        })
        .collect()
}

/// The reference model: derives the decision by enumerating all final states.
fn expected(copies: usize, replicas: &[Replica]) -> Decision {
    let disks = [1, 1, 2, 3, 3][copies - 1];
    let end = |replicas: &[Replica]| {
        let holders = count(replicas, &[Replica::Written, Replica::Duplicate]);
        let refusals = count(replicas, &[Replica::Refused]);
        if holders >= disks {
            'a'
        } else if copies - refusals < disks || refusals >= disks {
            'r'
        } else {
            'u'
        }
    };
    let mut ends: Vec<char> = futures(replicas).iter().map(|replicas| end(replicas)).collect();
    ends.sort_unstable();
    ends.dedup();
    match ends[..] {
        ['a'] => Decision::Accepted(match count(replicas, &[Replica::Written]) {
            0 => Verdict::Duplicate,
            _ => Verdict::Written,
        }),
        ['r'] => Decision::Rejected(Reason::TooOld),
        ['u'] => Decision::Unavailable,
        _ => Decision::Open,
    }
}

fn combinations(copies: usize) -> Vec<Vec<Replica>> {
    (0..copies).fold(vec![Vec::new()], |all, _| {
        all.iter()
            .flat_map(|before| {
                ALL.iter().map(move |replica| {
                    let mut next = before.clone();
                    next.push(*replica);
                    next
                })
            })
            .collect()
    })
}

#[test]
fn every_verdict_combination_matches_the_reference_model() {
    let mut checked = 0;
    for copies in 1..=5 {
        for replicas in combinations(copies) {
            let decision = decide(copies, &replicas);
            assert_eq!(decision, expected(copies, &replicas), "{copies} copies, {replicas:?}");
            checked += 1;
        }
    }
    assert_eq!(checked, 5 + 25 + 125 + 625 + 3125);
    println!("{checked} combinations");
}

#[test]
fn later_verdicts_never_change_a_decision() {
    let kind = |decision| std::mem::discriminant(&decision);
    for copies in 1..=5 {
        for replicas in combinations(copies) {
            let now = decide(copies, &replicas);
            if now == Decision::Open {
                continue;
            }
            for later in futures(&replicas) {
                assert_eq!(kind(decide(copies, &later)), kind(now), "{replicas:?} became {later:?}");
            }
        }
    }
}

#[test]
fn sample_is_accepted_or_rejected_once_all_replicas_voted() {
    for copies in 1..=5 {
        for replicas in combinations(copies) {
            if count(&replicas, &[Replica::Silent, Replica::Pending]) == 0 {
                let decision = decide(copies, &replicas);
                assert!(
                    matches!(decision, Decision::Accepted(_) | Decision::Rejected(_)),
                    "{copies} copies, {replicas:?}: {decision:?}"
                );
            }
        }
    }
}

#[test]
fn sample_is_accepted_only_once_a_quorum_of_replicas_has_it_on_disk() {
    for copies in 1..=5 {
        for replicas in combinations(copies) {
            if matches!(decide(copies, &replicas), Decision::Accepted(_)) {
                let holders = count(&replicas, &[Replica::Written, Replica::Duplicate]);
                assert!(holders >= [1, 1, 2, 3, 3][copies - 1], "{replicas:?}");
            }
        }
    }
}

/// Guards against a Thanos bug: there, two failures out of four leave a series without an error cause, so HTTP returns
/// 500 and gRPC reports success.
#[test]
fn two_of_four_replicas_silent_gives_unavailable_and_two_refusing_gives_rejected() {
    use Replica::*;
    assert_eq!(decide(4, &[Written, Written, Silent, Silent]), Decision::Unavailable);
    assert_eq!(
        decide(4, &[Written, Written, Refused, Refused]),
        Decision::Rejected(Reason::TooOld)
    );
}

/// Differs from Thanos, where the retry of a partly stored request conflicts with the samples already stored, and gets
/// 503 for as long as one node is down.
#[test]
fn retry_of_a_partly_stored_sample_is_accepted() {
    use Replica::*;
    assert_eq!(
        decide(3, &[Duplicate, Written, Silent]),
        Decision::Accepted(Verdict::Written)
    );
    assert_eq!(
        decide(3, &[Duplicate, Duplicate, Silent]),
        Decision::Accepted(Verdict::Duplicate)
    );
}

/// One replica accepts, one rejects and one is down. A substitute for the third casts the deciding vote.
#[test]
fn substitute_node_casts_the_deciding_vote_after_one_acceptance_and_one_rejection() {
    use Replica::*;
    assert_eq!(decide(3, &[Written, Refused, Silent]), Decision::Unavailable);
    assert_eq!(decide(3, &[Written, Refused, Silent, Pending]), Decision::Open);
    assert_eq!(
        decide(3, &[Written, Refused, Silent, Written]),
        Decision::Accepted(Verdict::Written)
    );
}

/// Differs from Thanos, which keeps waiting until its timeout even after failures have decided the outcome.
#[test]
fn decision_does_not_wait_for_votes_that_cannot_change_it() {
    use Replica::*;
    assert_eq!(
        decide(3, &[Written, Written, Pending]),
        Decision::Accepted(Verdict::Written)
    );
    assert_eq!(
        decide(3, &[Refused, Refused, Pending]),
        Decision::Rejected(Reason::TooOld)
    );
    assert_eq!(
        decide(5, &[Written, Silent, Silent, Silent, Refused]),
        Decision::Unavailable
    );
    assert_eq!(decide(3, &[Silent, Silent, Pending]), Decision::Unavailable);
}

#[test]
fn with_two_copies_one_replica_decides_if_the_other_is_down() {
    use Replica::*;
    assert_eq!(decide(2, &[Written, Silent]), Decision::Accepted(Verdict::Written));
    assert_eq!(decide(2, &[Refused, Silent]), Decision::Rejected(Reason::TooOld));
    assert_eq!(decide(2, &[Refused, Pending]), Decision::Open);
    assert_eq!(decide(2, &[Refused, Written]), Decision::Accepted(Verdict::Written));
}
