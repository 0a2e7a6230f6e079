//! Range queries through the proxy: a remote Prometheus API as the backend of the frontend.

use super::{
    Proxy,
    downstream::{Incoming, Outgoing},
};
use crate::{
    frontend::{
        Backend, Cutter, Key, PointKind, RESULT_BYTES_MAX, RangeQuery, Reach, Served, Uncut, Versions, digest, time_of,
    },
    guards::ClaimAccount,
    http::{
        answer::ApiError,
        merged::{self, is_no_store},
        params::Asked,
        query::range_of,
        time::NANOSECONDS,
    },
    service::evaluate::hold_syntax,
};
use ::http::{HeaderMap, Method, StatusCode, header};
use axum::{extract::State, response::Response};
use model::{
    matcher::compiles_quickly,
    quota::{Hold, TRY_AGAIN},
    select::Account,
    time::{TimeRange, Timestamp},
};
use promql::{
    ast::ParserOptions,
    engine::{Claim, Times},
};
use serde::Deserialize;
use serde_json::value::RawValue;
use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

/// A longer form is sent by POST, whatever the client used.
const ADDRESS_BYTES_MAX: usize = 8000;

const VERSIONS_BYTES_MAX: usize = 1 << 20;

/// Parameters that are not part of a cache key.
const TIMES: [&str; 4] = ["start", "end", "step", "timeout"];

/// Memory for each byte of a response while it is cut: the cells, and the positions of a series's points.
const CUT_BYTES_PER_BYTE: usize = 2;

pub(super) async fn serve(State(proxy): State<Arc<Proxy>>, method: Method, asked: Asked) -> Result<Response, ApiError> {
    let headers = |is_shared| {
        let mut headers = proxy.forwarded(&asked.headers, is_shared);
        // Only JSON can be merged, and the form is encoded anew.
        for name in [header::ACCEPT, header::CONTENT_TYPE, header::CONTENT_ENCODING] {
            headers.remove(name);
        }
        headers
    };
    // The downstream decides what is invalid, so such requests are passed on unchanged.
    let given = range_of(&asked)
        .ok()
        .filter(|_| asked.step().is_ok_and(|step| step % NANOSECONDS == 0));
    let (start, end, step_ms) = given.unwrap_or((0, 0, 1));
    let aligned = proxy.frontend.align(start, end, step_ms);
    let mut remote = Remote {
        proxy: &proxy,
        asked: &asked,
        method: if method == Method::POST { method } else { Method::GET },
        headers: headers(true),
        is_accepted: AtomicBool::new(false),
        aligned: (aligned != (start, end)).then_some(TimeRange::new(aligned.0, aligned.1)),
    };
    let query = given.and_then(|_| remote.splittable(aligned, step_ms));
    if query.is_none() {
        remote.headers = headers(false);
    }
    let work = async {
        if let Ok((start, end, step_ms)) = range_of(&asked) {
            proxy.check_span(&asked, Times::Range { start, end, step_ms }).await?;
        }
        let served = match &query {
            Some(query) => proxy.frontend.serve(query, &remote).await,
            None => Served::Whole(remote.query(remote.aligned, 0).await),
        };
        match served {
            Served::Whole(incoming) => Ok(incoming?.into_response()),
            Served::Merged(result) => Ok(merged::respond(&proxy.env, proxy.settings.send_timeout, result)),
        }
    };
    let times = Times::Range { start, end, step_ms };
    let mut running = proxy
        .activity
        .begin(&asked.tenants, asked.first("query"), times, &asked.headers);
    let timeout = asked.timeout().ok().flatten().unwrap_or(Duration::MAX);
    let response = proxy
        .admitted(&asked.tenant, timeout.min(proxy.settings.timeout), work)
        .await?;
    running.read = response.status().is_success().then_some((0, 0));
    Ok(response)
}

struct Remote<'a> {
    proxy: &'a Proxy,
    asked: &'a Asked,
    method: Method,
    headers: HeaderMap,
    /// Whether the downstream has accepted a part of this request.
    is_accepted: AtomicBool,
    /// Start and end, if they differ from those that the client sent.
    aligned: Option<TimeRange>,
}

fn seconds(at: Timestamp) -> String {
    let sign = if at < 0 { "-" } else { "" };
    format!("{sign}{}.{:03}", at.unsigned_abs() / 1000, at.unsigned_abs() % 1000)
}

impl Remote<'_> {
    /// The client's parameters, encoded, without those named.
    fn form(&self, without: &[&str]) -> String {
        let pairs = self
            .asked
            .pairs()
            .iter()
            .filter(|(name, _)| !without.contains(&&**name));
        form_urlencoded::Serializer::new(String::new())
            .extend_pairs(pairs)
            .finish()
    }

    /// All that the downstream gets besides the expression and the times. It may authorize by any of it.
    fn caller(&self) -> Key {
        let mut headers = Vec::from_iter(&self.headers);
        headers.sort_by_key(|(name, _)| name.as_str());
        let parameters = self.form(&[&TIMES[..], &["query"]].concat());
        let mut parts = vec![self.proxy.downstream.url.as_bytes(), parameters.as_bytes()];
        parts.extend(
            headers
                .iter()
                .flat_map(|(name, value)| [name.as_str().as_bytes(), value.as_bytes()]),
        );
        digest(&parts)
    }

    fn splittable(&self, (start, end): (Timestamp, Timestamp), step_ms: i64) -> Option<RangeQuery> {
        let (asked, text) = (self.asked, self.asked.first("query"));
        // These describe one evaluation, or cut its result.
        let is_whole_only = |(name, value): &(String, String)| {
            ["stats", "limit", "analyze", "explain", "trace"].contains(&&**name)
                && !["", "0", "false"].contains(&&**value)
        };
        if is_no_store(&asked.headers)
            || asked.pairs().iter().any(is_whole_only)
            || !compiles_quickly(text)
            || asked.limits.counts_data()
        {
            return None;
        }
        let _syntax = hold_syntax(text).ok()?;
        let lookback_ms = asked.lookback().ok()?;
        let lookback_ms = lookback_ms.unwrap_or(self.proxy.settings.lookback.as_millis() as i64);
        let expr = promql::parse::parse(text, ParserOptions::ALL).ok()?;
        Some(RangeQuery {
            identity: format!("{:?} {}", self.caller(), self.form(&TIMES)).into_bytes(),
            start,
            end,
            step_ms,
            reach: Reach::of(&expr, step_ms, lookback_ms)?,
            samples_max: u64::MAX,
        })
    }

    async fn query(&self, steps: Option<TimeRange>, buffer_bytes: usize) -> Result<Incoming, ApiError> {
        let form = match steps {
            Some(TimeRange { min, max }) => {
                format!(
                    "{}&start={}&end={}",
                    self.form(&["start", "end"]),
                    seconds(min),
                    seconds(max)
                )
            }
            None => self.form(&[]),
        };
        self.send(form, true, buffer_bytes).await
    }

    /// Sends a range query, and notes whether the downstream accepted the caller.
    async fn send(&self, form: String, retry: bool, buffer_bytes: usize) -> Result<Incoming, ApiError> {
        let method = if form.len() > ADDRESS_BYTES_MAX {
            Method::POST
        } else {
            self.method.clone()
        };
        let request = Outgoing::form(method, "/api/v1/query_range", form, self.headers.clone());
        let sent_at = self.proxy.env.clock.monotonic();
        let response = self.proxy.send(&request, retry, buffer_bytes).await?;
        match response.status() {
            StatusCode::OK => {
                self.is_accepted.store(true, Relaxed);
                self.proxy.accepted.record(self.caller(), sent_at);
            }
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => self.proxy.accepted.forget(&self.caller()),
            _ => {}
        }
        Ok(response)
    }
}

#[derive(Deserialize)]
struct Envelope<D> {
    data: D,
    #[serde(default)]
    warnings: Vec<String>,
    #[serde(default)]
    infos: Vec<String>,
    /// VictoriaMetrics.
    #[serde(default, rename = "isPartial")]
    is_partial: bool,
}

#[derive(Deserialize)]
struct Matrix<'a> {
    #[serde(rename = "resultType")]
    kind: &'a str,
    /// Each series is parsed when its turn comes, which bounds the memory.
    #[serde(borrow)]
    result: Vec<&'a RawValue>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Series<'a> {
    #[serde(borrow)]
    metric: &'a RawValue,
    #[serde(borrow, default)]
    values: Vec<&'a RawValue>,
    #[serde(borrow, default)]
    histograms: Vec<&'a RawValue>,
}

fn cut_matrix(body: &[u8], cutter: &mut Cutter) -> Option<()> {
    let envelope: Envelope<Matrix<'_>> = serde_json::from_slice(body).ok()?;
    if envelope.data.kind != "matrix" || envelope.is_partial || !envelope.warnings.is_empty() {
        return None;
    }
    cutter.infos = envelope.infos;
    for series in envelope.data.result {
        let series: Series<'_> = serde_json::from_str(series.get()).ok()?;
        for (kind, points) in [
            (PointKind::Float, series.values),
            (PointKind::Histogram, series.histograms),
        ] {
            for point in points.into_iter().map(|point| point.get().as_bytes()) {
                cutter.point(kind, time_of(point.strip_prefix(b"[")?)?, point)?;
            }
        }
        cutter.series(series.metric.get().as_bytes())?;
    }
    Some(())
}

/// Whether a response says that the downstream has too much to do at once.
fn is_overload(status: StatusCode, body: &[u8]) -> bool {
    let says = |text: &str| body.windows(text.len()).any(|window| window == text.as_bytes());
    status == StatusCode::TOO_MANY_REQUESTS || (status == StatusCode::SERVICE_UNAVAILABLE && says(TRY_AGAIN))
}

impl Backend for Remote<'_> {
    type Response = Result<Incoming, ApiError>;

    async fn versions(&self, steps: &[TimeRange]) -> Versions {
        let (proxy, foreign) = (self.proxy, || Versions::Foreign(vec![String::new(); steps.len()]));
        if proxy.foreign.holds(&self.caller(), proxy.env.clock.monotonic()) {
            return foreign();
        }
        let mut form = self.form(&["start", "end", "steps[]"]);
        form.extend(
            steps
                .iter()
                .map(|steps| format!("&steps[]={},{}", steps.min, steps.max)),
        );
        let request = Outgoing::form(Method::POST, "/api/v1/query_versions", form, self.headers.clone());
        let Ok(Incoming::Buffered(parts, body)) = proxy.send(&request, false, VERSIONS_BYTES_MAX).await else {
            return Versions::Unavailable;
        };
        let is_unknown_route = match parts.status.as_u16() {
            200 => return serde_json::from_slice(&body).map_or(Versions::Unavailable, |reply: Envelope<_>| reply.data),
            // VictoriaMetrics's status for an unknown path; Narthex's errors are JSON.
            400 => !body.starts_with(b"{") && body.windows(16).any(|text| text == b"unsupported path"),
            404 | 405 | 501 => true,
            _ => false,
        };
        if !is_unknown_route {
            return Versions::Unavailable;
        }
        proxy.foreign.record(self.caller(), proxy.env.clock.monotonic());
        foreign()
    }

    async fn evaluate(&self, steps: Option<TimeRange>) -> Self::Response {
        self.query(steps.or(self.aligned), RESULT_BYTES_MAX).await
    }

    fn cut(&self, response: &Self::Response, cutter: &mut Cutter) -> Result<(), Uncut> {
        match response {
            Ok(Incoming::Buffered(parts, body)) if is_overload(parts.status, body) => Err(Uncut::Refused),
            Ok(Incoming::Buffered(parts, _)) if parts.status != StatusCode::OK => Err(Uncut::Error),
            Ok(Incoming::Buffered(parts, body)) if !is_no_store(&parts.headers) => {
                let _hold = Hold::of(CUT_BYTES_PER_BYTE * body.len()).map_err(|_| Uncut::Refused)?;
                cut_matrix(body, cutter).ok_or(Uncut::Unmergeable)
            }
            Ok(_) => Err(Uncut::Unmergeable),
            Err(_) => Err(Uncut::Error),
        }
    }

    async fn may_share(&self) -> bool {
        let (proxy, is_accepted) = (self.proxy, || self.is_accepted.load(Relaxed));
        if is_accepted() || proxy.accepted.holds(&self.caller(), proxy.env.clock.monotonic()) {
            return true;
        }
        // A query that reads nothing. After a failure the client's own query is sent, and gets the error.
        let kept = self.form(&["query", "start", "end"]);
        let at = seconds(range_of(self.asked).map_or(0, |(_, end, _)| end));
        let probe = format!("query=vector%281%29&start={at}&end={at}&{kept}");
        self.send(probe, false, VERSIONS_BYTES_MAX).await.is_ok() && is_accepted()
    }

    fn account(&self) -> Option<Arc<dyn Account>> {
        Some(Arc::new(ClaimAccount::new(Claim::new(Vec::new()))))
    }
}
