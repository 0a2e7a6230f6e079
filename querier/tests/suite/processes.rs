//! Tests ring members as sources: which value wins when they differ, and which members are waited for.

use crate::{
    common::{Held, Memory, collect},
    fanout::{Bits, bits_of, histogram},
};
use model::env::testing::{Sleep, TestClock};
use model::{
    env::Clock,
    matcher::Matcher,
    sample::{STALE_NAN, SampleBuffer},
    select::{Samples, SelectError, SelectRequest, SelectTenants as _},
    tenant::Tenant,
    time::{TimeRange, Timestamp},
};
use proptest::prelude::*;
use querier::{Fanout, Policy, Source};
use std::{collections::BTreeMap, time::Duration};
use storage::merge::MergedSamples;

/// The samples of one process, as codes: 0 is a stale marker, up to `FLOATS` a float, and above that a histogram.
type Holds = BTreeMap<Timestamp, u8>;

const FLOATS: u8 = 3;

fn value_of(code: u8) -> f64 {
    if code == 0 { STALE_NAN } else { f64::from(code) }
}

fn samples_of(holds: &Holds) -> Box<dyn Samples> {
    let mut buffer = SampleBuffer::default();
    for (&at, &code) in holds {
        match code {
            0..=FLOATS => buffer.push_float(at, value_of(code)),
            _ => buffer.histograms.push(histogram(at, value_of(code))),
        }
    }
    Box::new(Held(buffer))
}

/// Computes the expected samples with a simple reference implementation of the majority vote among processes.
fn elected(processes: &[Holds]) -> Vec<(Timestamp, Bits)> {
    let mut votes: BTreeMap<Timestamp, BTreeMap<u8, usize>> = BTreeMap::new();
    for (&at, &code) in processes.iter().flatten() {
        *votes.entry(at).or_default().entry(code).or_default() += 1;
    }
    let elect = |(at, codes): (Timestamp, BTreeMap<u8, usize>)| {
        let best = codes.into_iter().max_by_key(|&(code, votes)| (code > 0, votes, code));
        let bits = |code| match code {
            0..=FLOATS => Bits::Float(value_of(code).to_bits(), 0),
            _ => Bits::Histogram(value_of(code).to_bits()),
        };
        best.map(|(code, _)| (at, bits(code)))
    };
    votes.into_iter().filter_map(elect).collect()
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 1000, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn majority_value_wins_regardless_of_source_order(
        base in prop::collection::btree_map(0..60_i64, 0..6_u8, 0..30),
        changes in prop::collection::vec((prop::collection::btree_map(0..60_i64, 0..6_u8, 0..3), 0..60_i64, 0..20_i64), 1..6),
    ) {
        let change = |(other, away, len): &(Holds, i64, i64)| {
            let mut holds = base.clone();
            holds.extend(other);
            holds.retain(|at, _| !(*away..away + len).contains(at));
            holds
        };
        let mut processes: Vec<Holds> = changes.iter().map(change).collect();
        let expected = elected(&processes);
        for _ in 0..processes.len() {
            processes.rotate_left(1);
            let parts = processes.iter().map(samples_of).collect();
            let mut read = SampleBuffer::default();
            read.push_float(-5, 7.0);
            MergedSamples::join_processes(parts, 1).read(TimeRange::ALL, &mut read).unwrap();
            let mut read = bits_of(&read);
            prop_assert_eq!(read.remove(0).0, -5);
            prop_assert_eq!(&read, &expected);
        }
    }
}

fn holding(value: f64) -> Memory {
    Memory::new().floats(&[("__name__", "up")], &[(1, 5.0), (2, value), (3, 5.0)])
}

/// Runs a query and returns its values and warnings.
async fn run_query(fanout: &Fanout) -> Result<(Vec<f64>, Vec<String>), SelectError> {
    let select = fanout.tenant(&Tenant::default());
    let request = SelectRequest::new(vec![Matcher::equal("__name__", "up")], TimeRange::ALL);
    let mut set = select.select(request).await?;
    let mut series = collect(&mut *set).await?;
    let values = series.pop().map(|(_, samples)| samples.values).unwrap_or_default();
    Ok((values, set.warnings().into_iter().map(|warning| warning.text).collect()))
}

#[tokio::test]
async fn sample_value_held_by_a_minority_of_members_is_outvoted() {
    let (kept, refused) = (1.0, 2.0);
    // The two local sources, head and bucket, hold the same value. They belong to one member, so together they get one
    // vote.
    for (own, others) in [
        (refused, [kept, kept]),
        (kept, [kept, refused]),
        (kept, [refused, kept]),
    ] {
        let fanout = Fanout::new(vec![]);
        let local = [
            Source::replica("head", holding(own).shared()),
            Source::sole("bucket", holding(own).shared()),
        ];
        fanout.set_sources(local.into(), 1);
        let others = others.map(|value| Source::replica("member", holding(value).shared()));
        fanout.set_group("ring", others.into());
        assert_eq!(run_query(&fanout).await.unwrap().0, [5.0, kept, 5.0]);
    }
}

#[tokio::test]
async fn hanging_replica_is_skipped_after_the_grace_period_until_it_recovers() {
    let clock = TestClock::with(0, Sleep::Advance);
    let fanout = Fanout::new(vec![]).with_grace_period(clock.clone());
    let members = |third: Memory| {
        let others = [("a", holding(1.0)), ("b", holding(1.0)), ("c", third)];
        let others = others.map(|(name, memory)| Source::replica(name, memory.shared()));
        fanout.set_sources(others.into(), 1);
    };
    let never = Duration::from_secs(1 << 20);
    let hanging = || Memory {
        delay: never,
        ..holding(1.0)
    };
    let stalling = || Memory {
        late_silence: true,
        ..holding(1.0)
    };
    let waited = async || {
        let before = clock.monotonic();
        let (values, warnings) = run_query(&fanout).await.unwrap();
        assert_eq!((values.len(), warnings), (3, vec![]));
        (clock.monotonic() - before).as_millis()
    };
    members(hanging());
    assert_eq!([waited().await, waited().await, waited().await], [1000, 50, 50]);
    members(holding(1.0));
    waited().await;
    members(hanging());
    assert!(waited().await >= 1000, "it had answered in between");
    members(holding(1.0));
    waited().await;
    members(stalling());
    assert!(waited().await >= 1000, "it began to answer");
}

#[tokio::test]
async fn slow_source_is_waited_for_when_no_other_source_can_replace_it() {
    let fanout = Fanout::new(vec![]).with_grace_period(TestClock::with(0, Sleep::Advance));
    let slow = || Memory {
        delay: Duration::from_millis(20),
        ..holding(1.0)
    };
    let quick = Source::replica("a", Memory::new().shared());
    for (slow, tolerated) in [
        (Source::replica("b", slow().shared()), 0),
        (Source::sole("b", slow().shared()), 1),
    ] {
        fanout.set_sources(vec![quick.clone(), slow], tolerated);
        assert_eq!(run_query(&fanout).await.unwrap().0.len(), 3);
    }
}

#[tokio::test]
async fn read_before_the_ring_is_known_gives_a_warning_or_an_error_by_policy() {
    let lack = "the ring is not known yet";
    for policy in [Policy::Partial, Policy::Strict] {
        let fanout = Fanout::new(vec![]).with_policy(policy);
        fanout.set_sources(vec![Source::sole("a", holding(1.0).shared())], 0);
        fanout.set_incomplete_reason(Some(lack));
        match policy {
            Policy::Partial => {
                let warning = format!("the result may be incomplete: {lack}");
                assert_eq!(run_query(&fanout).await.unwrap().1, [warning]);
            }
            Policy::Strict => assert_eq!(run_query(&fanout).await, Err(SelectError::unavailable(lack.to_owned()))),
        }
        fanout.set_incomplete_reason(None);
        assert_eq!(run_query(&fanout).await.unwrap().1, [""; 0]);
    }
}

#[tokio::test]
async fn a_read_that_began_before_the_ring_was_known_keeps_its_warning() {
    let lack = "the ring is not known yet";
    let fanout = Fanout::new(vec![]).with_policy(Policy::Partial);
    fanout.set_sources(vec![Source::sole("store", Memory::new().shared())], 0);
    fanout.set_incomplete_reason(Some(lack));
    let select = fanout.tenant(&Tenant::default());
    fanout.set_sources(vec![Source::replica("a", holding(1.0).shared())], 0);
    fanout.set_incomplete_reason(None);
    let names = select.label_names(vec![], TimeRange::ALL, 0).await.unwrap();
    assert_eq!(names.warnings, [&*format!("the result may be incomplete: {lack}")]);
}
