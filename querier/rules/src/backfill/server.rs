//! The requests of a backfill: queries, remote reads of stored output, and remote writes.

use crate::{
    backend::{self, Failure, Sink},
    client::{self, BACKOFF, Client},
    reads::selector_text,
    remote_query::RemoteQuery,
    spec::RuleSpec,
};
use bytes::Bytes;
use futures::future::BoxFuture;
use model::{
    env::{Clock, Env},
    error::ErrorKind,
    label::{Labels, METRIC_NAME},
    matcher::{MatchOp, Matcher},
    metadata::Metadata,
    sample::is_stale,
    tenant::Tenant,
    time::{TimeRange, Timestamp},
};
use promql::value::VectorSample;
use proto::{
    compression::{Decompressor, Encoding, snappy},
    remote_read::{LabelMatcher, Query, ReadRequest, SampledSeries, decode_samples},
};
use querier::raw_only;
use reqwest::{
    RequestBuilder,
    header::{CONTENT_ENCODING, CONTENT_TYPE},
};
use std::{fmt::Display, sync::Arc, time::Duration};

const RESPONSE_BYTES_MAX: usize = 1 << 30;

/// A base URL without credentials, and its client.
type Target = (String, Arc<Client>);

/// The server that a backfill reads from and writes to.
pub struct Server {
    pub(super) source: Arc<RemoteQuery>,
    pub(super) clock: Arc<dyn Clock>,
    reads: Target,
    writes: Target,
    tenant: Option<Tenant>,
    retry_for: Duration,
}

pub(super) struct StoredSeries {
    pub(super) labels: Labels,
    /// The ascending timestamps of the samples and stale markers.
    pub(super) times: Vec<Timestamp>,
    /// The timestamps of the stale markers.
    pub(super) markers: Vec<Timestamp>,
    /// The newest timestamp that is not a stale marker's.
    pub(super) last_value: Option<Timestamp>,
}

impl Server {
    /// Creates the client for these base URLs. Without a `tenant`, the server chooses it. A request that fails for a
    /// temporary reason is repeated for up to `retry_for`.
    pub fn new(
        http: &reqwest::Client,
        (read_url, write_url): (&str, &str),
        tenant: Option<Tenant>,
        retry_for: Duration,
        env: &Env,
    ) -> anyhow::Result<Self> {
        let reads = Client::for_url(http.clone(), read_url, env)?;
        Ok(Self {
            source: RemoteQuery::of_one(reads.clone(), tenant.is_some(), env),
            clock: env.clock.clone(),
            writes: Client::for_url(http.clone(), write_url, env)?,
            reads,
            tenant,
            retry_for,
        })
    }

    pub(super) fn tenant(&self) -> Tenant {
        self.tenant.clone().unwrap_or_default()
    }

    pub(super) async fn retrying<T, F>(&self, attempt: impl Fn() -> F) -> Result<T, Failure>
    where
        F: Future<Output = Result<T, Failure>>,
    {
        let (mut waited, mut retries) = (Duration::ZERO, 0);
        loop {
            let started = self.clock.monotonic();
            match attempt().await {
                Err(Failure::Temporary(error)) if waited < self.retry_for => {
                    if retries == 0 {
                        tracing::warn!("{error}; retrying for up to {:?}", self.retry_for);
                    }
                    self.clock.sleep(BACKOFF.delay(retries)).await;
                    waited += self.clock.monotonic().saturating_sub(started);
                    retries += 1;
                }
                outcome => return outcome,
            }
        }
    }

    /// Sends a POST and returns the body of its response, which must have the status `expected`.
    async fn post(
        &self,
        ((base, client), path): (&Target, &str),
        expected: u16,
        build: impl FnOnce(RequestBuilder) -> RequestBuilder,
    ) -> Result<Vec<u8>, Failure> {
        let url = format!("{base}{path}");
        let temporary = |error| Failure::Temporary(format!("{url}: {error}"));
        let response = client
            .post(&url, self.tenant.as_ref(), build)
            .await
            .map_err(temporary)?;
        match response.status().as_u16() {
            status if status == expected => client::body(response, RESPONSE_BYTES_MAX).await.map_err(temporary),
            429 | 500.. => Err(temporary(client::refusal(response).await.text)),
            _ => Err(Failure::Permanent(client::refusal(response).await.context(&url))),
        }
    }

    /// Whether the credential has a selector. This calls a route that is denied to such credentials, because a query
    /// frontend answers `status/session` itself even if it leaves the credentials to its downstream.
    pub(super) async fn has_selector(&self) -> Result<bool, Failure> {
        match self
            .post((&self.reads, "/api/v1/status/walreplay"), 200, |request| request)
            .await
        {
            Err(Failure::Permanent(error)) => Ok(error.kind == ErrorKind::RestrictedCredential),
            outcome => outcome.map(|_| false),
        }
    }

    /// Returns the stored series that have the name and labels of `rule`. Fails where they are only left downsampled.
    pub(super) async fn stored(&self, rule: &RuleSpec, range: TimeRange) -> Result<Vec<StoredSeries>, Failure> {
        let pairs = (rule.labels.clone().into_iter()).chain([(METRIC_NAME.to_owned(), rule.name.clone())]);
        let op = MatchOp::Equal;
        let query = Query {
            range,
            matchers: pairs.map(|(name, value)| LabelMatcher { op, name, value }).collect(),
            hints: None,
        };
        let message = ReadRequest {
            queries: vec![query],
            accepted: Vec::new(),
        };
        let build = |request| protobuf(request, snappy(&message.encode()).into()).query(&[(raw_only::PARAMETER, true)]);
        let body = self.post((&self.reads, "/api/v1/read"), 200, build).await?;
        let mut decompressor = Decompressor::default();
        let body = decompressor.decompress(Encoding::Snappy, &body, RESPONSE_BYTES_MAX);
        let results = decode_samples(body.map_err(invalid)?).map_err(invalid)?;
        results.into_iter().flatten().map(StoredSeries::new).collect()
    }

    /// Returns the steps of `range` at which `expr` has a result, in ascending order.
    pub(super) async fn times_with_output(
        &self,
        expr: &str,
        range: TimeRange,
        step_ms: i64,
    ) -> Result<Vec<Timestamp>, Failure> {
        let [start, end, step] = [range.min, range.max, step_ms].map(|at| format!("{:.3}", at as f64 / 1000.0));
        let query = format!("count({expr}\n)");
        let form = [
            ("query", &*query),
            ("start", &start),
            ("end", &end),
            ("step", &step),
            ("partial_response", "false"),
        ];
        let build = |request: RequestBuilder| request.header(querier::usage::RULE_HEADER, "true").form(&form);
        let body = self.post((&self.reads, "/api/v1/query_range"), 200, build).await?;
        let found: serde_json::Value = serde_json::from_slice(&body).map_err(invalid)?;
        let series = found["data"]["result"]
            .as_array()
            .ok_or_else(|| invalid("it has no result"))?;
        let points = series.iter().filter_map(|series| series["values"].as_array()).flatten();
        Ok(points
            .filter_map(|point| Some((point[0].as_f64()? * 1000.0).round() as i64))
            .collect())
    }

    /// Whether every series of the tenant in `range` has this label.
    pub(super) async fn is_on_all_series(
        &self,
        (name, value): (&str, &str),
        range: TimeRange,
    ) -> Result<bool, Failure> {
        let others = selector_text(&[Matcher::not_equal(METRIC_NAME, ""), Matcher::not_equal(name, value)]);
        let [start, end] = [range.min, range.max].map(|at| format!("{:.3}", at as f64 / 1000.0));
        let form = [
            ("match[]", &*others),
            ("start", &start),
            ("end", &end),
            ("limit", "1"),
            ("partial_response", "false"),
        ];
        let body = self.post((&self.reads, "/api/v1/series"), 200, |request| request.form(&form));
        let found: serde_json::Value = serde_json::from_slice(&body.await?).map_err(invalid)?;
        Ok(found["data"].as_array().is_some_and(Vec::is_empty))
    }
}

impl Sink for Server {
    fn write<'a>(
        &'a self,
        _tenant: &'a Tenant,
        samples: &'a [VectorSample],
        _: Option<&'a Metadata>,
    ) -> BoxFuture<'a, Result<(), Failure>> {
        Box::pin(async move {
            for body in backend::requests(samples, None) {
                let body = Bytes::from(snappy(&body));
                let build = |request| protobuf(request, body.clone()).header("x-narthex-tenant-bound", "true");
                match self
                    .retrying(|| self.post((&self.writes, "/api/v1/write"), 204, build))
                    .await
                {
                    Err(error) if error.is(ErrorKind::Conflict) => {
                        tracing::warn!("keeping stored values that differ: {error}");
                    }
                    outcome => drop(outcome?),
                }
            }
            Ok(())
        })
    }
}

fn protobuf(request: RequestBuilder, compressed: Bytes) -> RequestBuilder {
    let request = request.header(CONTENT_TYPE, "application/x-protobuf");
    request.header(CONTENT_ENCODING, "snappy").body(compressed)
}

fn invalid(error: impl Display) -> Failure {
    Failure::permanent(format!("the server's response is invalid: {error}"))
}

impl StoredSeries {
    fn new(series: SampledSeries) -> Result<Self, Failure> {
        let histograms = series.histograms.iter().map(|sample| (sample.at, sample.histogram.sum));
        let mut points = Vec::from_iter(series.floats.into_iter().chain(histograms));
        points.sort_by_key(|(at, _)| *at);
        Ok(Self {
            labels: Labels::new(series.labels).map_err(invalid)?,
            last_value: points.iter().rfind(|(_, value)| !is_stale(*value)).map(|(at, _)| *at),
            markers: points
                .iter()
                .filter(|(_, value)| is_stale(*value))
                .map(|(at, _)| *at)
                .collect(),
            times: points.iter().map(|(at, _)| *at).collect(),
        })
    }
}
