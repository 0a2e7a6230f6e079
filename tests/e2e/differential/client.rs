//! Runs a query and parses the response, including errors and annotations.

use anyhow::Context;
use loadtest::harness::{
    api::seconds,
    http::{Client, Url, form},
};
use serde_json::Value;
use std::{collections::BTreeMap, time::Duration};

/// The evaluation times of a query, in milliseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Times {
    Instant(i64),
    Range { start: i64, end: i64, step: i64 },
}

/// A value of a series at a point in time.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Point {
    Float(f64),
    /// A native histogram. Each bucket is the boundary rule, lower bound, upper bound and count.
    Histogram {
        count: f64,
        sum: f64,
        buckets: Vec<[f64; 4]>,
    },
}

/// The points of a series, with timestamps in milliseconds.
pub(crate) type Points = Vec<(i64, Point)>;

/// The parsed response to a query.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Outcome {
    Success {
        /// The result type.
        kind: String,
        /// Each series' labels as text and its points, in response order.
        series: Vec<(String, Points)>,
        /// The value of a string result.
        text: String,
        warnings: Vec<String>,
        infos: Vec<String>,
    },
    Failure {
        status: u16,
        kind: String,
        text: String,
    },
}

/// A query client for one server.
pub(crate) struct QueryClient {
    client: Client,
}

impl QueryClient {
    pub(crate) fn new(url: &Url) -> Self {
        Self {
            client: Client::new(url, &[], Duration::from_secs(60)),
        }
    }

    pub(crate) fn query(&mut self, query: &str, times: Times) -> anyhow::Result<Outcome> {
        let (path, body) = match times {
            Times::Instant(at) => ("/api/v1/query", form(&[("query", query), ("time", &seconds(at))])),
            Times::Range { start, end, step } => {
                let times = [seconds(start), seconds(end), seconds(step)];
                let parameters = [
                    ("query", query),
                    ("start", &times[0]),
                    ("end", &times[1]),
                    ("step", &times[2]),
                ];
                ("/api/v1/query_range", form(&parameters))
            }
        };
        let headers = "Content-Type: application/x-www-form-urlencoded\r\n";
        let response = self
            .client
            .post(path, headers, body.as_bytes())
            .with_context(|| format!("ask {query}"))?;
        let json: Value = serde_json::from_slice(&response.body)
            .with_context(|| format!("{query}: status {}: {}", response.status, response.text()))?;
        outcome(response.status, &json).with_context(|| format!("{query}: {}", response.text()))
    }
}

fn outcome(status: u16, json: &Value) -> Option<Outcome> {
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    if json["status"] != "success" {
        return Some(Outcome::Failure {
            status,
            kind: text(&json["errorType"]),
            text: text(&json["error"]),
        });
    }
    let notes = |value: &Value| {
        let mut notes: Vec<String> = value.as_array().into_iter().flatten().map(text).collect();
        notes.sort();
        notes
    };
    let data = &json["data"];
    let kind = text(&data["resultType"]);
    let (mut series, mut string) = (Vec::new(), String::new());
    match kind.as_str() {
        "scalar" => series.push((String::new(), vec![float(&data["result"])?])),
        "string" => string = text(&data["result"][1]),
        _ => {
            for item in data["result"].as_array()? {
                series.push((labels(&item["metric"])?, points(item)?));
            }
        }
    }
    Some(Outcome::Success {
        kind,
        series,
        text: string,
        warnings: notes(&json["warnings"]),
        infos: notes(&json["infos"]),
    })
}

fn labels(metric: &Value) -> Option<String> {
    let labels: BTreeMap<&String, &Value> = metric.as_object()?.iter().collect();
    Some(format!("{labels:?}"))
}

fn points(item: &Value) -> Option<Points> {
    let mut points = Points::new();
    if item.get("value").is_some() {
        points.push(float(&item["value"])?);
    }
    if item.get("histogram").is_some() {
        points.push(histogram(&item["histogram"])?);
    }
    for value in item["values"].as_array().into_iter().flatten() {
        points.push(float(value)?);
    }
    for value in item["histograms"].as_array().into_iter().flatten() {
        points.push(histogram(value)?);
    }
    points.sort_by_key(|(at, _)| *at);
    Some(points)
}

fn milliseconds(value: &Value) -> Option<i64> {
    Some((value.as_f64()? * 1000.0).round() as i64)
}

fn number(value: &Value) -> Option<f64> {
    value.as_str()?.parse().ok()
}

fn float(pair: &Value) -> Option<(i64, Point)> {
    Some((milliseconds(&pair[0])?, Point::Float(number(&pair[1])?)))
}

fn histogram(pair: &Value) -> Option<(i64, Point)> {
    let value = &pair[1];
    let bucket = |bucket: &Value| {
        Some([
            bucket[0].as_f64()?,
            number(&bucket[1])?,
            number(&bucket[2])?,
            number(&bucket[3])?,
        ])
    };
    let buckets = value["buckets"]
        .as_array()
        .into_iter()
        .flatten()
        .map(bucket)
        .collect::<Option<_>>()?;
    let point = Point::Histogram {
        count: number(&value["count"])?,
        sum: number(&value["sum"])?,
        buckets,
    };
    Some((milliseconds(&pair[0])?, point))
}
