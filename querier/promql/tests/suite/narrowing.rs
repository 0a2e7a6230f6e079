//! Tests that the small side of a join narrows the other side only where no result and no error changes.

use futures::executor::block_on;
use model::{label::Labels, sample::SampleBuffer};
use promql::{
    engine::{Cancel, Engine, Query, Times},
    script::{LoadedSeries, Memory},
};

/// Evaluates `text`, and returns its result or error and the number of series that it has read. Statistics per step
/// make the engine read every selector as it is written.
fn evaluate(text: &str, stats_by_step: bool) -> (String, usize) {
    let mut memory = Memory::new();
    let mut add = |pairs: &[(&str, &str)], value: f64| {
        let (labels, mut samples) = (Labels::new(pairs.iter().copied()).unwrap(), SampleBuffer::default());
        samples.push_float(0, value);
        memory.load(LoadedSeries { labels, samples }).unwrap();
    };
    for (value, pod) in (1..).zip(["a.b", "axb", "c|d", "c", "e", ""]) {
        add(&[("__name__", "m"), ("pod", pod)], f64::from(value));
    }
    for (team, pod) in [
        ("two", "a.b"),
        ("two", "c|d"),
        ("one", "c"),
        ("blank", ""),
        ("blank", "e"),
    ] {
        add(&[("__name__", "owner"), ("team", team), ("pod", pod)], 1.0);
    }
    for copy in ["1", "2"] {
        add(&[("__name__", "twice"), ("copy", copy), ("pod", "gone")], 1.0);
    }
    let query = Query {
        text: text.to_owned(),
        times: Times::Instant(0),
        lookback_ms: None,
        samples_max: None,
        use_start_timestamps: None,
        stats_by_step,
    };
    let loaded = block_on(Engine::default().prepare(&query).unwrap().load(&memory));
    match loaded.and_then(|loaded| loaded.evaluate(&Cancel::never())) {
        Ok(result) => (format!("{:?}", result.value), result.stats.series),
        Err(error) => (error.to_string(), 0),
    }
}

#[test]
fn join_reads_only_the_series_that_can_match() {
    for (text, series) in [
        (r#"sum(m * on (pod) group_left (team) owner{team="two"})"#, 2 + 2),
        (r#"sum(owner{team="one"} * on (pod) group_right abs(m))"#, 1 + 1),
        (r#"sum(m and on (pod) owner{team="two"})"#, 2 + 2),
        ("sum(m and on (pod) twice)", 2),
        (r#"sum(m unless on (pod) owner{team="two"})"#, 6 + 2),
        (r#"sum(m and on (pod) owner{team="blank"})"#, 6 + 2),
        (r#"sum(m * ignoring (team) group_left owner{team="two"})"#, 6 + 2),
        (
            r#"sum(label_replace(m, "pod", "c", "pod", "e") and on (pod) owner{team="two"})"#,
            0,
        ),
        (
            r#"sum(label_replace(m, "pod", "c", "pod", "c") and on (pod) owner{team="one"})"#,
            6 + 1,
        ),
        ("sum(m * on (pod) group_left twice)", 0),
    ] {
        assert_eq!(evaluate(text, false), (evaluate(text, true).0, series), "{text}");
    }
}
