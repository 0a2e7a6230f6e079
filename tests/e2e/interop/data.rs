//! One small data set, and the results that every read path must return for it.

use crate::interop::fleet::{Node, TIMEOUT};
use anyhow::{Result, ensure};
use loadtest::harness::wait::eventually;
use loadtest::{
    harness::{
        api::{Api, seconds},
        probe::{Probe, compress},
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
use serde_json::{Value, json};

const STEP_MS: i64 = 15_000;

/// Three scrapes of 100 counters and a histogram.
#[derive(Clone, Copy)]
pub(crate) struct Data {
    /// Time of the last scrape, a multiple of the step.
    pub(crate) end: i64,
    pub(crate) tenant: Option<&'static str>,
}

impl Data {
    pub(crate) fn recent() -> Self {
        Self {
            end: loadtest::harness::clock::now_ms() / STEP_MS * STEP_MS,
            tenant: None,
        }
    }

    pub(crate) fn write(self, node: &Node) -> Result<()> {
        self.write_scrapes(node, &[1, 2, 3])
    }

    /// Writes one request for each of `scrapes`, which are numbered from 1; scrape 3 is at `end`.
    pub(crate) fn write_scrapes(self, node: &Node, scrapes: &[i64]) -> Result<()> {
        let tenant = self.tenant.map(|tenant| format!("THANOS-TENANT: {tenant}\r\n"));
        let headers = tenant.unwrap_or_default() + Protocol::V1.headers();
        scrapes.iter().try_for_each(|scrape| {
            eventually(|| {
                let response = Probe::new(&node.write).send(&headers, &compress(&self.scrape(*scrape)?))?;
                ensure!(response.status < 300, "{}: {}", response.status, response.text());
                Ok(())
            })
        })
    }

    fn scrape(self, number: i64) -> Result<Vec<u8>> {
        let (at, count, start) = (self.end - (3 - number) * STEP_MS, number as f64, 0);
        let mut encoder = V1Encoder::default();
        for id in 0..100 {
            let value = count * f64::from(id);
            let labels = [
                ("__name__", "requests_total"),
                ("id", &id.to_string()),
                ("job", if id < 50 { "api" } else { "web" }),
            ];
            encoder.series(
                labels,
                Points {
                    floats: &[FloatSample { at, value, start }],
                    ..Points::default()
                },
            );
        }
        let histogram = Histogram {
            integer: true,
            count: count * 3.0,
            sum: count * 4.5,
            positive_spans: vec![Span { offset: 0, length: 2 }],
            positive_buckets: vec![count, count * 2.0],
            ..Histogram::default()
        };
        let points = Points {
            floats: &[],
            histograms: &[HistogramSample {
                at,
                start,
                histogram: histogram.into(),
            }],
            exemplars: &[Exemplar {
                labels: Labels::new([("trace_id", "4bf92f")])?,
                value: 1.5,
                at,
            }],
        };
        encoder.series([("__name__", "latency"), ("job", "api")], points);
        encoder.metadata(&Metadata {
            family: "latency".into(),
            kind: MetricType::Histogram,
            unit: String::new(),
            help: "Request latency".into(),
        });
        Ok(encoder.finish())
    }

    pub(crate) fn api(self, node: &Node) -> Api {
        let header = self
            .tenant
            .map(|tenant| ("THANOS-TENANT".to_owned(), tenant.to_owned()));
        Api::new(&node.launch.url, header.as_slice(), TIMEOUT)
    }

    /// The sorted values of an instant query, which must not warn.
    pub(crate) fn values(self, node: &Node, query: &str) -> Result<Vec<f64>> {
        let result = self.api(node).instant(query, self.end)?;
        ensure!(result.warnings.is_empty(), "{query}: {:?}", result.warnings);
        let mut values: Vec<_> = result.series.iter().map(|series| series.samples[0].1).collect();
        values.sort_by(f64::total_cmp);
        Ok(values)
    }

    /// Calls an API route for the time range of the data set, and returns the response's `data`. `path` ends with `?`
    /// or `&`.
    pub(crate) fn get(self, node: &Node, path: &str) -> Result<Value> {
        let (start, end) = (seconds(self.end - 2 * STEP_MS), seconds(self.end));
        let response = self.api(node).get(&format!("/api/v1/{path}start={start}&end={end}"))?;
        ensure!(response.status == 200, "{path}: {}", response.text());
        Ok(serde_json::from_slice::<Value>(&response.body)?["data"].take())
    }

    /// Checks the results of queries and label APIs. Retries only until the data first appears; after that every result
    /// must be right at once.
    pub(crate) fn check(self, node: &Node) -> Result<()> {
        let expect = |query: &str, expected: &[f64]| {
            let found = self.values(node, query)?;
            ensure!(
                found == expected,
                "{}: {query} is {found:?}, expected {expected:?}",
                node.launch.name
            );
            Ok(())
        };
        eventually(|| expect("sum(count_over_time(requests_total[1m]))", &[300.0]))?;
        expect("sum by (job) (requests_total)", &[3675.0, 11175.0])?;
        expect(r#"requests_total{id=~"1|2|3|60",id!~"2",job!="web"}"#, &[3.0, 9.0])?;
        expect("histogram_sum(sum_over_time(latency[1m]))", &[27.0])?;
        expect("histogram_quantile(1, latency)", &[2.0])?;
        let range = self
            .api(node)
            .range("sum by (job) (requests_total)", self.end - STEP_MS, self.end, STEP_MS)?;
        let points = range.series.iter().flat_map(|series| &series.samples);
        assert_eq!(
            Vec::from_iter(points.map(|point| point.1)),
            [2450.0, 3675.0, 7450.0, 11175.0]
        );
        assert_eq!(self.get(node, "label/job/values?")?, json!(["api", "web"]));
        assert!(self.get(node, "labels?")?.as_array().unwrap().contains(&json!("id")));
        assert_eq!(
            self.get(node, "series?match[]=requests_total&")?
                .as_array()
                .unwrap()
                .len(),
            100
        );
        Ok(())
    }

    pub(crate) fn check_exemplars(self, node: &Node) -> Result<()> {
        let found = self.get(node, "query_exemplars?query=latency&")?;
        assert_eq!(
            found[0]["exemplars"][0]["labels"],
            json!({"trace_id": "4bf92f"}),
            "{found}"
        );
        Ok(())
    }

    pub(crate) fn check_metadata(self, node: &Node) -> Result<()> {
        assert_eq!(self.get(node, "metadata?")?["latency"][0]["help"], "Request latency");
        Ok(())
    }
}
