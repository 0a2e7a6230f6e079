//! Black-box tests of the engine: its requests to a source, its errors and its statistics.

use futures::{executor::block_on, future::BoxFuture};
use model::{
    error::Warning,
    label::Labels,
    matcher::Matcher,
    sample::{STALE_NAN, SampleBuffer},
    select::{LabelList, Layer, ReadySet, Select, SelectError, SelectRequest, SelectResult, Series, SeriesSet},
    time::TimeRange,
};
use promql::{
    engine::{Cancel, Engine, EngineOptions, Pool, Query, QueryError, QueryResult, Runner, Times},
    script::{LoadedSeries, Memory},
    value::{Point, Value},
};
use std::sync::{
    Arc, Mutex,
    atomic::{AtomicUsize, Ordering::SeqCst},
};

const MINUTE: i64 = 60_000;

/// Returns `count` series `metric{i="…"}` with a sample every 10 s up to 100 s, valued i, i + 1, …
fn memory(count: usize) -> Memory {
    let mut memory = Memory::new();
    for index in 0..count {
        let labels = Labels::new([("__name__", "metric".to_owned()), ("i", format!("{index:04}"))]).unwrap();
        let mut samples = SampleBuffer::default();
        (0..=10).for_each(|step| samples.push_float(step * 10_000, index as f64 + step as f64));
        memory.load(LoadedSeries { labels, samples }).unwrap();
    }
    memory
}

fn query(text: &str, times: Times) -> Query {
    Query {
        text: text.into(),
        times,
        lookback_ms: None,
        samples_max: None,
        use_start_timestamps: None,
        stats_by_step: false,
    }
}

fn run(engine: &Engine, source: &dyn Select, query: &Query) -> Result<QueryResult, QueryError> {
    let loaded = block_on(engine.prepare(query)?.load(source))?;
    loaded.evaluate(&Cancel::never())
}

/// A source that records its requests and returns a fixed response.
struct RecordingSource {
    requests: Mutex<Vec<SelectRequest>>,
    response: fn() -> Result<ReadySet, SelectError>,
}

impl RecordingSource {
    fn new(response: fn() -> Result<ReadySet, SelectError>) -> Self {
        Self {
            requests: Mutex::default(),
            response,
        }
    }
}

impl Select for RecordingSource {
    fn select(&self, request: SelectRequest) -> BoxFuture<'_, Result<Box<dyn SeriesSet>, SelectError>> {
        self.requests.lock().unwrap().push(request);
        let response = (self.response)().map(|set| Box::new(set) as Box<dyn SeriesSet>);
        Box::pin(async move { response })
    }

    fn label_names(&self, _: Vec<Matcher>, _: TimeRange, _: usize) -> BoxFuture<'_, Result<LabelList, SelectError>> {
        Box::pin(async { Ok(LabelList::default()) })
    }

    fn label_values(
        &self,
        _: String,
        _: Vec<Matcher>,
        _: TimeRange,
        _: usize,
    ) -> BoxFuture<'_, Result<LabelList, SelectError>> {
        Box::pin(async { Ok(LabelList::default()) })
    }
}

#[test]
fn aggregation_over_series_with_different_type_labels_sums_them_and_detects_collisions() {
    let mut memory = Memory::new();
    for (kind, job) in [("counter", "x"), ("gauge", "y")] {
        let labels = Labels::new([("__name__", "metric"), ("__type__", kind), ("job", job)]).unwrap();
        let mut samples = SampleBuffer::default();
        (0..=10).for_each(|step| samples.push_float(step * 10_000, step as f64));
        memory.load(LoadedSeries { labels, samples }).unwrap();
    }
    let engine = Engine::new(EngineOptions::default());
    let sum = |memory: &Memory| {
        let query = query("sum(rate(metric[1m]))", Times::Instant(100_000));
        run(&engine, memory, &query).map(|result| result.value)
    };
    let Ok(Value::Vector(samples)) = sum(&memory) else {
        panic!("omitted labels were treated as absent")
    };
    assert!(matches!(samples[0].value, Point::Float(value) if (value - 0.2).abs() < 1e-12));
    // Two series that differ only in their type are still detected as colliding.
    let labels = Labels::new([("__name__", "metric"), ("__type__", "gauge"), ("job", "x")]).unwrap();
    let mut samples = SampleBuffer::default();
    (0..=10).for_each(|step| samples.push_float(step * 10_000, 1.0));
    memory.load(LoadedSeries { labels, samples }).unwrap();
    let error = sum(&memory).unwrap_err().to_string();
    assert_eq!(error, "vector cannot contain metrics with the same labelset");
}

#[test]
fn selectors_request_the_time_range_of_their_windows() {
    let check = |text: &str, expected: &[(i64, i64)]| {
        let source = RecordingSource::new(|| Ok(ReadySet::new(Vec::new(), Vec::new())));
        let times = Times::Range {
            start: 60 * MINUTE,
            end: 70 * MINUTE,
            step_ms: MINUTE,
        };
        run(&Engine::new(EngineOptions::everything()), &source, &query(text, times)).unwrap();
        let requests = source.requests.into_inner().unwrap();
        let found: Vec<(i64, i64)> = requests
            .iter()
            .map(|request| (request.range.min - 1, request.range.max))
            .collect();
        let expected: Vec<(i64, i64)> = expected.iter().map(|(from, to)| (from * MINUTE, to * MINUTE)).collect();
        assert_eq!(found, expected, "{text}");
    };
    check("x", &[(55, 70)]);
    check("x offset 10m", &[(45, 60)]);
    check("x @ 600", &[(5, 10)]);
    check("x @ end() offset 5m", &[(60, 65)]);
    check("x smoothed", &[(55, 75)]);
    check("rate(x[20m])", &[(40, 70)]);
    check("rate(x[20m] anchored)", &[(35, 70)]);
    check("rate(x[20m] smoothed)", &[(35, 75)]);
    // The subquery's steps are 33 m, 36 m, …, 69 m: the multiples of 3 m after 30 m.
    check("max_over_time(rate(x[2m])[30m:3m])", &[(31, 69)]);
    check("max_over_time(x[30m:3m] offset 6m)", &[(22, 63)]);
    check("info(rate(y[10m]))", &[(50, 70), (55, 70)]);
    // Identical selections are loaded once; different ones are loaded separately.
    check("x + x * rate(x[5m])", &[(55, 70), (55, 70)]);
    check("sum(x) + sum(x)", &[(55, 70)]);
    check("1 + 2", &[]);
}

#[test]
fn selectors_pass_function_grouping_and_step_hints() {
    let source = RecordingSource::new(|| Ok(ReadySet::new(Vec::new(), Vec::new())));
    let times = Times::Range {
        start: 0,
        end: 10 * MINUTE,
        step_ms: MINUTE,
    };
    let text = "sum by (job) (x) + max without (pod) (rate(y[5m]))";
    run(&Engine::default(), &source, &query(text, times)).unwrap();
    let requests = source.requests.into_inner().unwrap();
    let hints: Vec<_> = requests.iter().map(|request| &request.hints).collect();
    assert_eq!(
        (hints[0].function.as_str(), hints[0].by, hints[0].step_ms),
        ("sum", true, MINUTE)
    );
    assert_eq!(hints[0].grouping, ["job"]);
    assert_eq!((hints[1].function.as_str(), hints[1].range_ms), ("rate", 5 * MINUTE));
}

#[test]
fn source_errors_and_warnings_are_propagated() {
    let failing = RecordingSource::new(|| Err(SelectError::unavailable("peer 3 is away")));
    let error = run(&Engine::default(), &failing, &query("x", Times::Instant(0))).unwrap_err();
    assert_eq!(error, QueryError::Select(SelectError::unavailable("peer 3 is away")));
    assert_eq!(error.to_string(), "expanding series: peer 3 is away");
    let partial = RecordingSource::new(|| Ok(ReadySet::new(Vec::new(), vec!["block 7 is missing".into()])));
    let result = run(&Engine::default(), &partial, &query("x + y", Times::Instant(0))).unwrap();
    assert_eq!(result.warnings, ["block 7 is missing"]);
}

#[test]
fn invalid_queries_are_rejected_before_loading() {
    let check = |text: &str, times: Times, expected: &str| {
        let error = Engine::default().prepare(&query(text, times)).unwrap_err();
        assert!(matches!(error, QueryError::Parse(_)), "{text}: {error:?}");
        assert!(error.to_string().contains(expected), "{text}: {error}");
    };
    let range = Times::Range {
        start: 0,
        end: 10,
        step_ms: 1,
    };
    check("sum(", Times::Instant(0), "1:5: parse error");
    check(
        "x[5m]",
        range,
        "invalid expression type \"range vector\" for range query, must be Scalar or instant Vector",
    );
    check("'x'", range, "invalid expression type \"string\" for range query");
    check(
        "x",
        Times::Range {
            start: 0,
            end: 10,
            step_ms: 0,
        },
        "zero or negative query resolution step widths",
    );
    check("limitk(1, x)", Times::Instant(0), "experimental");
}

#[test]
fn query_fails_when_it_holds_more_samples_than_the_limit() {
    let source = memory(10);
    let times = Times::Range {
        start: 0,
        end: 100_000,
        step_ms: 10_000,
    };
    let limited = |text: &str, samples_max: usize| {
        let query = Query {
            samples_max: Some(samples_max),
            use_start_timestamps: None,
            stats_by_step: false,
            ..query(text, times)
        };
        run(&Engine::default(), &source, &query).map(|result| result.stats.peak_samples)
    };
    assert_eq!(limited("metric", 110), Ok(110));
    assert_eq!(limited("metric", 109), Err(QueryError::TooManySamples));
    assert_eq!(
        limited("sum_over_time(metric[30s])", 109),
        Err(QueryError::TooManySamples)
    );
    // A query with more steps than the sample limit fails before evaluation.
    assert_eq!(limited("vector(1)", 10), Err(QueryError::TooManySamples));
    assert_eq!(
        limited("sum_over_time(vector(1)[1y:1ms])", 1000),
        Err(QueryError::TooManySamples)
    );
    // `sum` aggregates each series as it is evaluated, so the 110 input samples are never held at once and do not count
    // against the limit.
    assert!(limited("sum(metric)", 30).is_ok());
    let text = QueryError::TooManySamples.to_string();
    assert_eq!(
        text,
        "query processing would load too many samples into memory in query execution"
    );
}

#[test]
fn evaluation_stops_on_cancellation_and_timeout() {
    let source = memory(3);
    let load = || {
        let prepared = Engine::default()
            .prepare(&query("sum(metric)", Times::Instant(0)))
            .unwrap();
        block_on(prepared.load(&source)).unwrap()
    };
    let cancel = Cancel::never();
    cancel.cancel();
    let error = load().evaluate(&cancel).unwrap_err();
    assert_eq!(error.to_string(), "query was canceled in expression evaluation");
    let error = load().evaluate(&Cancel::new(|| true)).unwrap_err();
    assert_eq!(error.to_string(), "query timed out in expression evaluation");
}

#[test]
fn stats_count_queryable_samples_and_series() {
    let source = memory(2);
    let stats_of = |text: &str, times: Times| {
        let stats = run(&Engine::default(), &source, &query(text, times)).unwrap().stats;
        (stats.total_queryable_samples, stats.series)
    };
    let range = Times::Range {
        start: 0,
        end: 100_000,
        step_ms: 20_000,
    };
    assert_eq!(stats_of("metric", Times::Instant(100_000)), (2, 2));
    assert_eq!(stats_of("metric", range), (12, 2));
    assert_eq!(stats_of("sum(metric)", range), (12, 2));
    // The six steps have windows of 1, 3, 3, 3, 3 and 3 samples: 16 for each of the 2 series.
    assert_eq!(stats_of("sum_over_time(metric[30s])", range), (2 * 16, 2));
    assert_eq!(stats_of("rate(metric[30s])", range), (2 * 16, 2));
    assert_eq!(stats_of("metric[30s]", Times::Instant(100_000)), (6, 2));
    assert_eq!(stats_of("1", range), (0, 0));
}

#[test]
fn parallel_evaluation_keeps_all_series_and_their_order() {
    let source = memory(500);
    let times = Times::Range {
        start: 0,
        end: 100_000,
        step_ms: 10_000,
    };
    let result = run(&Engine::default(), &source, &query("rate(metric[30s])", times)).unwrap();
    let Value::Matrix(series) = &result.value else {
        panic!("{:?}", result.value)
    };
    assert_eq!(series.len(), 500);
    assert!(series.is_sorted_by(|a, b| a.labels < b.labels));
    assert!(series.iter().all(|series| series.floats.len() == 10));
    assert_eq!(result.infos.len(), 1, "{:?}", result.infos);
    let sum = run(&Engine::default(), &source, &query("sum(metric)", Times::Instant(0))).unwrap();
    let Value::Vector(vector) = &sum.value else {
        panic!("{:?}", sum.value)
    };
    assert_eq!(vector[0].value, Point::Float((0..500).sum::<i32>() as f64));
}

#[test]
fn large_joins_match_direct_computation_on_any_number_of_threads() {
    const SERIES: usize = 9000;
    let mut memory = Memory::new();
    let value = |index: usize, step: i64| ((index * 37 + step as usize * 11) % 101) as f64 / 7.0;
    for (name, count) in [("left", SERIES), ("right", SERIES), ("info", 50)] {
        for index in 0..count {
            let pairs = [
                ("__name__", name.to_owned()),
                ("group", format!("{:02}", index % 50)),
                ("i", index.to_string()),
            ];
            let (labels, mut samples) = (Labels::new(pairs).unwrap(), SampleBuffer::default());
            (0..80).for_each(|step| samples.push_float(step * 1000, value(index, step)));
            memory.load(LoadedSeries { labels, samples }).unwrap();
        }
    }
    let times = Times::Range {
        start: 0,
        end: 79_000,
        step_ms: 1000,
    };
    for (join, partners) in [("right", SERIES), ("on (group) group_left info", 50)] {
        let text = format!("sum by (group) ((left > 3) * {join})");
        let [one, several] = [1, 4].map(|threads| {
            let pool = rayon::ThreadPoolBuilder::new().num_threads(threads).build().unwrap();
            match pool
                .install(|| run(&Engine::default(), &memory, &query(&text, times)))
                .unwrap()
                .value
            {
                Value::Matrix(series) => Vec::from_iter(series.into_iter().map(|series| series.floats)),
                other => panic!("{text}: {other:?}"),
            }
        });
        assert!(
            one == several && one.len() == 50 && one.iter().all(|floats| floats.len() == 80),
            "{text}"
        );
        for (group, floats) in one.into_iter().enumerate() {
            for (step, (_, found)) in (0..).zip(floats) {
                let members = (group..SERIES).step_by(50).filter(|index| value(*index, step) > 3.0);
                let expected: f64 = members
                    .map(|index| value(index, step) * value(index % partners, step))
                    .sum();
                assert!((found - expected).abs() < 1e-8, "{text}: {found}, expected {expected}");
            }
        }
    }
}

/// Uses enough series that several threads compute partial results, which are then merged.
#[test]
fn parallel_aggregation_matches_direct_computation() {
    const GROUPS: usize = 7;
    let mut memory = Memory::new();
    let value = |index: usize, step: i64| ((index * 37 + step as usize * 11) % 101) as f64 - 50.0;
    for index in 0..1000 {
        let (name, group) = ("metric".to_owned(), (index % GROUPS).to_string());
        let labels = Labels::new([("__name__", name), ("group", group), ("i", index.to_string())]).unwrap();
        let mut samples = SampleBuffer::default();
        (0..=10).for_each(|step| samples.push_float(step * 10_000, value(index, step)));
        memory.load(LoadedSeries { labels, samples }).unwrap();
    }
    let times = Times::Range {
        start: 0,
        end: 100_000,
        step_ms: 10_000,
    };
    let check = |op: &str, expected: &dyn Fn(&[f64]) -> f64| {
        for argument in ["metric", "last_over_time(metric[5s])"] {
            let text = format!("{op} by (group) ({argument})");
            let result = run(&Engine::default(), &memory, &query(&text, times)).unwrap();
            let Value::Matrix(series) = result.value else {
                panic!("{text}: {:?}", result.value)
            };
            assert_eq!(series.len(), GROUPS, "{text}");
            for (group, series) in series.iter().enumerate() {
                assert_eq!(series.floats.len(), 11, "{text}");
                for (step, &(_, found)) in series.floats.iter().enumerate() {
                    let members = (group..1000).step_by(GROUPS);
                    let values: Vec<f64> = members.map(|index| value(index, step as i64)).collect();
                    let expected = expected(&values);
                    assert!(
                        (found - expected).abs() < 1e-9,
                        "{text}, group {group}, step {step}: {found}, expected {expected}"
                    );
                }
            }
        }
    };
    let mean = |values: &[f64]| values.iter().sum::<f64>() / values.len() as f64;
    let variance = |values: &[f64]| {
        let mean = mean(values);
        values.iter().map(|value| (value - mean).powi(2)).sum::<f64>() / values.len() as f64
    };
    check("sum", &|values| values.iter().sum());
    check("avg", &mean);
    check("count", &|values| values.len() as f64);
    check("max", &|values| values.iter().copied().fold(f64::MIN, f64::max));
    check("min", &|values| values.iter().copied().fold(f64::MAX, f64::min));
    check("stdvar", &variance);
    check("stddev", &|values| variance(values).sqrt());
}

#[test]
fn metric_names_are_dropped_per_function_by_default_and_at_the_end_with_delayed_removal() {
    let mut source = Memory::new();
    for name in ["a", "b"] {
        let mut samples = SampleBuffer::default();
        (0..=10).for_each(|step| samples.push_float(step * 10_000, step as f64));
        let labels = Labels::new([("__name__", name), ("job", "x")]).unwrap();
        source.load(LoadedSeries { labels, samples }).unwrap();
    }
    let immediate = Engine::default();
    let delayed = Engine::new(EngineOptions {
        delayed_name_removal: true,
        ..EngineOptions::default()
    });
    let run = |engine: &Engine, text: &str| {
        let value = run(engine, &source, &query(text, Times::Instant(100_000))).map(|result| result.value);
        value.map(|value| match value {
            Value::Vector(vector) => vector
                .iter()
                .map(|sample| sample.labels.to_string())
                .collect::<Vec<_>>(),
            other => panic!("{other:?}"),
        })
    };
    let renamed = "label_replace(rate({job='x'}[1m]), 'was', '$1', '__name__', '(.*)')";
    let same = QueryError::execution("vector cannot contain metrics with the same labelset");
    assert_eq!(run(&immediate, renamed), Err(same.clone()));
    let both = ["{job=\"x\", was=\"a\"}".to_owned(), "{job=\"x\", was=\"b\"}".to_owned()];
    assert_eq!(run(&delayed, renamed), Ok(both.to_vec()));
    for engine in [&immediate, &delayed] {
        assert_eq!(run(engine, "rate({job='x'}[1m])"), Err(same.clone()));
        assert_eq!(run(engine, "-a"), Ok(vec!["{job=\"x\"}".to_owned()]));
        assert_eq!(
            run(engine, "last_over_time(a[1m])"),
            Ok(vec!["{__name__=\"a\", job=\"x\"}".to_owned()])
        );
    }
    // A name created by `count_values` or copied from the other operand is kept, unless that operand drops it.
    for engine in [&immediate, &delayed] {
        let counted = run(engine, "count_values('__name__', -a)");
        assert_eq!(counted, Ok(vec!["{__name__=\"-10\"}".to_owned()]));
        let taken = run(engine, "-a * on(job) group_left(__name__) b");
        assert_eq!(taken, Ok(vec!["{__name__=\"b\", job=\"x\"}".to_owned()]));
        let lost = run(engine, "a * on(job) group_left(__name__) -b");
        assert_eq!(lost, Ok(vec!["{job=\"x\"}".to_owned()]));
    }
    // Collisions from dropped names are also detected when a range function is aggregated directly.
    assert_eq!(run(&immediate, "sum(rate({job='x'}[1m]))"), Err(same));
    assert_eq!(run(&delayed, "sum(rate({job='x'}[1m]))"), Ok(vec!["{}".to_owned()]));
    assert_eq!(
        run(&immediate, "sum by (__name__) (rate(a[1m]))"),
        Ok(vec!["{}".to_owned()])
    );
}

#[test]
fn signalling_nan_sample_is_returned_but_stale_marker_is_not() {
    let mut source = Memory::new();
    let mut samples = SampleBuffer::default();
    let signalling_nan = f64::from_bits(STALE_NAN.to_bits() + 1);
    [1.0, signalling_nan, STALE_NAN]
        .into_iter()
        .enumerate()
        .for_each(|(step, value)| samples.push_float(step as i64 * 1000, value));
    source
        .load(LoadedSeries {
            labels: Labels::new([("__name__", "a")]).unwrap(),
            samples,
        })
        .unwrap();
    let times = Times::Range {
        start: 0,
        end: 3000,
        step_ms: 1000,
    };
    for text in [
        "a",
        "abs(a)",
        "a or a",
        "sum(a)",
        "-(-a)",
        "topk(1, a)",
        "clamp(a, 0, 9)",
    ] {
        let result = run(&Engine::default(), &source, &query(text, times)).unwrap();
        let Value::Matrix(series) = result.value else {
            panic!("{text}")
        };
        let floats = &series[0].floats;
        assert_eq!(floats.len(), 2, "{text}: {floats:?}");
        assert!(floats[1].1.is_nan());
    }
}

#[test]
fn end_function_returns_the_requested_end_time_not_the_last_step() {
    let source = memory(1);
    let times = Times::Range {
        start: 0,
        end: 99_999,
        step_ms: 30_000,
    };
    let first_value = |text: &str| {
        let engine = Engine::new(EngineOptions::everything());
        match run(&engine, &source, &query(text, times)).unwrap().value {
            Value::Matrix(series) => (series[0].floats.len(), series[0].floats[0].1),
            other => panic!("{other:?}"),
        }
    };
    // The last step is at 90 s and the end at 99.999 s, just before the sample at 100 s.
    assert_eq!(first_value("metric @ end() offset -1ms"), (4, 10.0));
    assert_eq!(first_value("metric @ end()"), (4, 9.0));
    assert_eq!(first_value("vector(end())"), (4, 99.999));
    assert_eq!(first_value("vector(range())"), (4, 99.999));
}

#[test]
fn ambiguous_vector_match_is_an_error_even_if_the_comparison_filters_it_out() {
    let mut source = Memory::new();
    for (name, label, value) in [("many", "a", 0.0), ("many", "b", 1.0), ("one", "", 1.0)] {
        let mut samples = SampleBuffer::default();
        samples.push_float(0, value);
        let labels = Labels::new([("__name__", name), ("job", "x"), ("label", label)]).unwrap();
        source.load(LoadedSeries { labels, samples }).unwrap();
    }
    let outcome = |text: String| {
        let outcome = run(&Engine::default(), &source, &query(&text, Times::Instant(0)));
        outcome
            .map_err(|error| error.to_string())
            .map(|result| match result.value {
                Value::Vector(vector) => vector.len(),
                other => panic!("{other:?}"),
            })
    };
    for op in ["==", ">", "<", "!=", "<=", "+", "== bool"] {
        let expected = "multiple matches for labels: many-to-one matching must be explicit (group_left/group_right)";
        assert_eq!(
            outcome(format!("many {op} on(job) one")),
            Err(expected.to_owned()),
            "{op}"
        );
    }
    for op in ["==", ">", "<"] {
        let expected = "multiple matches for labels: grouping labels must ensure unique matches";
        let text = format!("many {op} on(job) group_left(label) one");
        assert_eq!(outcome(text), Err(expected.to_owned()), "{op}");
    }
    // The "one" side must be unique regardless of the values.
    for op in ["==", ">", "<", "+", "== bool"] {
        let expected = "found duplicate series for the match group {job=\"x\"} on the right hand-side of the operation: \
                        [{__name__=\"many\", job=\"x\", label=\"a\"}, {__name__=\"many\", job=\"x\", label=\"b\"}]\
                        ;many-to-many matching not allowed: matching labels must be unique on one side";
        assert_eq!(
            outcome(format!("one {op} on(job) many")),
            Err(expected.to_owned()),
            "{op}"
        );
    }
}

#[test]
fn query_result_stays_charged_to_its_pool_until_dropped() {
    let (engine, memory) = (Engine::default(), memory(10));
    let range = Times::Range {
        start: 0,
        end: 90_000,
        step_ms: 10_000,
    };
    for (text, times, samples) in [
        ("metric", Times::Instant(90_000), 10),
        ("metric[90s]", Times::Instant(90_000), 90),
        ("metric", range, 100),
    ] {
        let pool = Pool::new("all", 10_000);
        let prepared = engine.prepare(&query(text, times)).unwrap().within(pool.clone());
        let loaded = block_on(prepared.load(&memory)).unwrap();
        let QueryResult { value, held, .. } = loaded.evaluate(&Cancel::never()).unwrap();
        assert!(pool.samples() > samples, "{text}: {} are held", pool.samples());
        drop((value, held));
        assert_eq!(pool.samples(), 0, "{text}");
    }
}

/// Covers cases that test scripts cannot: scripts always delay name removal, enable start timestamps and ignore the
/// sign of zero.
#[test]
fn edge_cases_under_default_options_match_prometheus() {
    let mut source = Memory::new();
    for (name, unit, start) in [("old_total", "bytes", 0), ("new_total", "seconds", 10 * MINUTE)] {
        let labels = Labels::new([("__name__", name), ("__unit__", unit), ("k", "1")]).unwrap();
        let mut samples = SampleBuffer::default();
        (0..2).for_each(|step| samples.push_float(start + step * MINUTE, 1.0));
        source.load(LoadedSeries { labels, samples }).unwrap();
    }
    let engine = Engine::new(EngineOptions {
        experimental_functions: true,
        ..EngineOptions::default()
    });
    let result = |text| run(&engine, &source, &query(text, Times::Instant(MINUTE)));
    for (text, expected) in [
        ("sum without (k) (old_total)", "{} Float(1.0)"),
        ("sum without (k) (rate(old_total[5m]))", "{} Float(0.0)"),
        (
            "vector(1) == bool on () group_left (__name__) old_total",
            r#"{__name__="old_total"} Float(1.0)"#,
        ),
        ("clamp_min(vector(-0), 0)", "{} Float(0.0)"),
        ("clamp_max(vector(0), -0)", "{} Float(-0.0)"),
        ("start_timestamp(old_total)", ""),
    ] {
        let Value::Vector(vector) = result(text).unwrap().value else {
            panic!("{text}")
        };
        let found: Vec<_> = vector
            .iter()
            .map(|sample| format!("{} {:?}", sample.labels, sample.value))
            .collect();
        assert_eq!(found.concat(), expected, "{text}");
    }
    let warning = r#"PromQL warning: bucket label "le" is missing or has a malformed value of "" (1:25)"#;
    assert_eq!(
        result("histogram_quantile(0.5, old_total)").unwrap().warnings,
        [warning]
    );
    // Series that differ only in their names are merged, unless a step has both.
    let merged = result(r#"rate({k="1"}[2m])[20m:1m] offset -15m"#).unwrap().value;
    assert!(matches!(&merged, Value::Matrix(all) if all.len() == 1 && all[0].floats.len() == 2));
    let error = result(r#"rate({k="1"}[15m])[20m:1m] offset -15m"#).unwrap_err();
    assert_eq!(
        error.to_string(),
        "vector cannot contain metrics with the same labelset"
    );
}

/// A source that sends its series a thousand at a time, and counts those batches.
struct Batches(Memory, Arc<AtomicUsize>);

struct BatchSet(Vec<Series>, Arc<AtomicUsize>);

impl SeriesSet for BatchSet {
    fn next(&mut self) -> BoxFuture<'_, Option<Result<Vec<Series>, SelectError>>> {
        self.1.fetch_add(1, SeqCst);
        let batch = Vec::from_iter(self.0.drain(..self.0.len().min(1000)));
        Box::pin(async { (!batch.is_empty()).then_some(Ok(batch)) })
    }

    fn warnings(&self) -> Vec<Warning> {
        Vec::new()
    }
}

impl Layer for Batches {
    const PERMITS_PUSH_DOWN: bool = false;

    async fn inner(&self) -> SelectResult<Arc<dyn Select>> {
        Ok(Arc::new(Memory::new()))
    }

    async fn on_select(&self, request: SelectRequest) -> SelectResult<Box<dyn SeriesSet>> {
        let all = self.0.select(request).await?.next().await.unwrap()?;
        Ok(Box::new(BatchSet(all, self.1.clone())))
    }
}

#[test]
fn loading_continues_during_an_aggregation_and_changes_no_result() {
    let source = Batches(memory(30_000), Arc::default());
    let (engine, query) = (
        Engine::new(EngineOptions::default()),
        query("avg(metric / 7)", Times::Instant(MINUTE)),
    );
    let (read, meanwhile) = (source.1.clone(), Arc::new(Mutex::new(Vec::new())));
    let counts = meanwhile.clone();
    let runner = Runner::new(Cancel::never(), move |work| {
        let (before, read, counts) = (read.load(SeqCst), read.clone(), counts.clone());
        Box::pin(async move {
            counts.lock().unwrap().push(read.load(SeqCst) - before);
            work();
        })
    });
    let loaded = block_on(engine.prepare(&query).unwrap().load_on(&source, &runner)).unwrap();
    let whole = run(&engine, &source.0, &query).unwrap();
    assert_eq!(loaded.evaluate(&Cancel::never()).unwrap().value, whole.value);
    let meanwhile = meanwhile.lock().unwrap();
    assert!(
        meanwhile.len() == 8 && meanwhile[..7].iter().all(|batches| *batches > 0),
        "{meanwhile:?}"
    );
}
