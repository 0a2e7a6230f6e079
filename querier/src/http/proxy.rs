//! `narthex query-frontend`: the frontend as a proxy in front of any Prometheus API.
//!
//! Range queries are split and cached. The other routes of the API are passed on with retries, and queries and look-ups
//! wait in a queue that is fair between tenants.

mod callers;
mod target;
mod downstream;
mod range;

pub use downstream::Transport;

use super::{
    admit::{Admission, admit},
    answer::{ApiError, ApiResult},
    catalogue::{CALLS, Call},
    layers, mount,
    params::{ApiRequest, DefaultRange, FORM_BYTES_MAX, WholeQuery, receive},
    stream::{self, Aborted},
};
use crate::{
    access::SELECTOR_HEADER,
    activity::Activity,
    frontend::Frontend,
    limits::{Limits, Purpose, ReadLimits},
    metrics::Metrics,
    service::{
        NotFinished, Origins,
        evaluate::{EvaluateError, hold_syntax},
        gate::{Gate, Permit},
        unless,
    },
    settings::QuerierSettings,
    usage::RULE_HEADER,
};
use ::http::{HeaderName, HeaderValue, Method, StatusCode};
use axum::{
    Router,
    body::Body,
    extract::{Request, State},
    middleware,
    response::{IntoResponse as _, Response},
    routing::any,
};
use callers::Recent;
use downstream::Outgoing;
use futures::StreamExt as _;
use model::{
    env::Env,
    error::ErrorKind,
    memory::Consumer,
    quota::{self, Quota},
};
use prometheus_client::{metrics::counter::Counter, registry::Registry};
use promql::engine::{Engine, EngineOptions, Query, QueryError, Times};
use std::{sync::Arc, time::Duration};

/// How long a caller may get cached results after the downstream server last accepted one of its range queries.
const ACCEPTED_PERIOD: Duration = Duration::from_secs(3);

/// How long to wait before requesting data versions again from a downstream server that does not report them.
const FOREIGN_PERIOD: Duration = Duration::from_secs(60);

/// For this long after a downstream server has reported data versions, a 404 from its versions route is treated as a
/// failure rather than as lack of support.
const NATIVE_PERIOD: Duration = Duration::from_secs(600);

/// The downstream server and how it is called.
pub struct Downstream {
    /// The downstream's URL without credentials. It is part of cache keys.
    pub url: String,
    /// Sends the requests.
    pub transport: Transport,
    /// The number of times that a failed read is retried.
    pub retries: usize,
    /// Headers to pass on besides the standard ones. They are part of cache keys.
    pub forward_headers: Vec<HeaderName>,
}

struct Proxy {
    env: Env,
    settings: QuerierSettings,
    downstream: Downstream,
    frontend: Frontend,
    gate: Gate,
    /// Rules have slots of their own, as in a querier.
    rules: Gate,
    activity: Arc<Activity>,
    retries: Counter,
    /// Callers whose range queries the downstream accepted.
    accepted: Recent,
    /// The callers for whom the downstream server does not report data versions.
    foreign: Recent,
    /// Contains the digest of the downstream URL while the downstream is known to report data versions.
    native: Recent,
}

/// Returns the proxy's routes for the query API. It uses only the `settings` for queues, timeouts, lookback, slow
/// queries and CORS.
pub fn routes(
    env: Env,
    settings: QuerierSettings,
    frontend: Frontend,
    downstream: Downstream,
    registry: &mut Registry,
) -> Router {
    let limits = ReadLimits::of_memory(Quota::new(env.memory(), Consumer::Reads, 0));
    routes_within(limits, env, settings, frontend, downstream, registry)
}

/// Like [`routes`], with a memory quota and the tenants' limits.
pub fn routes_within(
    limits: ReadLimits,
    env: Env,
    settings: QuerierSettings,
    frontend: Frontend,
    downstream: Downstream,
    registry: &mut Registry,
) -> Router {
    let admission = Arc::new(Admission {
        env: env.clone(),
        limits,
        send_timeout: settings.send_timeout,
    });
    let (metrics, retries) = (Metrics::new(registry), Counter::default());
    let help = "Requests to the downstream server that were repeated";
    registry.register("narthex_frontend_retries", help, retries.clone());
    let origins = Origins::of(&settings);
    let proxy = Arc::new(Proxy {
        gate: Gate::new("query", settings.bounds(settings.queries_max), &metrics),
        rules: Gate::new("rule", settings.rule_bounds(), &metrics),
        activity: Activity::new(env.clone(), settings.slow_query),
        accepted: Recent::new(ACCEPTED_PERIOD),
        foreign: Recent::new(FOREIGN_PERIOD),
        native: Recent::new(NATIVE_PERIOD),
        env,
        settings,
        downstream,
        frontend,
        retries,
    });
    let route = |router: Router, call: &'static Call| {
        let handler = match call.path {
            "/api/v1/query_range" => any(range::serve),
            _ => any(pass_on),
        };
        let state = (proxy.env.clone(), metrics.clone(), call);
        let observe = middleware::from_fn_with_state(state, layers::observe);
        let admit = middleware::from_fn_with_state((admission.clone(), call), admit);
        router.route(call.path, handler.layer(admit).layer(observe).with_state(proxy.clone()))
    };
    mount(CALLS.iter().fold(Router::new(), route), origins)
}

impl Proxy {
    /// Runs `work` within `timeout`, in a slot of the tenant's queue that is held until the response is sent.
    async fn admitted(
        &self,
        request: &ApiRequest,
        timeout: Duration,
        work: impl Future<Output = Result<Response, ApiError>>,
    ) -> ApiResult<Response> {
        let gate = match request.limits.purpose {
            Purpose::Query => &self.gate,
            Purpose::Rule => &self.rules,
        };
        let admitted = async {
            let permit = gate.enter(&request.tenant).await?;
            let response = work.await?;
            Ok(response.map(|body| self.holding(permit, body)))
        };
        let result = unless(admitted, self.env.clock.sleep(timeout)).await;
        result.ok_or(NotFinished::InExecution)?
    }

    /// Fails if a PromQL query covers more time than its tenant may read.
    async fn check_span(&self, api_request: &ApiRequest, times: Times) -> ApiResult<()> {
        if api_request.limits.values.range_max.is_none() {
            return Ok(());
        }
        let query = Query {
            text: api_request.first("query").to_owned(),
            times,
            lookback_ms: api_request.lookback().ok().flatten(),
            samples_max: None,
            use_start_timestamps: None,
            stats_by_step: false,
        };
        let _syntax = hold_syntax(&query.text)?;
        let mut options = EngineOptions::everything();
        options.lookback_ms = self.settings.lookback.as_millis() as i64;
        let span = move || Engine::new(options).prepare(&query).map(|prepared| prepared.span_ms());
        let span_ms = match quota::offload(&*self.env.spawn, "parse", span).await {
            Some(Ok(span_ms)) => Some(span_ms),
            Some(Err(error)) if is_too_large(&error) => return Err(EvaluateError::Query(error).into()),
            _ => None,
        };
        // If the query does not parse here, use the span of its steps: the downstream may support a larger language.
        let of_steps = match times {
            Times::Range { start, end, .. } => end.saturating_sub(start),
            Times::Instant(_) => 0,
        };
        Ok(api_request.limits.check_span(span_ms.unwrap_or(of_steps))?)
    }

    /// Wraps `body` so that it holds `permit` until it is sent. The send timeout frees the slot if either side stalls.
    fn holding(&self, permit: Permit, body: Body) -> Body {
        stream::body_within(&self.env, self.settings.send_timeout, async move |pieces| {
            let (_permit, mut chunks) = (permit, body.into_data_stream());
            while let Some(chunk) = chunks.next().await {
                let chunk = chunk.map_err(|error| Aborted::Failed(error.to_string()))?;
                pieces.send(chunk.into()).await?;
            }
            Ok(())
        })
    }
}

async fn pass_on(State(proxy): State<Arc<Proxy>>, request: Request) -> ApiResult<Response> {
    let (parts, body) = request.into_parts();
    let call = parts.extensions.get::<&'static Call>().copied();
    let body = receive(body, FORM_BYTES_MAX, |error| ApiError::bad_data(error)).await?;
    let route = call.ok_or_else(|| ApiError::bad_data("unknown route"))?.path;
    let path = target::path(route, parts.uri.path())?;
    let mut outgoing = Outgoing {
        method: parts.method.clone(),
        target: parts
            .uri
            .query()
            .map_or_else(|| path.clone(), |query| format!("{path}?{query}")),
        headers: proxy.forwarded(&parts.headers, false),
        body: body.clone(),
    };
    // Access control has checked that the caller may send this header.
    if matches!(parts.extensions.get(), Some(Purpose::Rule)) {
        outgoing.headers.insert(RULE_HEADER, HeaderValue::from_static("true"));
    }
    // Send a query string that is too long for the HTTP library as a form body.
    if let Some(WholeQuery(query)) = parts.extensions.get() {
        outgoing = Outgoing::form(Method::POST, &path, query.to_string(), outgoing.headers);
    }
    let is_admin = call.is_some_and(|call| call.tag == "admin");
    // Only its response tells whether the downstream enforces selectors, which is too late for a deletion.
    if is_admin && parts.headers.contains_key(SELECTOR_HEADER) {
        let text = "a credential with a selector cannot delete through a query frontend; call a receiver";
        return Ok((StatusCode::FORBIDDEN, ApiError::bad_data(text)).into_response());
    }
    let is_limited = parts
        .extensions
        .get::<Limits>()
        .is_some_and(|limits| limits.values.range_max.is_some());
    let has_default = call.is_some_and(Call::is_label_lookup) && parts.extensions.get::<DefaultRange>().is_some();
    let mut warning = None;
    if has_default || is_limited && call.is_some_and(|call| call.names("start")) {
        let api_request = ApiRequest::with_body(parts.clone(), body.clone()).await?;
        let range;
        (range, warning) = api_request.range()?;
        // An empty `start` would override the narrowed one that is added below, so reject it as an unbounded range.
        if warning.is_some() && api_request.all("start").next().is_some() {
            api_request.limits.check_span(i64::MAX)?;
        }
        for bound in api_request.defaulted_bounds(warning.as_ref().map(|_| range)) {
            outgoing
                .target
                .push(if outgoing.target.contains('?') { '&' } else { '?' });
            outgoing.target.push_str(&bound);
        }
    }
    let send = async {
        Ok(match &warning {
            Some(warning) => proxy.send(&outgoing, true, usize::MAX).await?.warned(&warning.text),
            None => proxy.send(&outgoing, !is_admin, 0).await?.into_response(),
        })
    };
    let timeout = proxy.settings.timeout;
    // Status and administration must work while the queue is full.
    if is_admin
        || parts.uri.path().starts_with("/api/v1/notifications")
        || call.is_some_and(|call| call.tag == "status")
    {
        return unless(send, proxy.env.clock.sleep(timeout))
            .await
            .ok_or(NotFinished::InExecution)?;
    }
    let mut api_request = ApiRequest::new(parts.clone(), &[])?;
    if is_limited || !api_request.limits.values.blocked.is_empty() {
        api_request = ApiRequest::with_body(parts.clone(), body).await?;
    }
    let checked = async {
        if is_limited && route == "/api/v1/query" {
            let at = api_request.time_or("time", proxy.env.clock.now())?;
            proxy.check_span(&api_request, Times::Instant(at)).await?;
        }
        send.await
    };
    proxy.admitted(&api_request, timeout, checked).await
}

/// Returns whether a query failed to parse because of this process's depth or memory limits, so it may still be valid
/// PromQL.
fn is_too_large(error: &QueryError) -> bool {
    match error {
        QueryError::Parse(fault) => fault.kind == ErrorKind::TooDeep,
        _ => matches!(error, QueryError::PoolExhausted(_) | QueryError::Select(_)),
    }
}
