//! Range queries through the proxy: a remote Prometheus API as the backend of the frontend.

use super::{
    Proxy,
    downstream::{Buffer, Incoming, Outgoing},
};
use crate::{
    frontend::{
        Backend, CELLS_PARAMETER, CONFIRMING, Cut, Cutter, Key, PointKind, RESULT_BYTES_MAX, RangeQuery, Reach, Read,
        Served, Uncut, VERSIONS_MEMBER, Versions, digest, time_of,
    },
    guards::ClaimAccount,
    http::{
        answer::{ApiError, ApiResult, received_error},
        merged::{self, is_no_store},
        params::ApiRequest,
        query::range_of,
        time::NANOSECONDS,
    },
    service::evaluate::hold_syntax,
};
use ::http::{HeaderMap, Method, StatusCode, header, response::Parts};
use axum::{extract::State, response::Response};
use bytes::Bytes;
use model::{
    error::peer_text,
    matcher::compiles_quickly,
    quota::Hold,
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

/// Maximum length of the parameters in a GET URL. Longer ones are sent by POST, whichever method the client used.
const ADDRESS_BYTES_MAX: usize = 8000;

const VERSIONS_BYTES_MAX: usize = 1 << 20;

/// How many bytes at the end of a response are searched for the data versions. Enough for `CELLS_MAX` cells.
const MEMBER_BYTES_MAX: usize = 8 << 10;

/// Parameters that are left out of a query's identity in cache keys. The frontend adds the parsed step and each cell's
/// times itself.
const TIMES: [&str; 4] = ["start", "end", "step", "timeout"];

/// Estimated memory per byte of a response while it is cut into cells, covering the cells and the positions of one
/// series' points.
const CUT_BYTES_PER_BYTE: usize = 2;

pub(super) async fn serve(State(proxy): State<Arc<Proxy>>, method: Method, request: ApiRequest) -> ApiResult<Response> {
    let headers = |is_shared| {
        let mut headers = proxy.forwarded(&request.headers, is_shared);
        // Drop these headers, because only JSON responses can be merged and the form is encoded anew.
        for name in [header::ACCEPT, header::CONTENT_TYPE, header::CONTENT_ENCODING] {
            headers.remove(name);
        }
        headers
    };
    // Pass on unchanged a request whose times cannot be parsed or whose step is not whole milliseconds. The downstream
    // decides whether it is valid.
    let given = range_of(&request)
        .ok()
        .filter(|_| request.step().is_ok_and(|step| step % NANOSECONDS == 0));
    let (start, end, step_ms) = given.unwrap_or((0, 0, 1));
    let aligned = proxy.frontend.align(start, end, step_ms);
    let mut remote = Remote {
        proxy: &proxy,
        request: &request,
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
        if let Ok((start, end, step_ms)) = range_of(&request) {
            proxy.check_span(&request, Times::Range { start, end, step_ms }).await?;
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
        .begin(&request.tenants, request.first("query"), times, &request.headers);
    let timeout = request.timeout().ok().flatten().unwrap_or(Duration::MAX);
    let response = proxy
        .admitted(&request, timeout.min(proxy.settings.timeout), work)
        .await?;
    running.read = response.status().is_success().then_some((0, 0));
    Ok(response)
}

struct Remote<'a> {
    proxy: &'a Proxy,
    request: &'a ApiRequest,
    method: Method,
    headers: HeaderMap,
    /// Whether the downstream has accepted a part of this request.
    is_accepted: AtomicBool,
    /// The query's start and end after alignment to the step, if they differ from those that the client sent.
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
            .request
            .pairs()
            .iter()
            .filter(|(name, _)| !without.contains(&&**name));
        form_urlencoded::Serializer::new(String::new())
            .extend_pairs(pairs)
            .finish()
    }

    /// Identifies the caller by a digest of everything sent downstream except the expression and times, since the
    /// downstream may authorize by any of it.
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
        let (request, text) = (self.request, self.request.first("query"));
        // These parameters describe a single evaluation or truncate its result, so they prevent splitting.
        let is_whole_only = |(name, value): &(String, String)| {
            ["stats", "limit", "analyze", "explain", "trace", CELLS_PARAMETER].contains(&&**name)
                && !["", "0", "false"].contains(&&**value)
        };
        if is_no_store(&request.headers)
            || request.pairs().iter().any(is_whole_only)
            || !compiles_quickly(text)
            || request.limits.counts_data()
        {
            return None;
        }
        let _syntax = hold_syntax(text).ok()?;
        let lookback_ms = request.lookback().ok()?;
        let lookback_ms = lookback_ms.unwrap_or(self.proxy.settings.lookback.as_millis() as i64);
        let expr = promql::parse::parse(text, ParserOptions::ALL).ok()?;
        Some(RangeQuery {
            identity: format!("{:?} {}", self.caller(), self.form(&TIMES)).into_bytes(),
            start,
            end,
            step_ms,
            reach: Reach::of(&expr, step_ms, lookback_ms)?,
            samples_max: u64::MAX,
            is_limited: false,
        })
    }

    async fn query(&self, steps: Option<TimeRange>, buffer_bytes: usize) -> ApiResult<Incoming> {
        self.send(self.form_for(steps), true, buffer_bytes).await
    }

    fn form_for(&self, steps: Option<TimeRange>) -> String {
        match steps {
            Some(TimeRange { min, max }) => {
                format!(
                    "{}&start={}&end={}",
                    self.form(&["start", "end"]),
                    seconds(min),
                    seconds(max)
                )
            }
            None => self.form(&[]),
        }
    }

    /// Whether the downstream is known not to report data versions.
    fn is_foreign(&self) -> bool {
        let (proxy, now) = (self.proxy, self.proxy.env.clock.monotonic());
        proxy.foreign.holds(&self.caller(), now) && !proxy.native.holds(&self.downstream(), now)
    }

    fn downstream(&self) -> Key {
        digest(&[self.proxy.downstream.url.as_bytes()])
    }

    /// Requests the data versions from the downstream. If the request fails or gets a server error, the query is not
    /// split, since the downstream has not confirmed that it may be.
    async fn request_versions(&self, steps: &[TimeRange]) -> Versions {
        let (proxy, mut form) = (self.proxy, self.form(&["start", "end", "steps[]"]));
        form.extend(
            steps
                .iter()
                .map(|steps| format!("&steps[]={},{}", steps.min, steps.max)),
        );
        let request = Outgoing::form(Method::POST, "/api/v1/query_versions", form, self.headers.clone());
        let response = proxy.send(&request, false, VERSIONS_BYTES_MAX).await;
        let now = proxy.env.clock.monotonic();
        let is_native = proxy.native.holds(&self.downstream(), now);
        let Ok(Incoming::Buffered(parts, body)) = response else {
            return Versions::Unsplittable;
        };
        let is_unknown_route = match parts.status.as_u16() {
            200 => match serde_json::from_slice::<Envelope<Versions>>(&body) {
                Ok(reply) => {
                    proxy.native.record(self.downstream(), now);
                    return reply.data;
                }
                Err(_) => false,
            },
            400 => peer_text::is_unknown_route(&body),
            404 | 405 | 501 => true,
            _ => false,
        };
        match is_unknown_route {
            _ if is_native || parts.status.is_server_error() && !is_unknown_route => Versions::Unsplittable,
            true => Versions::Foreign(vec![String::new(); steps.len()]),
            false => Versions::Unavailable,
        }
    }

    /// Sends a range query, and notes whether the downstream accepted the caller.
    async fn send(&self, form: String, retry: bool, buffer_bytes: usize) -> ApiResult<Incoming> {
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
    /// VictoriaMetrics's flag for a partial response.
    #[serde(default, rename = "isPartial")]
    is_partial: bool,
}

#[derive(Deserialize)]
struct Matrix<'a> {
    #[serde(rename = "resultType")]
    kind: &'a str,
    /// The series as unparsed JSON. Each is parsed only when it is needed, which bounds the memory.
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
    cutter.infos = envelope
        .infos
        .into_iter()
        .map(peer_text::prometheus_annotation)
        .collect();
    for series in envelope.data.result {
        let series: Series<'_> = serde_json::from_str(series.get()).ok()?;
        for (kind, points) in [
            (PointKind::Float, series.values),
            (PointKind::Histogram, series.histograms),
        ] {
            for point in points.into_iter().map(|point| point.get().as_bytes()) {
                cutter.points(kind, time_of(point.strip_prefix(b"[")?)?, point, 1)?;
            }
        }
        cutter.series(series.metric.get().as_bytes())?;
    }
    Some(())
}

/// Removes the JSON member with the data versions from the end of a response body, and returns those versions.
fn take_versions(body: &mut Bytes) -> Option<Read> {
    let tail = body.len().saturating_sub(MEMBER_BYTES_MAX);
    let mut windows = body[tail..].windows(VERSIONS_MEMBER.len());
    let start = tail + windows.rposition(|window| window == VERSIONS_MEMBER.as_bytes())?;
    let list = body[start + VERSIONS_MEMBER.len()..]
        .trim_ascii_end()
        .strip_suffix(b"}")?;
    let read = serde_json::from_slice(list).ok()?;
    let hold = Hold::of(start).ok()?;
    *body = Bytes::from_owner(Buffer {
        bytes: [&body[..start], b"}"].concat(),
        hold,
    });
    Some(read)
}

/// Whether a response says that the downstream has too much to do at once.
fn is_overload(response: &Parts, body: &[u8]) -> bool {
    match response.status {
        StatusCode::SERVICE_UNAVAILABLE => received_error(&response.headers, body).kind.is_overload(),
        status => status == StatusCode::TOO_MANY_REQUESTS,
    }
}

impl Backend for Remote<'_> {
    type Response = Result<Incoming, ApiError>;

    async fn versions(&self, steps: &[TimeRange]) -> Versions {
        match self.is_foreign() {
            true => Versions::Foreign(vec![String::new(); steps.len()]),
            false => self.request_versions(steps).await,
        }
    }

    /// Evaluates `steps` downstream, and takes the data versions from the same response. Behind a load balancer, a
    /// separate request for versions could reach a querier that has read different data.
    async fn evaluate_cells(
        &self,
        steps: Option<TimeRange>,
        cells: &[TimeRange],
        before: &[String],
    ) -> (Self::Response, Read) {
        let is_foreign = before.iter().all(String::is_empty);
        if is_foreign && self.is_foreign() {
            return (self.evaluate(steps).await, vec![Some(String::new()); cells.len()]);
        }
        let step_ms = range_of(self.request).map_or(0, |(_, _, step_ms)| step_ms);
        let (first, width) = (cells[0].min, cells[0].max - cells[0].min + step_ms);
        let form = format!(
            "{}&{CELLS_PARAMETER}={first},{width},{}",
            self.form_for(steps.or(self.aligned)),
            cells.len()
        );
        let mut response = self.send(form, true, RESULT_BYTES_MAX).await;
        let read = match &mut response {
            Ok(Incoming::Buffered(parts, body)) if parts.status == StatusCode::OK => take_versions(body),
            _ => Some(Read::new()),
        };
        let read = match read {
            Some(read) if !is_foreign => read,
            _ if before.iter().any(|version| version.starts_with(CONFIRMING)) => Read::new(),
            Some(read) if read.is_empty() => read,
            // The response has no data versions (it is from another kind of server), so request
            // them separately. If the versions route is unknown even right after a successful query, remember that the
            // downstream lacks it.
            _ => {
                let read = self.request_versions(cells).await.unchanged(before);
                if is_foreign && read.iter().all(Option::is_some) {
                    self.proxy
                        .foreign
                        .record(self.caller(), self.proxy.env.clock.monotonic());
                }
                read
            }
        };
        (response, read.into_iter().take(cells.len()).collect())
    }

    async fn evaluate(&self, steps: Option<TimeRange>) -> Self::Response {
        self.query(steps.or(self.aligned), RESULT_BYTES_MAX).await
    }

    async fn cut(&self, response: Self::Response, mut cutter: Cutter) -> (Self::Response, Cut) {
        let cut = match &response {
            Ok(Incoming::Buffered(parts, body))
                if parts.status == StatusCode::UNPROCESSABLE_ENTITY || is_overload(parts, body) =>
            {
                Err(Uncut::Refused)
            }
            Ok(Incoming::Buffered(parts, _)) if parts.status != StatusCode::OK => Err(Uncut::Error),
            Ok(Incoming::Buffered(parts, body)) if !is_no_store(&parts.headers) => {
                let hold = Hold::of(CUT_BYTES_PER_BYTE * body.len()).map_err(|_| Uncut::Refused);
                hold.and_then(|_hold| cut_matrix(body, &mut cutter).ok_or(Uncut::Unmergeable))
            }
            Ok(_) => Err(Uncut::Unmergeable),
            Err(_) => Err(Uncut::Error),
        };
        (response, cut.and_then(|()| cutter.into_cut()))
    }

    async fn may_share(&self) -> bool {
        let (proxy, is_accepted) = (self.proxy, || self.is_accepted.load(Relaxed));
        if is_accepted() || proxy.accepted.holds(&self.caller(), proxy.env.clock.monotonic()) {
            return true;
        }
        // Check the caller's credentials with a query that reads nothing. If the check fails, the client's own query is
        // sent downstream and gets the error.
        let kept = self.form(&["query", "start", "end"]);
        let at = seconds(range_of(self.request).map_or(0, |(_, end, _)| end));
        let probe = format!("query=vector%281%29&start={at}&end={at}&{kept}");
        self.send(probe, false, VERSIONS_BYTES_MAX).await.is_ok() && is_accepted()
    }

    fn account(&self) -> Option<Arc<dyn Account>> {
        Some(Arc::new(ClaimAccount::new(Claim::new(Vec::new()))))
    }
}
