//! Tests of long series, whose chunks are cached in stripes.

use super::*;
use proptest::prelude::*;

const SAMPLES: i64 = 20_000;

/// Uploads three series with a sample in each millisecond.
fn long_series(chunk_samples: usize) -> (World, Ulid) {
    let (world, times) = (World::new(), Vec::from_iter(0..SAMPLES));
    let chunk = |times: &[i64]| encode_floats(times, &Vec::from_iter(times.iter().map(|at| (at * 37) as f64)));
    let chunks = Vec::from_iter(times.chunks(chunk_samples).map(chunk));
    let series = ["x", "y", "z"].map(|name| (labels(&[("__name__", name)]), chunks.clone()));
    let block = world.upload(1, 0, &[("tenant_id", "t")], &series);
    (world, block)
}

/// Checks the samples in a range, and returns the number of bucket reads so far.
fn check(world: &World, min: i64, max: i64) -> u64 {
    let (found, warnings) = world.read("t", vec![], TimeRange::new(min, max)).unwrap();
    assert_eq!((found.len(), warnings), (3, vec![]));
    assert!(found.into_iter().all(|(_, times)| times.into_iter().eq(min..=max)));
    world.gateway.shared.metrics.fetches.get()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(16))]
    #[test]
    fn any_part_of_a_read_range_is_cached_and_a_damaged_cache_is_refetched(
        chunk_samples in prop_oneof![10usize..240, 240usize..4000],
        reads in prop::collection::vec((prop::array::uniform4(0..SAMPLES), any::<Option<usize>>()), 4),
    ) {
        let (world, _) = long_series(chunk_samples);
        world.sync();
        for (mut edges, damage) in reads {
            edges.sort_unstable();
            let fetches = check(&world, edges[0], edges[3]);
            prop_assert_eq!(check(&world, edges[1], edges[2]), fetches);
            damage.into_iter().for_each(|bit| world.gateway.shared.cache.damage(bit));
        }
    }
}

#[test]
fn stripes_save_memory_and_a_corrupt_chunk_does_not_affect_its_neighbours() {
    let (world, block) = long_series(20);
    world.damage(block, "chunks/000001", 10_000);
    world.sync();
    for _ in 0..2 {
        let (found, warnings) = world.read("t", vec![], TimeRange::ALL).unwrap();
        let samples: i64 = found.iter().map(|(_, times)| times.len() as i64).sum();
        assert_eq!((samples, warnings.len()), (3 * SAMPLES - 20, 1));
    }
    let stored = block_on(world.bucket.head(&chunks_object(block, 0))).unwrap().size;
    assert!(world.gateway.shared.cache.sizes().0 < 2 * stored);
}
