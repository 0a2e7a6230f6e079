//! The seeded data set, and a model of what selectors return from it.

use crate::{differential::chance::Rng, equivalence::deployment::client};
use anyhow::ensure;
use loadtest::harness::{api::Labels, clock::now_ms, process::Server};
use model::{
    histogram::{Histogram, Span},
    matcher::{MatchOp, Matcher},
    sample::{Exemplar, FloatSample, HistogramSample},
};
use proto::remote_write::encode::{Points, V1Encoder};
use std::collections::{BTreeMap, BTreeSet};

/// The tenants of the data set. `main` is the default tenant, and is addressed without a header.
pub(crate) const TENANTS: [&str; 2] = ["main", "acme"];

const SCRAPES: i64 = 40;
const INTERVAL_MS: i64 = 15_000;

pub(crate) type Selector = &'static [(&'static str, MatchOp, &'static str)];

const ANY: (&str, MatchOp, &str) = ("job", MatchOp::Equal, "test");

/// Selectors that test each label name that occurs both as a series label and as an external label. The first selects
/// everything.
pub(crate) const SELECTORS: &[Selector] = &[
    &[ANY],
    &[ANY, ("env", MatchOp::NotEqual, "prod")],
    &[("env", MatchOp::Equal, "own")],
    &[("replica", MatchOp::Equal, "node0")],
    &[("receive_replica", MatchOp::Regex, ".+")],
    &[("tenant_id", MatchOp::Equal, "acme")],
    &[("replica", MatchOp::Equal, "a"), ("env", MatchOp::Regex, "pr.*")],
    &[ANY, ("replica", MatchOp::Equal, "")],
    &[ANY, ("tenant_id", MatchOp::NotRegex, "main|acme")],
    &[("env", MatchOp::Equal, "prod")],
];

pub(crate) fn promql(selector: Selector) -> String {
    let matchers = selector
        .iter()
        .map(|(name, op, value)| format!("{name}{}{value:?}", op.as_str()));
    format!("{{{}}}", matchers.collect::<Vec<_>>().join(","))
}

#[derive(Clone)]
struct Written {
    tenant: &'static str,
    labels: Labels,
    /// Time, value, and whether the sample is sent after newer ones.
    samples: Vec<(i64, f64, bool)>,
}

impl Written {
    fn visible_labels(&self) -> Labels {
        let mut labels = self.labels.clone();
        labels.insert("env".into(), "prod".into());
        labels
    }

    fn is_selected(&self, tenant: &str, selector: Selector) -> bool {
        let labels = self.visible_labels();
        self.tenant == tenant
            && selector.iter().all(|(name, op, value)| {
                Matcher::new(*op, name, value)
                    .unwrap()
                    .matches(labels.get(*name).map_or("", String::as_str))
            })
    }

    fn encode(&self, late: bool, encoder: &mut V1Encoder) {
        let (mut floats, mut histograms) = (Vec::new(), Vec::new());
        for &(at, value, _) in self.samples.iter().filter(|sample| sample.2 == late) {
            match self.labels["__name__"] == "latency" {
                true => histograms.push(HistogramSample {
                    at,
                    start: 0,
                    histogram: histogram(value).into(),
                }),
                false => floats.push(FloatSample { at, value, start: 0 }),
            }
        }
        let exemplar = floats.last().filter(|_| !late).map(|sample| Exemplar {
            labels: model::label::Labels::empty().with("trace_id", self.tenant),
            value: sample.value,
            at: sample.at,
        });
        let points = Points {
            floats: &floats,
            histograms: &histograms,
            exemplars: exemplar.as_slice(),
        };
        encoder.series(self.labels.iter().map(|(name, value)| (&**name, &**value)), points);
    }
}

fn histogram(count: f64) -> Histogram {
    Histogram {
        integer: true,
        count: count * 3.0,
        sum: count * 4.0,
        positive_spans: vec![Span { offset: 0, length: 2 }],
        positive_buckets: vec![count, count * 2.0],
        ..Histogram::default()
    }
}

#[derive(Clone)]
pub(crate) struct DataSet {
    pub(crate) start: i64,
    pub(crate) end: i64,
    series: Vec<Written>,
}

impl DataSet {
    pub(crate) fn generate(seed: u64) -> Self {
        let mut rng = Rng::new(seed);
        let end = now_ms() / 1000 * 1000;
        let start = end - SCRAPES * INTERVAL_MS;
        let shapes = [
            "",
            "env=own",
            "replica=a",
            "replica=b",
            "replica=a,zone=z",
            "replica=b,zone=z",
            "id=1,replica=node0",
            "receive_replica=0",
            "tenant_id=acme",
            "replica=b,tenant_id=main",
        ];
        let mut series = Vec::new();
        for (tenant, name) in TENANTS
            .into_iter()
            .flat_map(|tenant| [(tenant, "requests_total"), (tenant, "latency")])
        {
            for shape in shapes {
                let own = shape.split(',').filter_map(|pair| pair.split_once('='));
                let labels = own.chain([("__name__", name), ("job", "test")]);
                let phase = if shape.contains("replica=b") { 7000 } else { 1 };
                let (mut value, mut samples) = (1.0, Vec::new());
                for scrape in 0..SCRAPES {
                    value += rng.below(20) as f64;
                    let is_late = rng.below(8) == 0;
                    if rng.below(10) > 0 {
                        samples.push((start + phase + scrape * INTERVAL_MS, value, is_late));
                    }
                }
                let labels = labels.map(|(name, value)| (name.into(), value.into())).collect();
                series.push(Written {
                    tenant,
                    labels,
                    samples,
                });
            }
        }
        Self { start, end, series }
    }

    /// Writes the samples that arrive in order, or the `late` ones.
    pub(crate) fn write(&self, server: &Server, late: bool) -> anyhow::Result<()> {
        for tenant in TENANTS {
            let mut encoder = V1Encoder::default();
            for series in self.series.iter().filter(|series| series.tenant == tenant) {
                series.encode(late, &mut encoder);
            }
            encoder.metadata(&model::metadata::Metadata {
                family: "requests_total".into(),
                kind: model::metadata::MetricType::Counter,
                unit: "requests".into(),
                help: format!("Requests of {tenant}"),
            });
            let body = proto::compression::snappy(&encoder.finish());
            let response = client(server, tenant).post("/api/v1/write", "Content-Encoding: snappy\r\n", &body)?;
            ensure!(response.status == 204, "write for {tenant}: {}", response.text());
        }
        Ok(())
    }

    /// The labels and timestamps that a selector must return without deduplication.
    pub(crate) fn select(&self, tenant: &str, selector: Selector) -> BTreeMap<Labels, BTreeSet<i64>> {
        let mut selected: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
        for series in self.series.iter().filter(|series| series.is_selected(tenant, selector)) {
            selected
                .entry(series.visible_labels())
                .or_default()
                .extend(series.samples.iter().map(|sample| sample.0));
        }
        selected
    }

    /// Splits the data set in two: the series that have the same labels as another series once external labels are
    /// applied, and the rest. Series of the first kind conflict, so their query results depend on how many copies each
    /// has.
    pub(crate) fn split_by_collision(&self) -> [Self; 2] {
        let collides = |series: &Written| {
            let is_same =
                |other: &&Written| other.tenant == series.tenant && other.visible_labels() == series.visible_labels();
            self.series.iter().filter(is_same).count() > 1
        };
        let (colliding, others) = self.series.iter().cloned().partition(collides);
        [colliding, others].map(|series| Self { series, ..*self })
    }

    pub(crate) fn delete(&mut self, tenant: &str, selector: Selector) {
        self.series.retain(|series| !series.is_selected(tenant, selector));
    }
}
