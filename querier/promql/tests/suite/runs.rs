//! Tests that evaluating a series in runs of steps, with thinned histograms, changes no result.

use crate::batches::Source;
use futures::executor::block_on;
use model::{
    histogram::{Histogram, ResetHint, Span},
    label::Labels,
    sample::{HistogramSample, STALE_NAN, SampleBuffer},
    select::Select,
};
use promql::{
    engine::{Cancel, Engine, EngineOptions, Query, Times},
    script::{LoadedSeries, Memory},
};
use proptest::{collection::vec, prelude::*, sample::select, test_runner::RngSeed};
use std::sync::Arc;

const INTERVAL_MS: i64 = 15_000;

/// Returns a histogram that grows, except where an event resets it, changes its kind or layout, or interrupts it.
fn samples(events: &[u8], is_gauge: bool) -> SampleBuffer {
    let (mut samples, mut buckets, mut schema, mut start, mut is_gauge) =
        (SampleBuffer::default(), vec![1.0, 2.0], 3, 1, is_gauge);
    for (at, event) in (0..).step_by(INTERVAL_MS as usize).zip(events) {
        match event {
            0 => buckets.iter_mut().for_each(|count| *count = (*count / 3.0_f64).floor()),
            1 => buckets.push(1.0),
            2 => schema = 5 - schema,
            3 => is_gauge = !is_gauge,
            4 => start = at - 1,
            5 => continue,
            6 | 7 => {
                samples.push_float(at, [STALE_NAN, 7.0][usize::from(event - 6)]);
                continue;
            }
            _ => buckets[usize::from(event % 2)] += f64::from(event % 7),
        }
        let histogram = Histogram {
            reset_hint: if is_gauge { ResetHint::Gauge } else { ResetHint::Unknown },
            schema,
            count: buckets.iter().sum(),
            sum: if *event == 8 { STALE_NAN } else { at as f64 / 7.0 },
            positive_spans: vec![Span {
                offset: 0,
                length: buckets.len() as u32,
            }],
            positive_buckets: buckets.clone(),
            ..Histogram::default()
        };
        let histogram = Arc::new(histogram);
        samples.histograms.push(HistogramSample { at, start, histogram });
    }
    samples
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 60, rng_seed: RngSeed::Fixed(5), failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn runs_give_the_result_of_reading_everything(
        events in vec(0..=255u8, 100..300),
        is_gauge in any::<bool>(),
        uses_starts in any::<bool>(),
        step_ms in select(vec![40_000, 300_000, 915_000]),
        window in select(vec!["1m", "7m", "31m", "2h"]),
    ) {
        let (mut memory, labels) = (Memory::new(), Labels::new([("__name__", "m_total")]).unwrap());
        memory.load(LoadedSeries { labels, samples: samples(&events, is_gauge) }).unwrap();
        let source = Source(Arc::new(memory));
        let engine = Engine::new(EngineOptions { bytes_max: 1 << 40, ..EngineOptions::everything() });
        let functions = "rate increase delta irate idelta resets changes count_over_time sum_over_time first_over_time \
                         last_over_time max_over_time ts_of_last_over_time absent_over_time";
        let calls = functions.split(' ').map(|function| format!("{function}(m_total[{window}] offset 7s)"));
        let others = [format!("histogram_count(increase(m_total[{window}]))"), format!("rate(m_total[{window}] smoothed)")];
        for text in calls.chain(others).chain(["m_total".to_owned()]) {
            let query = Query {
                text: text.clone(),
                times: Times::Range { start: 0, end: 300 * INTERVAL_MS, step_ms },
                lookback_ms: None,
                samples_max: None,
                use_start_timestamps: Some(uses_starts),
                stats_by_step: false,
            };
            let [found, expected] = [&source as &dyn Select, &*source.0].map(|source| {
                let loaded = block_on(engine.prepare(&query).unwrap().load(source)).unwrap();
                let result = loaded.evaluate(&Cancel::never()).unwrap();
                let counts = (result.stats.total_queryable_samples, result.stats.samples_read);
                format!("{:?} {:?} {:?} {counts:?}", result.value, result.warnings, result.infos)
            });
            prop_assert!(found == expected, "{text}: {found} instead of {expected}");
        }
    }
}
