//! Counts and times the gRPC calls that this process serves.

use axum::{
    body::{Body, Bytes},
    extract::{Request, State},
    middleware::{self, Next},
    response::Response,
};
use http::HeaderMap;
use hyper::body::{Body as HttpBody, Frame, SizeHint};
use model::env::{Clock, Env};
use prometheus_client::{
    metrics::{counter::Counter, family::Family, histogram::Histogram},
    registry::Registry,
};
use proto::{grpc::Routes, thanos::QueueTimer};
use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

/// A gRPC service name, a method name, and the method's type, such as `unary`.
pub(super) type Method = (&'static str, &'static str, &'static str);

/// The methods that are measured. Replication and consensus have their own metrics. Unknown paths are left out because
/// clients could choose arbitrary label values.
pub(super) const METHODS: [Method; 13] = [
    ("thanos.Store", "Series", "server_stream"),
    ("thanos.Store", "LabelNames", "unary"),
    ("thanos.Store", "LabelValues", "unary"),
    ("thanos.info.Info", "Info", "unary"),
    ("thanos.Exemplars", "Exemplars", "server_stream"),
    ("thanos.Metadata", "MetricMetadata", "server_stream"),
    ("thanos.Rules", "Rules", "server_stream"),
    ("thanos.Targets", "Targets", "server_stream"),
    ("thanos.Query", "Query", "server_stream"),
    ("thanos.Query", "QueryRange", "server_stream"),
    ("thanos.WriteableStore", "RemoteWrite", "unary"),
    ("narthex.v1.Reads", "Session", "bidi_stream"),
    (
        "opentelemetry.proto.collector.metrics.v1.MetricsService",
        "Export",
        "unary",
    ),
];

/// The names of the status codes, by number.
const CODES: [&str; 17] = [
    "OK",
    "Canceled",
    "Unknown",
    "InvalidArgument",
    "DeadlineExceeded",
    "NotFound",
    "AlreadyExists",
    "PermissionDenied",
    "ResourceExhausted",
    "FailedPrecondition",
    "Aborted",
    "OutOfRange",
    "Unimplemented",
    "Internal",
    "Unavailable",
    "DataLoss",
    "Unauthenticated",
];

type Label = (&'static str, &'static str);

/// The metrics of a gRPC listener.
pub(crate) struct GrpcMetrics {
    clock: Arc<dyn Clock>,
    requests: Family<[Label; 3], Counter>,
    durations: Family<[Label; 2], Histogram, fn() -> Histogram>,
    queue_timer: QueueTimer,
}

fn histogram() -> Histogram {
    Histogram::new([0.005, 0.025, 0.1, 0.5, 1.0, 2.0, 5.0, 10.0, 30.0, 120.0])
}

/// Records the time from its creation until it is dropped in a histogram.
struct Stopwatch {
    clock: Arc<dyn Clock>,
    started: Duration,
    histogram: Histogram,
}

impl Stopwatch {
    fn start(clock: &Arc<dyn Clock>, histogram: Histogram) -> Self {
        Self {
            clock: Arc::clone(clock),
            started: clock.monotonic(),
            histogram,
        }
    }
}

impl Drop for Stopwatch {
    fn drop(&mut self) {
        let elapsed = self.clock.monotonic().saturating_sub(self.started);
        self.histogram.observe(elapsed.as_secs_f64());
    }
}

impl GrpcMetrics {
    pub(crate) fn register(registry: &mut Registry, env: &Env) -> Arc<Self> {
        let (waits, clock) = (histogram(), Arc::clone(&env.clock));
        let help = "Time that StoreAPI reads waited for a slot of --store.concurrency";
        registry.register("narthex_grpc_queue_duration_seconds", help, waits.clone());
        let this = Self {
            clock: Arc::clone(&clock),
            requests: Family::default(),
            durations: Family::new_with_constructor(histogram),
            queue_timer: QueueTimer::new(move || Stopwatch::start(&clock, waits.clone())),
        };
        let help = "StoreAPI, Thanos write and OTLP calls that have ended, by method and status code";
        registry.register("narthex_grpc_requests", help, this.requests.clone());
        let help = "Time from such a call to the first message of its response";
        registry.register("narthex_grpc_request_duration_seconds", help, this.durations.clone());
        Arc::new(this)
    }

    /// Wraps `services` so that their calls are counted and timed.
    pub(crate) fn measure(self: Arc<Self>, services: Routes) -> Routes {
        let layer = middleware::from_fn_with_state(self, observe);
        services.into_axum_router().layer(layer).into()
    }
}

/// A call, which is counted when it is dropped.
struct Call {
    metrics: Arc<GrpcMetrics>,
    method: &'static Method,
    /// Measures the time until the first response message.
    first_message: Option<Stopwatch>,
    /// The client's deadline, by the monotonic clock.
    deadline: Option<Duration>,
    code: Option<&'static str>,
}

impl Call {
    /// Takes the status from the trailers, or from the headers of a response without messages.
    fn read_status(&mut self, headers: &HeaderMap) {
        if let Some(status) = headers.get("grpc-status") {
            let number = status.to_str().ok().and_then(|text| text.parse::<usize>().ok());
            self.code = Some(number.and_then(|number| CODES.get(number)).unwrap_or(&"Unknown"));
        }
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        let is_late = || self.deadline.is_some_and(|at| self.metrics.clock.monotonic() >= at);
        let code = self
            .code
            .unwrap_or_else(|| if is_late() { "DeadlineExceeded" } else { "Canceled" });
        let labels = [("service", self.method.0), ("method", self.method.1), ("code", code)];
        self.metrics.requests.get_or_create(&labels).inc();
    }
}

/// The value of the header `grpc-timeout`.
fn timeout(headers: &HeaderMap) -> Option<Duration> {
    let text = headers.get("grpc-timeout")?.to_str().ok()?;
    let (count, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    let unit = match unit {
        "H" => Duration::from_secs(3600),
        "M" => Duration::from_secs(60),
        "S" => Duration::from_secs(1),
        "m" => Duration::from_millis(1),
        "u" => Duration::from_micros(1),
        "n" => Duration::from_nanos(1),
        _ => return None,
    };
    unit.checked_mul(count.parse().ok()?)
}

async fn observe(State(metrics): State<Arc<GrpcMetrics>>, mut request: Request, next: Next) -> Response {
    let path = request.uri().path().trim_start_matches('/').split_once('/');
    let Some(method) = METHODS.iter().find(|(service, name, _)| path == Some((service, name))) else {
        return next.run(request).await;
    };
    request.extensions_mut().insert(metrics.queue_timer.clone());
    let durations = (metrics.durations).get_or_create_owned(&[("service", method.0), ("method", method.1)]);
    let mut call = Call {
        method,
        first_message: Some(Stopwatch::start(&metrics.clock, durations)),
        // The client's timer starts before the request arrives, so assume that its deadline passes after 95% of the
        // timeout.
        deadline: timeout(request.headers()).map(|timeout| metrics.clock.monotonic() + timeout * 19 / 20),
        code: None,
        metrics,
    };
    let response = next.run(request).await;
    call.read_status(response.headers());
    response.map(|body| Body::new(ObservedBody { body, call }))
}

struct ObservedBody {
    body: Body,
    call: Call,
}

impl HttpBody for ObservedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(context));
        self.call.first_message = None;
        match frame.as_ref().map(|frame| frame.as_ref().map(Frame::trailers_ref)) {
            Some(Ok(Some(trailers))) => self.call.read_status(trailers),
            Some(Err(_)) => self.call.code = Some("Internal"),
            _ => {}
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use axum::{Router, routing::post};
    use http_body_util::{BodyExt as _, Full};
    use tower::ServiceExt as _;

    #[tokio::test]
    async fn grpc_calls_are_counted_by_status_code_including_cancellation_and_timeout() {
        let status = |code: &str| HeaderMap::from_iter([("grpc-status".parse().unwrap(), code.parse().unwrap())]);
        let damaged =
            async move || Body::new(Full::new(Bytes::from("x")).with_trailers(async move { Some(Ok(status("15"))) }));
        let router = Router::new()
            .route("/thanos.Store/Series", post(damaged))
            .route("/thanos.Store/LabelNames", post(async move || status("14")))
            .route("/thanos.Store/LabelValues", post(std::future::pending::<()>));
        let (mut registry, env) = (Registry::default(), crate::env::real(tokio::runtime::Handle::current()));
        let router = GrpcMetrics::register(&mut registry, &env).measure(router.into());
        let router = router.into_axum_router();
        for (method, limit) in [
            ("Series", "1H"),
            ("LabelNames", ""),
            ("LabelValues", "1m"),
            ("LabelValues", "1H"),
            ("Other", "1H"),
        ] {
            let request = Request::post(format!("/thanos.Store/{method}")).header("grpc-timeout", limit);
            let call = router.clone().oneshot(request.body(Body::empty()).unwrap());
            if let Ok(Ok(response)) = tokio::time::timeout(Duration::from_millis(10), call).await {
                response.into_body().collect().await.unwrap();
            }
        }
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &registry).unwrap();
        let samples = super::super::exposition::parse(&text, |name| name == "narthex_grpc_requests_total");
        let describe = |(labels, count): &(model::label::Labels, f64)| {
            format!(
                "{} {} {count}",
                labels.get("method").unwrap(),
                labels.get("code").unwrap()
            )
        };
        let mut counted = Vec::from_iter(samples.iter().map(describe));
        counted.sort();
        assert_eq!(
            counted,
            [
                "LabelNames Unavailable 1",
                "LabelValues Canceled 1",
                "LabelValues DeadlineExceeded 1",
                "Series DataLoss 1"
            ]
        );
    }
}
