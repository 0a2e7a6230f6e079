//! A write batch with every kind of data, for building seeds.

use model::{
    histogram::{Histogram, Span},
    label::Labels,
    metadata::{Metadata, MetricType},
    push::{SeriesId, WriteBatch},
    sample::{Exemplar, FloatSample, HistogramSample},
    time::Timestamp,
};

pub(crate) fn labels() -> Labels {
    Labels::new([("__name__", "metric"), ("job", "fuzz")]).unwrap()
}

/// Returns one series with floats, histograms, an out-of-order sample of each, an exemplar and metadata.
pub(crate) fn batch(now: Timestamp) -> WriteBatch {
    let mut batch = WriteBatch::default();
    for (at, value) in [(now, 4.0), (now + 15_000, 9.0), (now - 60_000, 2.0)] {
        batch.floats.push(FloatSample { at, value, start: 0 });
        let histogram = Histogram {
            integer: true,
            count: value,
            sum: 1.5,
            positive_spans: vec![Span { offset: 1, length: 1 }],
            positive_buckets: vec![value],
            ..Histogram::default()
        };
        let (at, histogram) = (at + 20_000, histogram.into());
        batch.histograms.push(HistogramSample {
            at,
            start: 0,
            histogram,
        });
    }
    batch.exemplars.push(Exemplar {
        labels: Labels::new([("trace_id", "abc")]).unwrap(),
        value: 0.25,
        at: now,
    });
    batch.finish_series(SeriesId::New(labels()));
    batch.metadata.push(Metadata {
        family: "metric".into(),
        kind: MetricType::Counter,
        unit: "seconds".into(),
        help: "Help.".into(),
    });
    batch
}
