use super::*;
use crate::chunk::{ChunkSamples, encode_floats};
use model::sample::STALE_NAN;
use proptest::{collection::vec, prelude::*, sample::select, test_runner::RngSeed};

const HOUR: i64 = 3_600_000;
const BLOCK: TimeRange = TimeRange::new(0, 8 * HOUR);

/// Scrapes of a counter in [`BLOCK`] and an hour around it, with outages, failed scrapes, a reset and its own base.
fn scraper() -> impl Strategy<Value = SampleBuffer> {
    let schedule = (select(vec![15_000_i64, 15_000, 30_000, 60_000]), 0..15_000_i64);
    let outages = vec(
        (-HOUR..9 * HOUR, select(vec![20_000, 200_000, HOUR]), any::<bool>()),
        0..3,
    );
    (schedule, outages, select(vec![0, 1_000_000]), 0..99 * HOUR).prop_map(
        |((interval, phase), outages, base, reset)| {
            let mut samples = SampleBuffer::default();
            for due in (phase - HOUR..9 * HOUR).step_by(interval as usize) {
                let at = due + due.rem_euclid(997) / 10;
                match outages
                    .iter()
                    .find(|(from, length, _)| (*from..from + length).contains(&at))
                {
                    Some((from, _, true)) if at - from < interval => samples.push_float(at, STALE_NAN),
                    Some(_) => {}
                    None => samples.push_float(
                        at,
                        (if at < reset { base + HOUR + at } else { at - reset } / 1000) as f64,
                    ),
                }
            }
            samples
        },
    )
}

/// Merges `replicas` from chunks of `chunk_samples` samples.
fn merged(replicas: &[SampleBuffer], chunk_samples: usize, reading: Reading, range: TimeRange) -> SampleBuffer {
    let stored = |samples: &SampleBuffer| {
        let parts = (samples.timestamps.chunks(chunk_samples)).zip(samples.values.chunks(chunk_samples));
        let chunks = Vec::from_iter(parts.map(|(times, values)| encode_floats(times, values)));
        Box::new(ChunkSamples::new(chunks, "test".into())) as Box<dyn Samples>
    };
    let mut out = SampleBuffer::default();
    let merged = Merged::of(replicas.iter().map(stored).collect(), reading, range);
    merged.read(range, &mut out).unwrap();
    assert!(out.timestamps.is_sorted_by(|a, b| a < b), "{:?}", out.timestamps);
    out
}

fn bits(samples: &SampleBuffer) -> Vec<(i64, u64)> {
    (samples.timestamps.iter().copied())
        .zip(samples.values.iter().map(|value| value.to_bits()))
        .collect()
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 300, rng_seed: RngSeed::Fixed(3), failure_persistence: None, max_shrink_iters: 0, ..ProptestConfig::default() })]

    #[test]
    fn thinning_a_block_changes_no_result(replicas in vec(scraper(), 2..4)) {
        let inside = replicas.iter().map(|samples| samples.without(|at| !BLOCK.contains(at)));
        let spans = unread(inside.collect(), BLOCK);
        let mut thinned = replicas.clone();
        for samples in &mut thinned[1..] {
            *samples = samples.without(|at| spans.iter().any(|span| span.contains(at)));
        }
        for reading in [Reading::Values, Reading::Counter] {
            let [whole, thin] = [&replicas, &thinned].map(|of| merged(of, 120, reading, TimeRange::ALL));
            prop_assert!(bits(&whole) == bits(&thin), "{reading:?} {spans:?}");
            prop_assert_eq!(whole.seams, thin.seams);
        }
    }

    #[test]
    fn merging_in_pieces_changes_no_result(replicas in vec(scraper(), 2..4)) {
        for reading in [Reading::Values, Reading::Counter] {
            let [whole, pieces] = [120, 1].map(|chunk_samples| merged(&replicas, chunk_samples, reading, BLOCK));
            let difference = bits(&whole).into_iter().zip(bits(&pieces)).find(|(one, other)| one != other);
            prop_assert_eq!((difference, whole.len()), (None, pieces.len()), "{:?}", reading);
            prop_assert_eq!(whole.seams, pieces.seams);
        }
    }

    #[test]
    fn chosen_samples_do_not_depend_on_the_range(replicas in vec(scraper(), 2..4), from in 0..8 * HOUR, length in 0..HOUR) {
        let range = TimeRange::new(from, from + length);
        let whole = merged(&replicas, 120, Reading::Values, TimeRange::ALL).without(|at| !range.contains(at));
        prop_assert_eq!(bits(&merged(&replicas, 120, Reading::Values, range)), bits(&whole));
    }

    #[test]
    fn steps_of_a_counter_do_not_depend_on_the_range(replicas in vec(scraper(), 2..4), from in 0..7 * HOUR) {
        let range = TimeRange::new(from, from + HOUR);
        let steps = |read| {
            let samples = merged(&replicas, 120, Reading::Counter, read);
            let values = samples.without(|at| !range.contains(at)).values;
            let rises = values.windows(2).filter(|pair| pair[0] <= pair[1]);
            Vec::from_iter(rises.map(|pair| pair[1] - pair[0]))
        };
        let has_reset = |samples: &SampleBuffer| !samples.without(|at| !range.widened(HOUR).contains(at))
            .values.iter().filter(|value| !value.is_nan()).is_sorted();
        prop_assume!(!replicas.iter().any(has_reset));
        prop_assert_eq!(steps(range), steps(TimeRange::ALL));
    }
}

fn scrapes(seconds: impl Iterator<Item = i64>) -> SampleBuffer {
    let mut samples = SampleBuffer::default();
    seconds.for_each(|at| samples.push_float(at * 1000, at as f64));
    samples
}

#[test]
fn thinning_keeps_the_ends_of_a_block_and_the_hours_around_an_outage() {
    let first = scrapes((0..8 * 3600).step_by(15).filter(|at| !(12_000..12_300).contains(at)));
    let spans = unread(vec![first, scrapes((8..8 * 3600).step_by(15))], BLOCK);
    let minutes = Vec::from_iter(spans.iter().map(|span| (span.min / 60_000, (span.max + 1) / 60_000)));
    assert_eq!(minutes, [(10, 120), (300, 469)]);
}

#[test]
fn newest_sample_of_a_substitute_is_used_only_once_the_first_replica_is_overdue() {
    for (until, expected) in [(615, 600), (628, 600), (630, 629)] {
        let replicas = [scrapes((0..=600).step_by(15)), scrapes((14..until).step_by(15))];
        let samples = merged(&replicas, 120, Reading::Values, TimeRange::ALL);
        assert_eq!(samples.timestamps.last(), Some(&(expected * 1000)), "{until}");
    }
}

#[test]
fn sparse_replicas_are_not_interleaved() {
    for (interval, phase) in [120, 300, 600, 900]
        .into_iter()
        .flat_map(|of| [(of, 1), (of, of / 2), (of, of - 1)])
    {
        let replicas = [0, phase].map(|phase| scrapes((phase..=20 * interval).step_by(interval as usize)));
        assert_eq!(
            merged(&replicas, 120, Reading::Values, TimeRange::ALL),
            replicas[0],
            "{interval} {phase}"
        );
    }
}

#[test]
fn decoded_replicas_are_charged_to_the_lease() {
    let replicas = [0, 8].map(|phase| encode_samples(&scrapes(phase..20_000)));
    let read = async {
        let stored = replicas.map(|chunks| Box::new(ChunkSamples::new(chunks, "test".into())) as Box<dyn Samples>);
        Merged::of(stored.into(), Reading::Values, BLOCK).read(BLOCK, &mut SampleBuffer::default())
    };
    let budget = model::memory::Budget::new(1 << 20);
    let lease = quota::Quota::new(&budget, model::memory::Consumer::Reads, 0).lease(&Default::default());
    let result = futures::executor::block_on(lease.scope(read));
    assert!(
        matches!(result, Err(model::select::SelectError::Limit(_))),
        "{result:?}"
    );
}
