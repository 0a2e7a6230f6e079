use super::*;
use crate::{sample::SampleBuffer, select::Chunk, time::TimeRange};
use futures::executor::block_on;
use proptest::{collection::*, prelude::*, test_runner::RngSeed};
use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicUsize, Ordering},
};

/// Mock samples whose `held_bytes` reports how many input series were joined into them.
struct Joined(usize);

impl Samples for Joined {
    fn read(&self, _: TimeRange, _: &mut SampleBuffer) -> Result<(), SelectError> {
        Ok(())
    }

    fn chunks(&self) -> Result<Vec<Chunk>, SelectError> {
        Ok(Vec::new())
    }

    fn held_bytes(&self) -> usize {
        self.0
    }
}

struct OneByOne(std::vec::IntoIter<Labels>);

impl SeriesSet for OneByOne {
    fn next(&mut self) -> BoxFuture<'_, Option<Result<Vec<Series>, SelectError>>> {
        let samples = Box::new(Joined(1));
        Box::pin(async { self.0.next().map(|labels| Ok(vec![Series { labels, samples }])) })
    }

    fn warnings(&self) -> Vec<Warning> {
        Vec::new()
    }
}

#[derive(Debug, Default)]
struct SmallAccount(AtomicUsize);

impl Account for SmallAccount {
    fn hold(&self, bytes: usize) -> Result<(), SelectError> {
        let held = self.0.fetch_add(bytes, Ordering::Relaxed) + bytes;
        (held < 10_000).then_some(()).ok_or(SelectError::limit("full"))
    }

    fn release(&self, bytes: usize) {
        self.0.fetch_sub(bytes, Ordering::Relaxed);
    }
}

fn run(change: Regroup, input: &[Labels]) -> Result<Vec<(Labels, usize)>, SelectError> {
    let account = Arc::new(SmallAccount::default());
    let mut request = SelectRequest::new(Vec::new(), TimeRange::ALL);
    request.account = Some(account.clone());
    let mut input = input.to_vec();
    input.sort();
    let change = change.joining(|parts| Box::new(Joined(parts.len())));
    let mut set = change.apply(Box::new(OneByOne(input.into_iter())), &request);
    let batches: Result<Vec<_>, _> = std::iter::from_fn(move || block_on(set.next())).collect();
    assert_eq!(account.0.load(Ordering::Relaxed), 0, "memory was not released");
    let series = batches?.into_iter().flatten();
    Ok(series.map(|one| (one.labels, one.samples.held_bytes())).collect())
}

fn sorted_counts(labels: impl Iterator<Item = Labels>) -> Vec<(Labels, usize)> {
    let mut counts = BTreeMap::new();
    labels.for_each(|labels| *counts.entry(labels).or_default() += 1);
    counts.into_iter().collect()
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..Default::default() })]

    #[test]
    fn streaming_regroup_gives_the_same_series_as_relabelling_and_sorting_in_memory(
        input in btree_set(btree_map("[bdfh]", "[xy]", 0..4), 1..40),
        changed in btree_map("[a-i]", "[xy]", 1..4),
    ) {
        let input: Vec<Labels> = input.iter().map(|pairs| Labels::new(pairs).unwrap()).collect();
        let (added, names) = (Labels::new(&changed).unwrap(), changed.keys().cloned().collect::<Vec<_>>());
        let change = match names.iter().find(|name| input.iter().any(|labels| labels.get(name).is_some())) {
            Some(name) => Regroup::overriding(added.clone(), name),
            None => Regroup::adding(added.clone(), true),
        };
        prop_assert_eq!(run(change, &input)?, sorted_counts(input.iter().map(|own| own.overridden_by(&added))));

        let expected = sorted_counts(input.iter().map(|own| own.without(|name| changed.contains_key(name))));
        prop_assert_eq!(&run(Regroup::without(&names, true), &input)?, &expected);
        let mut unsorted = run(Regroup::without(&names, false), &input)?;
        unsorted.sort();
        prop_assert_eq!(unsorted, expected);
    }
}

#[test]
fn only_buffered_series_count_against_the_memory_limit() {
    let series = |n: u32| Labels::new([("id", (n / 2).to_string()), ("replica", (n % 2).to_string())]).unwrap();
    let input: Vec<Labels> = (0..2000).map(series).collect();
    let count = |change| run(change, &input).map(|output| output.len());
    let (replica, cluster) = (["replica".to_owned()], Labels::new([("cluster", "x")]).unwrap());
    assert_eq!(count(Regroup::without(&replica, false)), Ok(1000));
    assert_eq!(count(Regroup::adding(cluster.clone(), true)), Ok(2000));
    assert_eq!(count(Regroup::adding(cluster, false)), Ok(2000));
    assert_eq!(count(Regroup::without(&replica, true)), Err(SelectError::limit("full")));
}
