//! Tests the fan-out: unions of sources are exact, and failures are always reported.

use crate::common::{Held, Memory, collect, env, ready};
use model::{
    env::testing::{Sleep, TestClock},
    error::Fault,
    histogram::{Histogram, ResetHint},
    label::Labels,
    matcher::Matcher,
    metadata::MetricType,
    sample::{HistogramSample, STALE_NAN, SampleBuffer, is_stale},
    select::{Samples, Select, SelectError, SelectRequest, SelectTenants},
    tenant::Tenant,
    time::{TimeRange, Timestamp},
};
use proptest::prelude::*;
use querier::{
    FailureTolerance, Fanout, Policy, Source,
    fanout::Unqueried,
    merge::{FailAlways, MergedSet},
};
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use storage::merge::MergedSamples;

/// A sample as bits, so that NaN equals itself: a float's value and start timestamp, or a histogram's sum.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Bits {
    Float(u64, Timestamp),
    Histogram(u64),
}

impl Bits {
    fn is_stale(&self) -> bool {
        match self {
            Bits::Float(bits, _) => is_stale(f64::from_bits(*bits)),
            Bits::Histogram(sum) => is_stale(f64::from_bits(*sum)),
        }
    }
}

pub(crate) fn bits_of(buffer: &SampleBuffer) -> Vec<(Timestamp, Bits)> {
    assert_eq!(buffer.timestamps.len(), buffer.values.len());
    assert!(buffer.starts.is_empty() || buffer.starts.len() == buffer.timestamps.len());
    let start = |index: usize| buffer.starts.get(index).copied().unwrap_or(0);
    let floats = buffer.timestamps.iter().enumerate();
    let mut all: Vec<_> = floats
        .map(|(index, at)| (*at, Bits::Float(buffer.values[index].to_bits(), start(index))))
        .collect();
    assert!(all.is_sorted_by_key(|(at, _)| *at), "floats are not sorted");
    assert!(
        buffer.histograms.is_sorted_by_key(|h| h.at),
        "histograms are not sorted"
    );
    all.extend(
        buffer
            .histograms
            .iter()
            .map(|h| (h.at, Bits::Histogram(h.histogram.sum.to_bits()))),
    );
    all.sort_by_key(|(at, _)| *at);
    all
}

/// Computes the expected union with a simple reference implementation.
fn model_union(parts: &[SampleBuffer], range: TimeRange) -> Vec<(Timestamp, Bits)> {
    let mut union: BTreeMap<Timestamp, Bits> = BTreeMap::new();
    for part in parts {
        for (at, sample) in bits_of(part).into_iter().filter(|(at, _)| range.contains(*at)) {
            match union.get(&at) {
                // A replica may store no start timestamps, so an equal copy supplies a missing one.
                Some(Bits::Float(first, 0)) if matches!(sample, Bits::Float(bits, _) if bits == *first) => {
                    union.insert(at, sample);
                }
                Some(first) if !first.is_stale() || sample.is_stale() => {}
                _ => drop(union.insert(at, sample)),
            }
        }
    }
    union.into_iter().collect()
}

fn union_of(parts: &[SampleBuffer]) -> Box<dyn Samples> {
    MergedSamples::join(
        parts
            .iter()
            .map(|part| Box::new(Held(part.clone())) as Box<dyn Samples>)
            .collect(),
    )
}

pub(crate) fn histogram(at: Timestamp, sum: f64) -> HistogramSample {
    HistogramSample {
        at,
        start: 0,
        histogram: Arc::new(Histogram {
            sum,
            count: 1.0,
            ..Histogram::default()
        }),
    }
}

/// Generates the samples of one source, with dense timestamps so that sources often collide.
fn buffer() -> impl Strategy<Value = SampleBuffer> {
    let sample = (
        0..3_i64,
        prop_oneof![Just(STALE_NAN), Just(f64::NAN), -3.0..3.0],
        0..4_u8,
        prop_oneof![4 => Just(0_i64), 1 => 1..9_i64],
    );
    (-20..40_i64, prop::collection::vec(sample, 0..40)).prop_map(|(begin, samples)| {
        let mut buffer = SampleBuffer::default();
        let mut at = begin;
        for (step, value, kind, start) in samples {
            at += 1 + step;
            if kind == 0 {
                buffer.histograms.push(histogram(at, value))
            } else {
                buffer.push_float_started(at, value, start)
            }
        }
        buffer
    })
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 1500, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn merged_samples_have_every_timestamp_once(
        parts in prop::collection::vec(buffer(), 1..5),
        copies in 0..3_usize,
        (min, max) in (-30..80_i64, -30..80_i64),
        wide in any::<bool>(),
    ) {
        let mut parts = parts;
        for copy in 0..copies.min(parts.len()) {
            parts.push(parts[copy].clone());
        }
        let range = if wide { TimeRange::ALL } else { TimeRange::new(min.min(max), min.max(max)) };
        // The buffer's existing content must be kept.
        let mut read = SampleBuffer::default();
        read.push_float(-1_000_000, 7.0);
        read.histograms.push(histogram(-999_999, 7.0));
        union_of(&parts).read(range, &mut read).unwrap();
        let mut all = bits_of(&read);
        prop_assert_eq!(all.remove(0), (-1_000_000, Bits::Float(7.0_f64.to_bits(), 0)));
        prop_assert_eq!(all.remove(0).0, -999_999);
        prop_assert_eq!(all, model_union(&parts, range));
    }

    #[test]
    fn merged_set_returns_each_series_once_with_the_union_of_its_samples(
        sources in prop::collection::vec(prop::collection::btree_map(0..30_u32, buffer(), 0..20), 1..5),
        limit in 0..20_usize,
    ) {
        let labels = |id: u32| Labels::new([("id", id.to_string())]).unwrap();
        let mut expected: BTreeMap<Labels, Vec<SampleBuffer>> = BTreeMap::new();
        let mut sets = Vec::new();
        for source in &sources {
            let mut sorted: Vec<_> = source.iter().map(|(id, samples)| (labels(*id), samples.clone())).collect();
            sorted.sort_by(|a, b| a.0.cmp(&b.0));
            for (labels, samples) in &sorted {
                expected.entry(labels.clone()).or_default().push(samples.clone());
            }
            sets.push(Some(ready(sorted)));
        }
        let mut merged = MergedSet::new(sets, limit, FailAlways);
        let merged = futures::executor::block_on(collect(&mut merged)).unwrap();
        let wanted = if limit == 0 { usize::MAX } else { limit };
        let expected: Vec<_> = expected.into_iter().take(wanted).map(|(labels, parts)| (labels, model_union(&parts, TimeRange::ALL))).collect();
        let merged: Vec<_> = merged.iter().map(|(labels, samples)| (labels.clone(), bits_of(samples))).collect();
        prop_assert_eq!(merged, expected);
    }
}

#[test]
fn value_overrides_a_stale_marker_only_at_the_same_timestamp() {
    let mut first = SampleBuffer::default();
    first.push_float(1, STALE_NAN);
    first.push_float(2, 2.0);
    let mut second = SampleBuffer::default();
    second.push_float(1, 1.0);
    second.push_float(2, STALE_NAN);
    second.push_float(3, STALE_NAN);
    let mut read = SampleBuffer::default();
    union_of(&[first, second]).read(TimeRange::ALL, &mut read).unwrap();
    assert_eq!(read.timestamps, [1, 2, 3]);
    assert_eq!(read.values[..2], [1.0, 2.0]);
    assert!(is_stale(read.values[2]));
}

#[test]
fn not_reset_hint_is_cleared_after_a_sample_from_another_source() {
    let run = |samples: &[(Timestamp, f64, ResetHint)]| {
        let sample = |&(at, count, reset_hint)| {
            let mut sample = histogram(at, 1.0);
            let held = Arc::make_mut(&mut sample.histogram);
            (held.count, held.reset_hint) = (count, reset_hint);
            sample
        };
        SampleBuffer {
            histograms: samples.iter().map(sample).collect(),
            ..SampleBuffer::default()
        }
    };
    let parts = [
        run(&[(10, 10.0, ResetHint::Unknown), (30, 12.0, ResetHint::NotReset)]),
        run(&[(20, 40.0, ResetHint::Unknown)]),
    ];
    let mut read = SampleBuffer::default();
    union_of(&parts).read(TimeRange::ALL, &mut read).unwrap();
    let hints = read.histograms.iter().map(|sample| sample.histogram.reset_hint);
    assert_eq!(hints.collect::<Vec<_>>(), [ResetHint::Unknown; 3]);
}

#[test]
fn identical_chunks_of_replicas_are_returned_once() {
    let mut old = SampleBuffer::default();
    old.push_float(1, 1.0);
    let mut new = SampleBuffer::default();
    new.push_float(5, 1.0);
    let chunks = union_of(&[new.clone(), old, new]).chunks().unwrap();
    assert_eq!(chunks.iter().map(|chunk| chunk.min_time).collect::<Vec<_>>(), [1, 5]);
}

fn source(name: &str) -> Memory {
    let mut memory = Memory::new();
    for index in 0..10 {
        let index = index.to_string();
        memory = memory.floats(&[("__name__", "up"), ("i", &index)], &[(1, 1.0), (2, 2.0)]);
        memory = memory.floats(&[("__name__", "up"), ("i", &index), ("source", name)], &[(1, 1.0)]);
    }
    memory
}

fn request() -> SelectRequest {
    SelectRequest::new(vec![Matcher::equal("__name__", "up")], TimeRange::ALL)
}

fn select(fanout: &Fanout) -> Arc<dyn Select> {
    fanout.tenant(&Tenant::default())
}

async fn run_query(fanout: &Fanout) -> Result<(usize, Vec<String>), SelectError> {
    let select = select(fanout);
    let mut set = select.select(request()).await?;
    let series = collect(&mut *set).await?;
    Ok((
        series.len(),
        set.warnings().into_iter().map(|warning| warning.text).collect(),
    ))
}

fn refused() -> SelectError {
    SelectError::unavailable("connection refused")
}

#[tokio::test]
async fn series_of_all_sources_are_merged() {
    let fanout = Fanout::new(vec![
        ("a".into(), source("a").shared()),
        ("b".into(), source("b").shared()),
    ]);
    assert_eq!(run_query(&fanout).await.unwrap(), (30, vec![]));
    let names = select(&fanout).label_names(vec![], TimeRange::ALL, 2).await.unwrap();
    assert_eq!(names.items, ["__name__", "i"]);
    let values = select(&fanout)
        .label_values("source".into(), vec![], TimeRange::ALL, 0)
        .await
        .unwrap();
    assert_eq!(values.items, ["a", "b"]);
}

#[tokio::test]
async fn sorting_is_skipped_when_only_the_first_source_has_series() {
    let lone = || Memory {
        unsorted: true,
        ..source("a")
    };
    let read_with = async |other: Memory, policy: Policy| {
        let sources = vec![("a".into(), lone().shared()), ("b".into(), other.shared())];
        let fanout = Fanout::new(sources).with_policy(policy);
        let request = SelectRequest {
            sorted: false,
            ..request()
        };
        let mut set = select(&fanout).select(request).await?;
        let series = collect(&mut *set).await?;
        Ok::<_, SelectError>((series, set.warnings()))
    };
    let (series, warnings) = read_with(Memory::new(), Policy::Strict).await.unwrap();
    assert_eq!((series.len(), warnings), (20, vec![]));
    assert!(
        series.first().unwrap().0 > series.last().unwrap().0,
        "the order was changed"
    );
    // A failed source does not count as empty, and its failure is reported.
    let error = read_with(Memory::failing(refused()), Policy::Strict).await.unwrap_err();
    assert_eq!(error.to_string(), "source b failed: connection refused");
}

#[tokio::test]
async fn single_source_is_passed_through_unsorted() {
    let lone = Memory {
        unsorted: true,
        ..source("a")
    };
    let fanout = Fanout::new(vec![("a".into(), lone.shared())]);
    let select = select(&fanout);
    let mut set = select
        .select(SelectRequest {
            sorted: false,
            ..request()
        })
        .await
        .unwrap();
    let series = collect(&mut *set).await.unwrap();
    assert!(
        series.first().unwrap().0 > series.last().unwrap().0,
        "the order of the source was changed"
    );
}

#[tokio::test]
async fn read_without_sources_warns() {
    for policy in [Policy::Strict, Policy::Partial] {
        let fanout = Fanout::new(vec![]).with_policy(policy);
        let (series, warnings) = run_query(&fanout).await.unwrap();
        assert_eq!((series, warnings.len()), (0, 1));
        assert!(warnings[0].starts_with("no source was queried"), "{warnings:?}");
    }
}

#[tokio::test]
async fn failing_source_fails_a_strict_query() {
    let sources = || {
        vec![
            ("good".into(), source("a").shared()),
            ("bad".into(), Memory::failing(refused()).shared()),
        ]
    };
    let error = run_query(&Fanout::new(sources())).await.unwrap_err();
    assert_eq!(error, of_source("bad", SelectError::unavailable("connection refused")));
    let names = select(&Fanout::new(sources()))
        .label_names(vec![], TimeRange::ALL, 0)
        .await;
    assert!(names.is_err());
}

#[tokio::test]
async fn partial_result_names_the_failed_source() {
    let bad = Memory::failing(refused());
    let fanout = Fanout::new(vec![
        ("good".into(), source("a").shared()),
        ("bad".into(), bad.shared()),
    ]);
    let fanout = fanout.with_policy(Policy::Partial);
    let warning = "the result may be incomplete: source bad failed: connection refused".to_owned();
    assert_eq!(run_query(&fanout).await.unwrap(), (20, vec![warning.clone()]));
    let names = select(&fanout).label_names(vec![], TimeRange::ALL, 0).await.unwrap();
    assert_eq!(names.warnings, [&*warning]);
    let values = select(&fanout)
        .label_values("i".into(), vec![], TimeRange::ALL, 0)
        .await
        .unwrap();
    assert_eq!(values.items.len(), 10);
    assert_eq!(values.warnings, [&*warning]);
}

#[tokio::test]
async fn failure_of_the_only_source_is_an_error_under_every_policy() {
    let refusing = || Memory::failing(refused());
    let breaking = || Memory {
        late_error: Some(refused()),
        ..source("x")
    };
    for policy in [Policy::Strict, Policy::Partial] {
        for memory in [refusing(), breaking()] {
            let fanout = Fanout::new(vec![("far:10901".into(), memory.shared())]).with_policy(policy);
            let expected = of_source("far:10901", SelectError::unavailable("connection refused"));
            assert_eq!(run_query(&fanout).await.unwrap_err(), expected);
        }
        let fanout = Fanout::new(vec![("far:10901".into(), refusing().shared())]).with_policy(policy);
        let (lone, range) = (select(&fanout), TimeRange::ALL);
        for error in [
            lone.label_names(vec![], range, 0).await.unwrap_err(),
            lone.label_values("i".into(), vec![], range, 0).await.unwrap_err(),
            lone.exemplars(vec![], range).await.unwrap_err(),
            lone.metadata(None).await.unwrap_err(),
        ] {
            assert!(error.to_string().starts_with("source far:10901 failed: "), "{error}");
        }
    }
}

#[tokio::test]
async fn mid_stream_source_failure_fails_a_strict_query_and_is_named_in_a_partial_one() {
    let broken = || Memory {
        late_error: Some(refused()),
        ..source("b")
    };
    let sources = || vec![("a".into(), source("a").shared()), ("b".into(), broken().shared())];
    assert!(run_query(&Fanout::new(sources())).await.is_err());
    let (series, warnings) = run_query(&Fanout::new(sources()).with_policy(Policy::Partial))
        .await
        .unwrap();
    assert!((20..30).contains(&series), "{series}");
    assert_eq!(
        warnings,
        ["the result may be incomplete: source b failed: connection refused"]
    );
}

#[tokio::test]
async fn limit_error_fails_even_a_partial_query() {
    let greedy = Memory::failing(SelectError::limit("more than 5 series"));
    let fanout = Fanout::new(vec![("a".into(), source("a").shared()), ("b".into(), greedy.shared())]);
    let error = run_query(&fanout.with_policy(Policy::Partial)).await.unwrap_err();
    assert_eq!(error, of_source("b", SelectError::limit("more than 5 series")));
}

#[tokio::test]
async fn source_that_returns_unsorted_series_fails_the_merge_as_corrupt() {
    let unsorted = Memory {
        unsorted: true,
        ..source("b")
    };
    let fanout = Fanout::new(vec![
        ("a".into(), source("a").shared()),
        ("b".into(), unsorted.shared()),
    ]);
    let error = run_query(&fanout).await.unwrap_err();
    assert!(
        matches!(&error, SelectError::Corrupt(text) if text.text.contains("source b failed: series are not sorted")),
        "{error}"
    );
}

/// Returns a fan-out over three replicas that tolerates one failure. The first `failing` replicas fail.
fn replicas(failing: usize) -> Fanout {
    let fanout = Fanout::new(vec![]);
    let sources = (0..3).map(|index| {
        let memory = if index < failing {
            Memory::failing(refused())
        } else {
            source("x")
        };
        Source::replica(&format!("node-{index}"), memory.shared())
    });
    fanout.set_sources(sources.collect(), 1);
    fanout
}

#[tokio::test]
async fn replicas_that_were_not_queried_count_as_failed() {
    for (failing, unknown, arriving, is_complete) in [
        (0, 1, 0, true),
        (0, 0, 2, true),
        (1, 0, 0, true),
        (1, 0, 1, false),
        (1, 1, 0, false),
        (0, 2, 0, false),
    ] {
        let fanout = replicas(failing);
        fanout.set_replica_check(move |queried, responded| {
            assert_eq!(queried, ["node-0", "node-1", "node-2"]);
            assert_eq!(responded, &queried[failing..]);
            Unqueried {
                replicas: unknown,
                arriving,
            }
        });
        let case = format!("{failing} failing, {unknown} unknown, {arriving} arriving");
        assert_eq!(run_query(&fanout).await.is_ok(), is_complete, "{case}");
        let fanout = fanout.with_policy(Policy::Partial);
        assert_eq!(run_query(&fanout).await.unwrap().1.is_empty(), is_complete, "{case}");
        let names = select(&fanout).label_names(vec![], TimeRange::ALL, 0).await.unwrap();
        assert_eq!(names.warnings.is_empty(), is_complete, "{case}");
    }
}

#[tokio::test(start_paused = true)]
async fn read_that_needs_an_undiscovered_replica_waits_for_it_for_the_grace_period() {
    for (failing, discovered_after_ms, waited_ms, series) in [(1, 300, 300, 30), (1, 5000, 1000, 20), (0, 300, 0, 20)] {
        let fanout = replicas(failing).with_policy(Policy::Partial);
        let fanout = Arc::new(fanout.with_grace_period(TestClock::with(0, Sleep::Tokio)));
        fanout.set_group("members", vec![Source::replica("old", source("x").shared())]);
        fanout.set_replica_check(|queried, _| Unqueried {
            replicas: 0,
            arriving: usize::from(!queried.contains(&"new")),
        });
        let (discovering, started) = (fanout.clone(), tokio::time::Instant::now());
        env().spawn.service(
            "discovery",
            Box::pin(async move {
                tokio::time::sleep(Duration::from_millis(discovered_after_ms)).await;
                discovering.set_group("new", vec![Source::replica("new", source("y").shared())]);
            }),
        );
        let (found, warnings) = run_query(&fanout).await.unwrap();
        assert_eq!((found, started.elapsed().as_millis()), (series, waited_ms));
        assert_eq!(warnings.is_empty(), discovered_after_ms < 1000, "{warnings:?}");
        tokio::time::sleep(Duration::from_secs(2)).await;
        let started = tokio::time::Instant::now();
        run_query(&fanout).await.unwrap();
        assert_eq!(started.elapsed(), Duration::ZERO, "only the first read waits");
    }
}

#[tokio::test(start_paused = true)]
async fn lookups_are_repeated_for_each_of_several_replicas_that_join() {
    let fanout = Arc::new(replicas(1).with_grace_period(TestClock::with(0, Sleep::Tokio)));
    fanout.set_replica_check(|queried, _| Unqueried {
        replicas: 0,
        arriving: 7 - queried.len(),
    });
    fanout.set_group("members", vec![Source::replica("old", source("x").shared())]);
    let (discovering, select) = (fanout.clone(), select(&fanout));
    let discovery = async move {
        for name in ["one", "two", "three"] {
            tokio::time::sleep(Duration::from_millis(600)).await;
            discovering.set_group(name, vec![Source::replica(name, source(name).shared())]);
        }
    };
    let ((), metadata, names) = tokio::join!(
        discovery,
        select.metadata(None),
        select.label_names(vec![], TimeRange::ALL, 0)
    );
    assert_eq!([metadata.unwrap().warnings, names.unwrap().warnings], [[""; 0]; 2]);
}

#[tokio::test]
async fn replica_failures_within_the_quorum_are_tolerated() {
    assert_eq!(run_query(&replicas(0)).await.unwrap(), (20, vec![]));
    assert_eq!(
        run_query(&replicas(1)).await.unwrap(),
        (20, vec![]),
        "one of three down and two complete is complete"
    );
    let error = run_query(&replicas(2)).await.unwrap_err();
    assert_eq!(
        error,
        of_source("node-1", SelectError::unavailable("connection refused"))
    );
    let (series, warnings) = run_query(&replicas(2).with_policy(Policy::Partial)).await.unwrap();
    assert_eq!((series, warnings.len()), (20, 2));
    let (series, warnings) = run_query(&replicas(3).with_policy(Policy::Partial)).await.unwrap();
    assert_eq!((series, warnings.len()), (0, 3));
}

#[tokio::test]
async fn under_replicated_ranges_tolerate_fewer_failures() {
    let fanout = Fanout::new(vec![]).with_policy(Policy::Partial);
    let sources = [source("x"), Memory::failing(refused())];
    let sources = sources
        .into_iter()
        .map(|memory| Source::replica("node", memory.shared()));
    fanout.set_sources(sources.collect(), 0);
    let warned = async |until: i64, range: TimeRange| {
        let thin = Some((until, 0));
        fanout.set_failure_tolerance(FailureTolerance { now: 1, thin });
        let names = select(&fanout).label_names(vec![], range, 0).await.unwrap();
        !names.warnings.is_empty()
    };
    assert!(warned(1_000, TimeRange::new(999, 5_000)).await);
    assert!(!warned(1_000, TimeRange::new(1_000, 5_000)).await);
    assert!(!warned(i64::MIN, TimeRange::new(i64::MIN, 0)).await);
}

#[tokio::test]
async fn warnings_of_sources_are_passed_on() {
    let doubtful = Memory {
        warnings: vec!["block 7 is damaged".into()],
        ..source("b")
    };
    let fanout = Fanout::new(vec![
        ("a".into(), source("a").shared()),
        ("b".into(), doubtful.shared()),
    ]);
    assert_eq!(
        run_query(&fanout).await.unwrap(),
        (30, vec!["block 7 is damaged".into()])
    );
}

#[tokio::test]
async fn exemplars_and_metadata_are_merged_without_repetition() {
    let about = |memory: Memory| {
        memory
            .about("up", MetricType::Gauge, "alive")
            .exemplar(&[("__name__", "up")], &[("trace", "1")], 5, 1.0)
    };
    // A family's metadata keeps the order in which the source returns it, newest first.
    let more = about(Memory::new().about("up", MetricType::Gauge, "is it up")).exemplar(
        &[("__name__", "up")],
        &[("trace", "2")],
        3,
        1.0,
    );
    let fanout = Fanout::new(vec![
        ("a".into(), more.shared()),
        ("b".into(), about(Memory::new()).shared()),
    ]);
    let metadata = select(&fanout).metadata(None).await.unwrap();
    assert_eq!(
        metadata
            .items
            .iter()
            .map(|about| about.help.as_str())
            .collect::<Vec<_>>(),
        ["is it up", "alive"]
    );
    let selector = vec![vec![Matcher::equal("__name__", "up")]];
    let exemplars = select(&fanout).exemplars(selector, TimeRange::ALL).await.unwrap();
    assert_eq!(exemplars.items.len(), 1);
    assert_eq!(
        exemplars.items[0]
            .exemplars
            .iter()
            .map(|exemplar| exemplar.at)
            .collect::<Vec<_>>(),
        [3, 5]
    );
}

#[tokio::test]
async fn every_lookup_reports_source_failures_and_warnings() {
    let doubtful = Memory {
        warnings: vec!["block 7 is damaged".into()],
        ..source("b")
    };
    let doubtful = doubtful.shared();
    let sources = |first: Memory| vec![("a".into(), first.shared()), ("b".into(), doubtful.clone())];
    let lookup_warnings = async |select: Arc<dyn Select>| {
        let selectors = vec![vec![Matcher::equal("__name__", "up")]];
        [
            select
                .exemplars(selectors, TimeRange::ALL)
                .await
                .map(|list| list.warnings),
            select.metadata(None).await.map(|list| list.warnings),
            select
                .label_names(vec![], TimeRange::ALL, 0)
                .await
                .map(|list| list.warnings),
            select
                .label_values("job".into(), vec![], TimeRange::ALL, 0)
                .await
                .map(|list| list.warnings),
        ]
    };
    let failed = "source a failed: connection refused";
    let partial = Fanout::new(sources(Memory::failing(refused()))).with_policy(Policy::Partial);
    let expected = ["block 7 is damaged", &format!("the result may be incomplete: {failed}")];
    for warnings in lookup_warnings(select(&partial)).await {
        assert_eq!(warnings.unwrap(), expected);
    }
    let strict = Fanout::new(sources(Memory::failing(refused())));
    for refusal in lookup_warnings(select(&strict)).await {
        assert_eq!(refusal, Err(of_source("a", refused())));
    }
    let answering = Fanout::new(sources(source("a")));
    for warnings in lookup_warnings(select(&answering)).await {
        assert_eq!(warnings.unwrap(), ["block 7 is damaged"]);
    }
}

#[test]
fn tenants_of_all_sources_are_listed_once() {
    let tenant = |name: &str| Tenant::new(name).unwrap();
    let one = crate::common::Tenants::default()
        .with(tenant("b"), Memory::new())
        .with(tenant("a"), Memory::new());
    let two = crate::common::Tenants::default().with(tenant("b"), Memory::new());
    let fanout = Fanout::new(vec![("1".into(), Arc::new(one)), ("2".into(), Arc::new(two))]);
    assert_eq!(fanout.tenants(), [tenant("a"), tenant("b")]);
}

/// The error of a read whose source `name` has failed with `error`.
fn of_source(name: &str, error: SelectError) -> SelectError {
    let text = format!("source {name} failed: {error}");
    error.map(|fault| Fault {
        text,
        source: Some(name.into()),
        ..fault
    })
}
