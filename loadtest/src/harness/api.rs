//! A client for the Prometheus HTTP API that runs instant and range queries and returns plain series.
//!
//! Ledger verification and the comparison tests use it. It works with any server that implements the API.

use crate::harness::http::{Client, Response, Url, form};
use anyhow::{Context, bail, ensure};
use serde::{Deserialize, de::DeserializeOwned};
use std::{collections::BTreeMap, time::Duration};

/// Labels by name.
pub type Labels = BTreeMap<String, String>;

/// A series in a query result.
#[derive(Debug, Clone, PartialEq)]
pub struct Series {
    /// The labels; empty for a scalar.
    pub labels: Labels,
    /// Timestamps in milliseconds, and values.
    pub samples: Vec<(i64, f64)>,
    /// Timestamps and native histograms as raw JSON.
    pub histograms: Vec<(i64, serde_json::Value)>,
}

/// The result of a query.
#[derive(Debug, Clone, PartialEq)]
pub struct QueryResult {
    /// `vector`, `matrix`, `scalar` or `string`.
    pub kind: String,
    /// The series, in the server's order.
    pub series: Vec<Series>,
    /// The warnings in the response.
    pub warnings: Vec<String>,
}

/// A connection to a server's query API.
pub struct Api {
    client: Client,
    url: Url,
    /// Parameters added to every query.
    extra_parameters: Vec<(&'static str, &'static str)>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Envelope<T> {
    status: String,
    data: Option<T>,
    #[serde(default)]
    error_type: String,
    #[serde(default)]
    error: String,
    #[serde(default)]
    warnings: Vec<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct QueryData {
    result_type: String,
    #[serde(default)]
    result: serde_json::Value,
}

/// A series as JSON: a vector has `value` or `histogram`, a matrix has `values` or `histograms`.
#[derive(Deserialize)]
struct WireSeries {
    metric: Labels,
    value: Option<(f64, String)>,
    #[serde(default)]
    values: Vec<(f64, String)>,
    histogram: Option<(f64, serde_json::Value)>,
    #[serde(default)]
    histograms: Vec<(f64, serde_json::Value)>,
}

impl Api {
    /// Creates a client for the API at base `url`, for example `http://localhost:9090`.
    pub fn new(url: &Url, headers: &[(String, String)], timeout: Duration) -> Self {
        Self {
            client: Client::new(url, headers, timeout),
            url: url.clone(),
            extra_parameters: Vec::new(),
        }
    }

    /// Adds a parameter to every query.
    pub fn with(mut self, name: &'static str, value: &'static str) -> Self {
        self.extra_parameters.push((name, value));
        self
    }

    /// Evaluates `query` at `time` (milliseconds).
    pub fn instant(&mut self, query: &str, time: i64) -> anyhow::Result<QueryResult> {
        self.query("/api/v1/query", &[("query", query), ("time", &seconds(time))])
    }

    /// Evaluates `query` from `start` to `end` every `step`, all in milliseconds.
    pub fn range(&mut self, query: &str, start: i64, end: i64, step: i64) -> anyhow::Result<QueryResult> {
        let times = [seconds(start), seconds(end), seconds(step)];
        let parameters = [
            ("query", query),
            ("start", &times[0]),
            ("end", &times[1]),
            ("step", &times[2]),
        ];
        self.query("/api/v1/query_range", &parameters)
    }

    /// Posts a form and returns the response's `data` and warnings.
    pub fn call<T: DeserializeOwned>(
        &mut self,
        path: &str,
        parameters: &[(&str, &str)],
    ) -> anyhow::Result<(T, Vec<String>)> {
        let headers = "Content-Type: application/x-www-form-urlencoded\r\n";
        let path = self.url.join(path).path;
        let body = form(parameters);
        let response = self
            .client
            .post(&path, headers, body.as_bytes())
            .with_context(|| format!("post {path}"))?;
        parse(&response).with_context(|| format!("{path} {parameters:?}"))
    }

    /// Fetches a path relative to the base URL.
    pub fn get(&mut self, path: &str) -> anyhow::Result<Response> {
        let path = self.url.join(path).path;
        self.client.get(&path).with_context(|| format!("get {path}"))
    }

    fn query(&mut self, path: &str, parameters: &[(&str, &str)]) -> anyhow::Result<QueryResult> {
        let parameters = [parameters, &self.extra_parameters].concat();
        let (data, warnings): (QueryData, _) = self.call(path, &parameters)?;
        let series = match data.result_type.as_str() {
            "vector" | "matrix" => serde_json::from_value::<Vec<WireSeries>>(data.result)?
                .into_iter()
                .map(series)
                .collect::<anyhow::Result<_>>()?,
            "scalar" => {
                let (time, value): (f64, String) = serde_json::from_value(data.result)?;
                vec![Series {
                    labels: Labels::new(),
                    samples: vec![(milliseconds(time), number(&value)?)],
                    histograms: Vec::new(),
                }]
            }
            "string" => Vec::new(),
            other => bail!("result type {other:?}"),
        };
        Ok(QueryResult {
            kind: data.result_type,
            series,
            warnings,
        })
    }
}

fn parse<T: DeserializeOwned>(response: &Response) -> anyhow::Result<(T, Vec<String>)> {
    let envelope: Envelope<T> = serde_json::from_slice(&response.body).with_context(|| {
        let text: String = response.text().chars().take(300).collect();
        format!("status {}, not a query API response: {text:?}", response.status)
    })?;
    ensure!(
        envelope.status == "success",
        "status {}, {}: {}",
        response.status,
        envelope.error_type,
        envelope.error
    );
    let data = envelope.data.context("a success without data")?;
    Ok((data, envelope.warnings))
}

fn series(wire: WireSeries) -> anyhow::Result<Series> {
    let points = wire.value.into_iter().chain(wire.values);
    let samples = points
        .map(|(time, value)| Ok((milliseconds(time), number(&value)?)))
        .collect::<anyhow::Result<_>>()?;
    let histograms = wire.histogram.into_iter().chain(wire.histograms);
    let histograms = histograms.map(|(time, value)| (milliseconds(time), value)).collect();
    Ok(Series {
        labels: wire.metric,
        samples,
        histograms,
    })
}

fn milliseconds(seconds: f64) -> i64 {
    (seconds * 1000.0).round() as i64
}

fn number(text: &str) -> anyhow::Result<f64> {
    text.parse().with_context(|| format!("{text:?} is not a number"))
}

/// Formats milliseconds as decimal seconds for a query parameter.
pub fn seconds(milliseconds: i64) -> String {
    let sign = if milliseconds < 0 { "-" } else { "" };
    let magnitude = milliseconds.unsigned_abs();
    format!("{sign}{}.{:03}", magnitude / 1000, magnitude % 1000)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn milliseconds_convert_to_decimal_seconds_and_back_exactly() {
        assert_eq!(seconds(1_700_000_000_007), "1700000000.007");
        assert_eq!(seconds(-1_500), "-1.500");
        assert_eq!(milliseconds(1_700_000_000.007), 1_700_000_000_007);
    }

    #[test]
    fn special_values_and_error_responses_are_parsed() {
        assert!(number("NaN").unwrap().is_nan());
        assert_eq!(number("+Inf").unwrap(), f64::INFINITY);
        assert_eq!(number("-Inf").unwrap(), f64::NEG_INFINITY);
        let response = |status, body: &str| Response {
            status,
            headers: Vec::new(),
            body: body.into(),
        };
        let failed = response(
            422,
            r#"{"status":"error","errorType":"execution","error":"too many samples"}"#,
        );
        let error = parse::<QueryData>(&failed).err().unwrap().to_string();
        assert!(error.contains("422") && error.contains("too many samples"), "{error}");
        assert!(parse::<QueryData>(&response(502, "<html>")).is_err());
    }
}
