//! Evaluates rules through the Prometheus HTTP API of other processes.

mod expired;
mod histogram;
mod layout;
mod stores;
#[cfg(test)]
mod tests;

use crate::{
    backend::{Failure, Source},
    client::{self, Client, DISCOVERY_INTERVAL, Endpoints},
};
use expired::Expired;
use futures::future::{BoxFuture, join_all};
use histogram::{Buckets, Certainty, Decoded, Layout};
use model::{
    env::Env,
    error::{Fault, KIND_HEADER, Warning, peer_text},
    label::Labels,
    memory::Consumer,
    quota::{Lease, Quota},
    tenant::Tenant,
    time::Timestamp,
};
use prometheus_client::{metrics::counter::Counter, registry::Registry};
use promql::{
    engine::QueryError,
    value::{MatrixSeries, Point, Value, VectorSample},
};
use serde::Deserialize;
use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::Duration,
};
use tokio_util::sync::CancellationToken;
use tracing_mutex::parkinglot::RwLock;

const PATH: &str = "/api/v1/query";
const RESPONSE_BYTES_MAX: usize = 256 << 20;

/// The pause between searches for rules that are due for a [check](Expired::check).
const EXPIRY_INTERVAL: Duration = Duration::from_secs(5);

/// Estimated memory per byte of a response, covering both the text and its decoded form.
const DECODED_BYTES_PER_BYTE: usize = 4;

/// Estimated additional memory per JSON object in a response. Each series has two objects.
const DECODED_BYTES_PER_OBJECT: usize = 384;

/// A `Source` that queries remote servers. It uses one server at a time, and fails over to the next.
pub struct RemoteQuery {
    servers: RwLock<Vec<(String, Arc<Client>)>>,
    preferred: AtomicUsize,
    sends_extensions: AtomicBool,
    partial_results: Counter,
    default_tenant: Tenant,
    quota: Arc<Quota>,
    expired: Expired,
}

/// An instant query.
#[derive(Clone, Copy)]
struct Request<'a> {
    tenant: &'a Tenant,
    expr: &'a str,
    at: Timestamp,
    partial: bool,
    /// The value of `max_source_resolution`, if the server is not to choose.
    resolution: Option<&'a str>,
}

impl<'a> Request<'a> {
    fn new(tenant: &'a Tenant, expr: &'a str, at: Timestamp, partial: bool) -> Self {
        Self {
            tenant,
            expr,
            at,
            partial,
            resolution: None,
        }
    }
}

#[derive(Deserialize)]
struct Response {
    data: Data,
    #[serde(default, deserialize_with = "annotations")]
    warnings: Vec<Warning>,
    #[serde(default, deserialize_with = "annotations")]
    infos: Vec<Warning>,
}

fn annotations<'de, D: serde::Deserializer<'de>>(texts: D) -> Result<Vec<Warning>, D::Error> {
    Ok(Vec::deserialize(texts)?
        .into_iter()
        .map(peer_text::prometheus_annotation)
        .collect())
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
    layout: Option<Layout>,
    #[serde(default)]
    values: Vec<(f64, String)>,
}

/// The outcome of a query on one server.
enum Attempt {
    /// A complete result, or an error that any other server would return too. No further server is tried.
    Final(Result<Response, Failure>),
    /// A partial result. After this or any later variant, the next server is tried. If no server does better, the
    /// earliest of these variants is used.
    Partial(Response),
    Refused(Fault),
    Unavailable(String),
}

impl RemoteQuery {
    /// Creates the source. It resolves the servers' addresses now, and refreshes them in the background until `stop` is
    /// cancelled.
    pub async fn start(
        mut endpoints: Vec<Endpoints>,
        default_tenant: Tenant,
        env: &Env,
        stop: CancellationToken,
    ) -> Arc<Self> {
        let source = Self::new(client::discover(&mut endpoints, PATH).await, default_tenant, env);
        let (this, clock) = (source.clone(), env.clock.clone());
        client::spawn(env, "query-expiry", stop.clone(), async move {
            loop {
                clock.sleep(EXPIRY_INTERVAL).await;
                this.expired.check(&this, clock.now()).await;
            }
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

    /// Creates a source for the server at a base URL. Requests name the default tenant only if `names_default` is set.
    pub(crate) fn of_one((base, client): (String, Arc<Client>), names_default: bool, env: &Env) -> Arc<Self> {
        let unnamed = if names_default {
            Tenant::all()
        } else {
            Tenant::default()
        };
        Self::new(vec![(base + PATH, client)], unnamed, env)
    }

    fn new(servers: Vec<(String, Arc<Client>)>, default_tenant: Tenant, env: &Env) -> Arc<Self> {
        Arc::new(Self {
            servers: RwLock::new(servers),
            preferred: AtomicUsize::new(env.rng.next_u64() as u16 as usize),
            sends_extensions: AtomicBool::new(true),
            partial_results: Counter::default(),
            default_tenant,
            quota: Quota::new(env.memory(), Consumer::Reads, 0),
            expired: Expired::default(),
        })
    }

    async fn query_one(&self, (url, client): &(String, Arc<Client>), request: Request<'_>) -> Attempt {
        let Request {
            tenant,
            expr,
            at,
            partial,
            resolution,
        } = request;
        let time = format!("{:.3}", at as f64 / 1000.0);
        let mut form = vec![("query", expr), ("time", &time)];
        if self.sends_extensions.load(Ordering::Relaxed) {
            let partial = if partial { "true" } else { "false" };
            form.extend([("partial_response", partial), ("histogram_layout", "true")]);
            form.extend(resolution.map(|resolution| ("max_source_resolution", resolution)));
        }
        let lease = self.quota.lease(tenant);
        let tenant = client.tenant_to_name(tenant, &self.default_tenant, url, &Default::default());
        let unavailable = |error: String| Attempt::Unavailable(format!("{url}: {error}"));
        let response = match client
            .post(url, tenant, |request| {
                request.header(querier::usage::RULE_HEADER, "true").form(&form)
            })
            .await
        {
            Ok(response) if response.status() == 200 => response,
            Ok(response) => {
                // A server that reports error kinds never responds to a failed store with 422.
                let has_kind = response.headers().contains_key(KIND_HEADER);
                return match (response.status().as_u16(), client::refusal(response).await) {
                    (400, error) => Attempt::Final(Err(Failure::permanent(error))),
                    (422, error) if has_kind || !peer_text::is_store_failure(&error.text) => Attempt::Refused(error),
                    (_, error) => unavailable(error.text),
                };
            }
            Err(error) => return unavailable(error),
        };
        let response = match receive(response, url, &lease).await {
            Ok(body) => serde_json::from_slice::<Response>(&body),
            Err(Failure::Temporary(error)) => return Attempt::Unavailable(error),
            Err(failure) => return Attempt::Final(Err(failure)),
        };
        let response = match response {
            Ok(response) => response,
            Err(error) => return unavailable(error.to_string()),
        };
        // A server that does not know `partial_response` reports missing data as a warning.
        match response.warnings.iter().find(|warning| warning.is_gap()).cloned() {
            None => Attempt::Final(Ok(response)),
            Some(_) if partial => Attempt::Partial(response),
            Some(warning) => unavailable(warning.text),
        }
    }

    /// Returns the index of the server to try first: the preferred one, unless another has fewer unreachable stores.
    async fn choose(&self, servers: &[(String, Arc<Client>)]) -> usize {
        let preferred = self.preferred.load(Ordering::Relaxed) % servers.len().max(1);
        let lost = async |index: usize| stores::lost(&servers[index].0, &servers[index].1).await;
        let own = match servers.len() {
            0 | 1 => None,
            _ => lost(preferred).await,
        };
        let Some(own @ 1..) = own else { return preferred };
        let others = (0..servers.len()).filter(|index| *index != preferred);
        let others = join_all(others.map(|index| async move { Some((lost(index).await?, index)) })).await;
        let best = others.into_iter().flatten().min().filter(|(lost, _)| *lost < own);
        best.map_or(preferred, |(_, index)| index)
    }

    /// Tries the servers in turn until one returns a complete result or a final error. That server is preferred for
    /// later queries.
    async fn query_any(&self, request: Request<'_>) -> Result<Response, Failure> {
        let servers = self.servers.read().clone();
        let first = self.choose(&servers).await;
        let mut best = Err(Failure::Temporary("no query endpoint is known".to_owned()));
        for index in (first..first + servers.len()).map(|index| index % servers.len()) {
            best = match (self.query_one(&servers[index], request).await, best) {
                (Attempt::Final(outcome), _) => {
                    self.preferred.store(index, Ordering::Relaxed);
                    return outcome;
                }
                (_, Ok(response)) | (Attempt::Partial(response), _) => Ok(response),
                (Attempt::Refused(error), _) | (_, Err(Failure::Permanent(error))) => Err(Failure::permanent(error)),
                (Attempt::Unavailable(error), _) => Err(Failure::Temporary(error)),
            };
        }
        best.inspect(|_| _ = self.partial_results.inc())
    }

    /// Registers the counter of partial results in `registry`.
    #[must_use]
    pub fn with_metrics(self: Arc<Self>, registry: &mut Registry) -> Arc<Self> {
        let help = "Queries to --query whose result a rule used although it may be incomplete";
        registry.register("narthex_rule_partial_results", help, self.partial_results.clone());
        self
    }

    /// Sets whether queries carry parameters that Prometheus's API lacks. By default they do.
    pub fn with_extensions(self: Arc<Self>, is_enabled: bool) -> Arc<Self> {
        self.sends_extensions.store(is_enabled, Ordering::Relaxed);
        self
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
        Box::pin(async move { value(self.query_any(Request::new(tenant, expr, at, partial)).await?.data, at) })
    }

    fn query_exact<'a>(
        &'a self,
        tenant: &'a Tenant,
        expr: &'a str,
        at: Timestamp,
        partial: bool,
    ) -> BoxFuture<'a, Result<Value, Failure>> {
        Box::pin(async move { Ok(self.query_rule(tenant, expr, at, partial, true).await?.0) })
    }

    fn query_rule<'a>(
        &'a self,
        tenant: &'a Tenant,
        expr: &'a str,
        at: Timestamp,
        partial: bool,
        is_stored: bool,
    ) -> BoxFuture<'a, Result<(Value, Vec<Warning>), Failure>> {
        let further = move |expr: String| async move {
            match self.query_any(Request::new(tenant, &expr, at, partial)).await?.data {
                Data::Vector(series) => vector(series, at),
                _ => Err(invalid()),
            }
        };
        Box::pin(async move {
            let Response {
                data,
                mut warnings,
                infos,
            } = self.query_any(Request::new(tenant, expr, at, partial)).await?;
            let value = match data {
                Data::Vector(series) if is_stored => {
                    Value::Vector(layout::complete(expr, vector(series, at)?, further).await?)
                }
                data => value(data, at)?,
            };
            warnings.extend(infos);
            if self.sends_extensions.load(Ordering::Relaxed) {
                warnings.extend(self.expired.warning(tenant, expr, at));
            }
            Ok((value, warnings))
        })
    }
}

/// Reads the body of a response, charging its memory to `lease` as it arrives.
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

fn decode(series: Series, at: Timestamp) -> Option<Decoded> {
    let (value, certainty) = match (series.value, series.histogram) {
        (Some((_, value)), _) => (Point::Float(value.parse().ok()?), Certainty::Reported),
        (_, json) => {
            let (histogram, certainty) = histogram::rebuild(&json?.1, series.layout.as_ref())?;
            (Point::Histogram(Arc::new(histogram)), certainty)
        }
    };
    let labels = Labels::new(series.metric).ok()?;
    Some(Decoded {
        sample: VectorSample { labels, at, value },
        certainty,
    })
}

fn invalid() -> Failure {
    Failure::permanent("the querier returned an invalid result")
}

fn vector(series: Vec<Series>, at: Timestamp) -> Result<Vec<Decoded>, Failure> {
    series
        .into_iter()
        .map(|series| decode(series, at).ok_or_else(invalid))
        .collect()
}

fn value(data: Data, at: Timestamp) -> Result<Value, Failure> {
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
    Ok(match data {
        Data::Vector(series) => Value::Vector(vector(series, at)?.into_iter().map(|decoded| decoded.sample).collect()),
        Data::Matrix(series) => Value::Matrix(
            series
                .into_iter()
                .map(range)
                .collect::<Option<_>>()
                .ok_or_else(invalid)?,
        ),
        Data::Scalar((_, value)) => Value::Scalar {
            at,
            value: value.parse().map_err(|_| invalid())?,
        },
        Data::String((_, text)) => Value::String { at, text },
    })
}
