//! Evaluates rules through the Prometheus HTTP API of other processes.

use crate::{
    backend::{Failure, Source},
    client::{self, Client, DISCOVERY_INTERVAL, Endpoints},
};
use futures::future::BoxFuture;
use model::{
    env::Env,
    histogram::{CUSTOM_BUCKETS_SCHEMA, Histogram, Span},
    label::Labels,
    memory::Consumer,
    quota::{Lease, Quota},
    tenant::Tenant,
    time::Timestamp,
};
use parking_lot::RwLock;
use promql::{
    engine::QueryError,
    value::{MatrixSeries, Point, Value, VectorSample},
};
use serde::Deserialize;
use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};
use tokio_util::sync::CancellationToken;

const PATH: &str = "/api/v1/query";
const RESPONSE_BYTES_MAX: usize = 256 << 20;

/// Memory for each byte of a response: the text and what it is decoded to.
const DECODED_BYTES_PER_BYTE: usize = 4;

/// Memory for each JSON object besides. A series has two.
const DECODED_BYTES_PER_OBJECT: usize = 384;

/// Queries one server, and moves on to the next when it fails.
pub struct RemoteQuery {
    servers: RwLock<Vec<(String, Arc<Client>)>>,
    preferred: AtomicUsize,
    default_tenant: Tenant,
    quota: Arc<Quota>,
}

#[derive(Deserialize)]
struct Response {
    data: Data,
    #[serde(default)]
    warnings: Vec<String>,
}

#[derive(Deserialize)]
#[serde(tag = "resultType", content = "result", rename_all = "lowercase")]
enum Data {
    Vector(Vec<Series>),
    Matrix(Vec<Series>),
    Scalar((f64, String)),
    String((f64, String)),
}

#[derive(Deserialize)]
struct Series {
    metric: BTreeMap<String, String>,
    value: Option<(f64, String)>,
    histogram: Option<(f64, Buckets)>,
    #[serde(default)]
    values: Vec<(f64, String)>,
}

#[derive(Deserialize)]
struct Buckets {
    count: String,
    sum: String,
    /// Boundary rule, lower bound, upper bound and count, ascending.
    #[serde(default)]
    buckets: Vec<(u8, String, String, String)>,
}

impl RemoteQuery {
    /// Resolves the servers, and follows them in the background until `stop` is cancelled.
    pub async fn start(
        mut endpoints: Vec<Endpoints>,
        default_tenant: Tenant,
        env: &Env,
        stop: CancellationToken,
    ) -> Arc<Self> {
        let servers = RwLock::new(client::discover(&mut endpoints, PATH).await);
        let source = Arc::new(Self {
            servers,
            preferred: AtomicUsize::new(env.rng.next_u64() as u16 as usize),
            default_tenant,
            quota: Quota::new(env.memory(), Consumer::Reads, 0),
        });
        let (this, clock) = (source.clone(), env.clock.clone());
        client::spawn(env, "query-discovery", stop, async move {
            loop {
                clock.sleep(DISCOVERY_INTERVAL).await;
                let servers = client::discover(&mut endpoints, PATH).await;
                *this.servers.write() = servers;
            }
        });
        source
    }

    async fn query_one(
        &self,
        (url, client): &(String, Arc<Client>),
        tenant: &Tenant,
        expr: &str,
        at: Timestamp,
        partial: bool,
    ) -> Result<Value, Failure> {
        let form = [
            ("query", expr),
            ("time", &format!("{:.3}", at as f64 / 1000.0)),
            ("partial_response", &partial.to_string()),
        ];
        let lease = self.quota.lease(tenant);
        let tenant = Some(tenant).filter(|tenant| **tenant != self.default_tenant);
        let temporary = |error| Failure::Temporary(format!("{url}: {error}"));
        let response = client
            .post(url, tenant, |request| request.form(&form))
            .await
            .map_err(temporary)?;
        match response.status().as_u16() {
            200 => {}
            400 | 422 => return Err(Failure::Permanent(client::refusal(response).await)),
            _ => return Err(temporary(client::refusal(response).await)),
        }
        let body = receive(response, url, &lease).await?;
        let response: Response = serde_json::from_slice(&body).map_err(|error| temporary(error.to_string()))?;
        // A server that does not know `partial_response` reports missing data as a warning.
        if let Some(warning) = response
            .warnings
            .iter()
            .find(|warning| !partial && !warning.starts_with("PromQL "))
        {
            return Err(temporary(warning.clone()));
        }
        value(response.data, at).ok_or_else(|| Failure::Permanent(format!("{url}: invalid query result")))
    }
}

impl Source for RemoteQuery {
    fn query<'a>(
        &'a self,
        tenant: &'a Tenant,
        expr: &'a str,
        at: Timestamp,
        partial: bool,
    ) -> BoxFuture<'a, Result<Value, Failure>> {
        Box::pin(async move {
            let (servers, first) = (self.servers.read().clone(), self.preferred.load(Ordering::Relaxed));
            let mut outcome = Err(Failure::Temporary("no query endpoint is known".to_owned()));
            for index in (first..first + servers.len()).map(|index| index % servers.len()) {
                outcome = self.query_one(&servers[index], tenant, expr, at, partial).await;
                if !matches!(outcome, Err(Failure::Temporary(_))) {
                    self.preferred.store(index, Ordering::Relaxed);
                    break;
                }
            }
            outcome
        })
    }
}

/// The body of a response, charged to `lease` as it arrives.
async fn receive(mut response: reqwest::Response, url: &str, lease: &Lease) -> Result<Vec<u8>, Failure> {
    let temporary = |error: String| Failure::Temporary(format!("{url}: {error}"));
    let mut body = Vec::new();
    while let Some(chunk) = response
        .chunk()
        .await
        .map_err(|error| temporary(client::describe(error)))?
    {
        if body.len() + chunk.len() > RESPONSE_BYTES_MAX {
            return Err(temporary(format!(
                "the response exceeds the limit of {RESPONSE_BYTES_MAX} bytes"
            )));
        }
        let objects = chunk.iter().filter(|byte| **byte == b'{').count();
        let held = lease.hold(chunk.len() * DECODED_BYTES_PER_BYTE + objects * DECODED_BYTES_PER_OBJECT);
        held.map_err(QueryError::from)?;
        body.extend_from_slice(&chunk);
    }
    Ok(body)
}

fn value(data: Data, at: Timestamp) -> Option<Value> {
    let sample = |series: Series| {
        let value = match (series.value, series.histogram) {
            (Some((_, value)), _) => Point::Float(value.parse().ok()?),
            (_, histogram) => Point::Histogram(Arc::new(rebuild(&histogram?.1)?)),
        };
        Some(VectorSample {
            labels: Labels::new(series.metric).ok()?,
            at,
            value,
        })
    };
    let range = |series: Series| {
        let floats = series
            .values
            .iter()
            .map(|(seconds, value)| Some(((seconds * 1000.0).round() as i64, value.parse().ok()?)));
        Some(MatrixSeries {
            floats: floats.collect::<Option<_>>()?,
            labels: Labels::new(series.metric).ok()?,
            histograms: Vec::new(),
        })
    };
    Some(match data {
        Data::Vector(series) => Value::Vector(series.into_iter().map(sample).collect::<Option<_>>()?),
        Data::Matrix(series) => Value::Matrix(series.into_iter().map(range).collect::<Option<_>>()?),
        Data::Scalar((_, value)) => Value::Scalar {
            at,
            value: value.parse().ok()?,
        },
        Data::String((_, text)) => Value::String { at, text },
    })
}

/// A native histogram from its JSON form, which has neither the schema nor the empty buckets.
fn rebuild(json: &Buckets) -> Option<Histogram> {
    let parse = |(_, lower, upper, count): &(u8, String, String, String)| {
        Some([lower.parse().ok()?, upper.parse().ok()?, count.parse().ok()?])
    };
    let buckets: Vec<[f64; 3]> = json.buckets.iter().map(parse).collect::<Option<_>>()?;
    let totals = Histogram {
        count: json.count.parse().ok()?,
        sum: json.sum.parse().ok()?,
        ..Histogram::default()
    };
    (-4..=8)
        .find_map(|schema| {
            exponential(
                &buckets,
                Histogram {
                    schema,
                    ..totals.clone()
                },
            )
        })
        .or_else(|| custom(&buckets, totals))
}

/// `None` unless all buckets fit the schema of `histogram`.
fn exponential(buckets: &[[f64; 3]], mut histogram: Histogram) -> Option<Histogram> {
    let index = |bound: f64| {
        let exact = bound.abs().log2() * 2f64.powi(histogram.schema);
        ((exact - exact.round()).abs() < 1e-6).then_some(exact.round() as i32)
    };
    if let Some([_, upper, count]) = buckets.iter().find(|[lower, upper, _]| *lower == -upper) {
        (histogram.zero_threshold, histogram.zero_count) = (*upper, *count);
    }
    let (mut positive, mut negative) = (BTreeMap::new(), BTreeMap::new());
    for &[lower, upper, count] in buckets.iter().filter(|[lower, upper, _]| *lower != -upper) {
        let (side, inner, outer) = if upper > 0.0 {
            (&mut positive, lower, upper)
        } else {
            (&mut negative, upper, lower)
        };
        let is_clipped = inner != 0.0 && inner.abs() == histogram.zero_threshold;
        if !is_clipped && index(inner)? + 1 != index(outer)? {
            return None;
        }
        side.insert(index(outer)?, count);
    }
    (histogram.positive_spans, histogram.positive_buckets) = spans(positive);
    (histogram.negative_spans, histogram.negative_buckets) = spans(negative);
    Some(histogram)
}

fn custom(buckets: &[[f64; 3]], mut histogram: Histogram) -> Option<Histogram> {
    let mut bounds: Vec<f64> = buckets
        .iter()
        .flat_map(|[lower, upper, _]| [*lower, *upper])
        .filter(|bound| bound.is_finite())
        .collect();
    bounds.dedup();
    let counts = buckets
        .iter()
        .map(|[_, upper, count]| (bounds.partition_point(|bound| bound < upper) as i32, *count));
    (histogram.positive_spans, histogram.positive_buckets) = spans(counts.collect());
    (histogram.schema, histogram.custom_values) = (CUSTOM_BUCKETS_SCHEMA, bounds);
    histogram.validate().is_ok().then_some(histogram)
}

fn spans(counts: BTreeMap<i32, f64>) -> (Vec<Span>, Vec<f64>) {
    let (mut spans, mut next) = (Vec::<Span>::new(), 0);
    for &index in counts.keys() {
        match spans.last_mut() {
            Some(span) if index == next => span.length += 1,
            _ => spans.push(Span {
                offset: index - next,
                length: 1,
            }),
        }
        next = index + 1;
    }
    (spans, counts.into_values().collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_response_is_charged_before_it_is_decoded() {
        let quota = Quota::new(&model::memory::Budget::new(16 << 20), Consumer::Reads, 0);
        let received = |bytes: usize| {
            let response = axum::http::Response::new(vec![b' '; bytes]).into();
            futures::executor::block_on(receive(response, "url", &quota.lease(&Tenant::default())))
        };
        assert_eq!(received(500_000).unwrap().len(), 500_000);
        assert!(matches!(received(2 << 20), Err(Failure::Permanent(text)) if text.starts_with("memory limit reached")));
    }

    #[test]
    fn histograms_are_rebuilt_from_json() {
        let parse = |buckets: &str| {
            rebuild(&serde_json::from_str(&format!(r#"{{"count":"6","sum":"9","buckets":{buckets}}}"#)).unwrap())
                .unwrap()
        };
        let found =
            parse(r#"[[1,"-2","-1.414213562373095","1"],[3,"-0.001","0.001","2"],[0,"2","2.82842712474619","3"]]"#);
        assert_eq!((found.schema, found.zero_threshold, found.zero_count), (1, 0.001, 2.0));
        assert_eq!((found.negative_spans[0].offset, found.positive_spans[0].offset), (2, 3));
        let found = parse(r#"[[3,"-Inf","0.1","1"],[0,"0.5","+Inf","5"]]"#);
        assert_eq!(
            (found.schema, &found.custom_values[..], &found.positive_buckets[..]),
            (-53, &[0.1, 0.5][..], &[1.0, 5.0][..])
        );
    }
}
