//! The merges compared with naive implementations.

use super::*;
use crate::chunk::{ChunkSamples, ENCODING_XOR, decode_run, encode_floats};
use model::{
    histogram::{Histogram, ResetHint},
    label::Labels,
    sample::{HistogramSample, STALE_NAN, SampleBuffer},
    select::{Chunk, Samples},
    time::TimeRange,
};
use proptest::{prelude::*, test_runner::RngSeed};
use std::{collections::BTreeMap, convert::Infallible, sync::Arc};

proptest! {
    #[test]
    fn reading_overlapping_chunks_yields_the_union_of_their_samples(
        parts in proptest::collection::vec(proptest::collection::btree_map(0i64..60, 0i32..9, 1..20), 1..5),
        range in (0i64..60, 0i64..60),
    ) {
        let mut parts = parts;
        parts.sort_by_key(|part| part.keys().next().copied());
        let mut expected = BTreeMap::new();
        for part in &parts {
            for (&at, &value) in part {
                expected.entry(at).or_insert(f64::from(value));
            }
        }
        let range = TimeRange::new(range.0.min(range.1), range.0.max(range.1));
        expected.retain(|&at, _| range.contains(at));
        let chunks: Vec<_> = parts.iter().map(|part| {
            let values: Vec<f64> = part.values().map(|&value| f64::from(value)).collect();
            encode_floats(&part.keys().copied().collect::<Vec<_>>(), &values)
        }).collect();
        let mut out = SampleBuffer::default();
        out.push_float(1000, 1.0);
        decode_run(chunks.iter().map(|chunk| (ENCODING_XOR, &chunk.data[..])), range, &mut out).unwrap();
        let parts = chunks.iter().map(|chunk| Box::new(ChunkSamples::new(vec![chunk.clone()], "test".into())) as Box<dyn Samples>);
        let mut joined = SampleBuffer::default();
        joined.push_float(1000, 1.0);
        let parts = Vec::from_iter(parts);
        read_merged(parts.iter(), |part, out| part.read(range, out), Conflict::First, &mut joined).unwrap();
        prop_assert_eq!((&joined.timestamps, &joined.values), (&out.timestamps, &out.values));
        let read: BTreeMap<i64, f64> = out.timestamps.iter().copied().zip(out.values.iter().copied()).skip(1).collect();
        prop_assert_eq!(out.timestamps.len(), read.len() + 1);
        prop_assert!(out.timestamps[1..].is_sorted());
        prop_assert_eq!(read, expected);
    }
}

#[test]
fn reset_hint_is_cleared_when_the_merge_changes_the_predecessor() {
    use ResetHint::{Gauge, NotReset, Unknown};
    let run = |samples: &[(i64, f64, ResetHint)]| {
        let sample = |&(at, count, reset_hint)| HistogramSample {
            at,
            start: 0,
            histogram: Arc::new(Histogram {
                count,
                reset_hint,
                ..Histogram::default()
            }),
        };
        SampleBuffer {
            histograms: samples.iter().map(sample).collect(),
            ..SampleBuffer::default()
        }
    };
    let mut out = run(&[
        (10, 10.0, Unknown),
        (30, 12.0, NotReset),
        (40, 13.0, NotReset),
        (60, 1.0, Gauge),
    ]);
    merge_samples(&run(&[(20, 40.0, Unknown), (50, 41.0, NotReset)]), &mut out);
    let hints = out.histograms.iter().map(|sample| sample.histogram.reset_hint);
    let expected = [Unknown, Unknown, Unknown, NotReset, Unknown, Gauge];
    assert_eq!(hints.collect::<Vec<_>>(), expected);
    // The same applies to a part appended after the existing samples.
    merge_samples(&run(&[(70, 50.0, NotReset), (80, 60.0, NotReset)]), &mut out);
    let hints = out.histograms[6..].iter().map(|sample| sample.histogram.reset_hint);
    assert_eq!(hints.collect::<Vec<_>>(), [Unknown, NotReset]);
}

#[test]
fn replica_conflicts_are_resolved_by_majority() {
    // A replica that was down cut its chunks differently and accepted a value that the others rejected.
    let (kept, rejected) = (
        encode_floats(&[10, 20, 30], &[1.0, 2.0, 3.0]),
        encode_floats(&[5, 20, 30], &[1.0, 7.0, 3.0]),
    );
    let later = encode_floats(&[50], &[5.0]);
    for order in [[0, 1, 2], [2, 0, 1], [1, 2, 0]] {
        let held = [&kept, &rejected, &kept];
        let mut chunks = vec![later.clone(), later.clone()];
        chunks.extend(order.map(|index| held[index].clone()));
        let chunks = distinct(chunks);
        assert_eq!(chunks, [&rejected, &kept, &kept, &later].map(Chunk::clone));
        let mut read = SampleBuffer::default();
        read.push_float(1, 1.0);
        let samples = ChunkSamples::new(chunks, "test".into());
        samples.read(TimeRange::new(6, 60), &mut read).unwrap();
        assert_eq!(read.timestamps, [1, 10, 20, 30, 50]);
        assert_eq!(read.values, [1.0, 1.0, 2.0, 3.0, 5.0]);
    }
}

#[test]
fn merge_keeps_one_sample_type_per_timestamp() {
    let histogram = |at| HistogramSample {
        at,
        start: 0,
        histogram: Arc::new(Histogram::default()),
    };
    let mut out = SampleBuffer::default();
    out.push_float(10, 1.0);
    out.histograms.push(histogram(20));
    let mut part = SampleBuffer::default();
    part.push_float_started(20, 2.0, 5);
    part.push_float_started(30, 3.0, 5);
    part.histograms.push(histogram(10));
    part.histograms.push(histogram(40));
    merge_samples(&part, &mut out);
    assert_eq!(out.timestamps, [10, 30]);
    assert_eq!(out.starts, [0, 5]);
    assert_eq!(
        out.histograms.iter().map(|sample| sample.at).collect::<Vec<_>>(),
        [20, 40]
    );
}

/// Samples by timestamp: 0 is a stale marker, 1 to 3 are floats, greater codes are histograms.
type Part = BTreeMap<i64, u8>;

fn append(part: &Part, out: &mut SampleBuffer) -> Result<(), Infallible> {
    for (&at, &code) in part {
        match code {
            0 => out.push_float(at, STALE_NAN),
            1 | 2 => out.push_float(at, f64::from(code)),
            3 => out.push_float_started(at, 3.0, -7),
            _ => out.histograms.push(HistogramSample {
                at,
                start: 0,
                histogram: Arc::new(Histogram {
                    count: f64::from(code),
                    ..Histogram::default()
                }),
            }),
        }
    }
    Ok(())
}

fn naive_union(parts: &[Part], conflict: Conflict) -> Part {
    let winner = |at: &i64| {
        let codes: Vec<u8> = parts.iter().filter_map(|part| part.get(at).copied()).collect();
        let votes = |code: &u8| (codes.iter().filter(|other| *other == code).count(), *code);
        let mut values = codes.iter().copied().filter(|code| *code > 0);
        let value = match conflict {
            Conflict::First => values.next(),
            Conflict::Majority => values.max_by_key(votes),
        };
        (*at, value.unwrap_or(0))
    };
    parts.iter().flat_map(Part::keys).map(winner).collect()
}

/// The columns in comparable form: timestamp, value bits and start of each float, then the histograms.
fn columns(buffer: &SampleBuffer) -> (Vec<(i64, u64, i64)>, &[HistogramSample]) {
    assert!(buffer.starts.is_empty() || buffer.starts.len() == buffer.values.len());
    let start = |index| buffer.starts.get(index).copied().unwrap_or(0);
    let float = |(index, at): (usize, &i64)| (*at, buffer.values[index].to_bits(), start(index));
    (
        buffer.timestamps.iter().enumerate().map(float).collect(),
        &buffer.histograms,
    )
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 1000,
        rng_seed: RngSeed::Fixed(39),
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn merged_samples_match_a_naive_union_under_both_conflict_policies(
        base in prop::collection::btree_map(0..60_i64, 0..6_u8, 0..40),
        copies in prop::collection::vec((prop::collection::btree_map(0..60_i64, 0..6_u8, 0..3), -20..60_i64, 0..80_i64), 0..6),
        kinds in prop::sample::select(vec![3_u8, 4, 6]),
    ) {
        // Each part is a slice of the same series with a few changes, like the chunks of replicas.
        let copy = |(changes, from, len): &(Part, i64, i64)| -> Part {
            let samples = base.iter().chain(changes).filter(|(at, _)| (*from..from + len).contains(at));
            samples.map(|(at, code)| (*at, code % kinds)).collect()
        };
        let parts: Vec<Part> = copies.iter().map(copy).collect();
        for conflict in [Conflict::First, Conflict::Majority] {
            // What the buffer held before must stay untouched, even if it is newer.
            let mut merged = SampleBuffer::default();
            append(&Part::from([(30, 1), (31, 5)]), &mut merged).unwrap();
            let mut expected = merged.clone();
            read_merged(parts.iter(), append, conflict, &mut merged).unwrap();
            append(&naive_union(&parts, conflict), &mut expected).unwrap();
            prop_assert_eq!(columns(&merged), columns(&expected));
        }
    }

    #[test]
    fn series_merge_in_label_order_with_parts_in_input_order(
        inputs in prop::collection::vec(prop::collection::btree_set(0..30_u8, 0..20), 0..6),
    ) {
        let labels = |id: &u8| Labels::new([("id", format!("{id:02}"))]).unwrap();
        let mut expected: BTreeMap<Labels, Vec<usize>> = BTreeMap::new();
        for (input, ids) in inputs.iter().enumerate() {
            ids.iter().for_each(|id| expected.entry(labels(id)).or_default().push(input));
        }
        let mut rest: Vec<_> = inputs.iter().map(|ids| ids.iter().map(labels)).collect();
        let mut merge = SeriesMerge::default();
        for (input, rest) in rest.iter_mut().enumerate().rev() {
            rest.next().into_iter().for_each(|labels| merge.push(input, labels, input));
        }
        let mut advance = |input: usize, _: &Labels| Ok::<_, Infallible>(rest[input].next().map(|labels| (labels, input)));
        let merged: Vec<_> = std::iter::from_fn(|| merge.next(&mut advance).unwrap()).collect();
        prop_assert_eq!(merged, expected.into_iter().collect::<Vec<_>>());
    }
}
