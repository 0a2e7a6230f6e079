//! Tests the binary against query API clients: replays of their requests and promtool, vmalert and
//! Prometheus itself.
#![expect(clippy::disallowed_methods, reason = "tests live in real time beside a real server")]

mod administration;
mod programs;
mod remote_read;
mod federation;
mod replay;

use anyhow::ensure;
use loadtest::{
    harness::{
        clock::now_ms,
        process::{Launch, Server},
    },
    workload::wire::Protocol,
};
use model::{
    histogram::{Histogram, Span},
    label::Labels,
    metadata::{Metadata, MetricType},
    sample::{Exemplar, FloatSample, HistogramSample},
};
use proto::remote_write::encode::{Points, V1Encoder};
use std::{path::Path, sync::Arc};

/// Milliseconds between samples.
pub(crate) const STEP_MS: i64 = 15_000;

/// Samples per series, covering the last ten minutes.
pub(crate) const SAMPLES: i64 = 40;

/// A server loaded with ten minutes of a few series.
pub(crate) struct Fleet {
    pub server: Server,
    /// Timestamp of the newest samples, in milliseconds.
    pub newest: i64,
}

impl Fleet {
    /// Starts a server with extra arguments and writes the test data.
    pub(crate) fn start(dir: &Path, arguments: &[&str]) -> anyhow::Result<Self> {
        let launch = Launch::narthex(dir)?;
        let server = arguments
            .iter()
            .fold(launch, |launch, argument| launch.with(argument))
            .start()?;
        let newest = now_ms() / STEP_MS * STEP_MS;
        let response = server.probe().push_message(Protocol::V1, &message(newest))?;
        ensure!(response.status == 204, "{}: {}", response.status, response.text());
        Ok(Self { server, newest })
    }

    /// Returns the newest timestamp in seconds, as a query parameter.
    pub(crate) fn seconds(&self) -> String {
        loadtest::harness::api::seconds(self.newest)
    }
}

fn message(newest: i64) -> Vec<u8> {
    let mut encoder = V1Encoder::default();
    let times = || (0..SAMPLES).map(|index| newest - (SAMPLES - 1 - index) * STEP_MS);
    let floats = |value: &dyn Fn(i64) -> f64| -> Vec<FloatSample> {
        let sample = |(index, at)| FloatSample {
            at,
            value: value(index),
            start: 0,
        };
        (0..).zip(times()).map(sample).collect()
    };
    let mut add =
        |labels: &[(&str, &str)], floats: &[FloatSample], histograms: &[HistogramSample], exemplars: &[Exemplar]| {
            let points = Points {
                floats,
                histograms,
                exemplars,
            };
            encoder.series(labels.iter().copied(), points);
        };
    for instance in ["a:1", "b:1"] {
        let labels = [("__name__", "up"), ("instance", instance), ("job", "node")];
        add(&labels, &floats(&|_| 1.0), &[], &[]);
    }
    let exemplar = Exemplar {
        labels: Labels::new([("trace_id", "4bf92f3577b34da6")]).expect("one label"),
        value: 0.25,
        at: newest,
    };
    for code in ["200", "500"] {
        let labels = [("__name__", "http_requests_total"), ("code", code), ("job", "api")];
        add(
            &labels,
            &floats(&|index| index as f64 * 7.5),
            &[],
            std::slice::from_ref(&exemplar),
        );
    }
    let dotted = [("__name__", "dotted.name"), ("http.status", "5\"0")];
    add(&dotted, &floats(&|index| index as f64), &[], &[]);
    let histograms: Vec<HistogramSample> = (1..).zip(times()).map(|(count, at)| histogram(at, count)).collect();
    add(
        &[("__name__", "latency_seconds"), ("job", "api")],
        &[],
        &histograms,
        &[],
    );
    for (family, kind, help) in [
        ("up", MetricType::Gauge, "Whether it is up"),
        ("http_requests_total", MetricType::Counter, "Requests"),
    ] {
        encoder.metadata(&Metadata {
            family: family.into(),
            kind,
            unit: String::new(),
            help: help.into(),
        });
    }
    encoder.finish()
}

/// Returns a histogram with `count` observations in each of two buckets.
fn histogram(at: i64, count: u32) -> HistogramSample {
    let each = f64::from(count);
    let histogram = Histogram {
        integer: true,
        count: each * 2.0,
        sum: each * 1.5,
        zero_threshold: 0.001,
        positive_spans: vec![Span { offset: 0, length: 2 }],
        positive_buckets: vec![each, each],
        ..Histogram::default()
    };
    HistogramSample {
        at,
        start: 0,
        histogram: Arc::new(histogram),
    }
}
