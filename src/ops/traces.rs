//! Exports the spans of writes and queries over OTLP.
//!
//! Code opens such spans with `trace_span!(target: "spans", …)`. Logging never enables that target, so without
//! `--tracing.endpoint` a span costs one comparison.

use crate::{server::auth::Permission, settings::TracingSettings};
use anyhow::Context as _;
use axum::{
    Router,
    body::Body,
    extract::{MatchedPath, Request},
    middleware::{self, Next},
    response::Response,
};
use formats::otlp::{
    Message as _,
    messages::collector::trace::v1::ExportTraceServiceRequest,
    transform::{common::tonic::ResourceAttributesWithSchema, trace::tonic::group_spans_by_resource_and_scope},
};
use http::{HeaderMap, HeaderName, HeaderValue, header};
use http_body_util::BodyExt as _;
use opentelemetry::{
    KeyValue,
    propagation::TextMapPropagator as _,
    trace::{Status, TracerProvider as _},
};
use opentelemetry_sdk::{
    Resource,
    error::{OTelSdkError, OTelSdkResult},
    propagation::TraceContextPropagator,
    trace::{Sampler, SdkTracerProvider, SpanData, SpanExporter},
};
use std::{
    collections::HashMap,
    fmt,
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};
use tracing::{Instrument as _, Level, Span};
use tracing_opentelemetry::OpenTelemetrySpanExt as _;
use tracing_subscriber::{Layer, Registry, filter::Targets};

const TARGET: &str = "spans";

const EXPORT_TIME_MAX: Duration = Duration::from_secs(10);

/// How long a process that stops waits for its last spans to be sent.
const FLUSH_TIME_MAX: Duration = Duration::from_secs(2);

/// The standard variable for headers such as credentials: `NAME=VALUE,…`, percent-encoded.
const HEADERS_VARIABLE: &str = "OTEL_EXPORTER_OTLP_HEADERS";

/// A running export. Dropping it sends the spans that are queued.
pub(crate) struct Export(SdkTracerProvider);

impl Export {
    /// Starts the export if the settings ask for it. Call it outside a runtime.
    pub(crate) fn start(settings: &TracingSettings) -> anyhow::Result<Option<Self>> {
        let Some(url) = settings.tracing_endpoint.clone() else {
            return Ok(None);
        };
        let mut resource =
            Resource::builder().with_attribute(KeyValue::new("service.version", env!("CARGO_PKG_VERSION")));
        let name = Resource::builder().build().get(&"service.name".into());
        if name.is_none_or(|name| name.as_str().starts_with("unknown_service")) {
            resource = resource.with_service_name("narthex");
        }
        let (options, mut headers) = (&settings.export, headers()?);
        resource = resource.with_attributes(
            options
                .attributes
                .clone()
                .into_iter()
                .map(|(key, value)| KeyValue::new(key, value)),
        );
        for (name, value) in &options.headers {
            let header = HeaderName::try_from(name)
                .ok()
                .zip(HeaderValue::try_from(value.expose()).ok());
            headers.extend([header.with_context(|| format!("invalid header {name:?} in the tracing configuration"))?]);
        }
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let env = crate::env::real(runtime.handle().clone());
        let tls = options.tls.as_ref().map(|tls| tls.load_for_grpc(false, &env));
        let mut tls = tls.transpose().context("tls_config of the tracing configuration")?;
        if let Some(tls) = &mut tls {
            tls.alpn_protocols.retain(|_| options.is_grpc);
        }
        let mut client = objstore::http_client(tls, reqwest::redirect::Policy::default())
            .default_headers(headers)
            .timeout(options.timeout.unwrap_or(EXPORT_TIME_MAX));
        if options.is_grpc {
            client = client.http2_prior_knowledge();
        }
        let exporter = Exporter {
            url,
            // Keep no idle connections. The exporter's runtime runs only during an export, so it would not notice that
            // one was closed.
            client: client
                .pool_max_idle_per_host(0)
                .build()
                .context("create the trace exporter")?,
            runtime,
            is_grpc: options.is_grpc,
            resource: ResourceAttributesWithSchema::default(),
            is_failing: AtomicBool::new(false),
        };
        let ratio = Sampler::TraceIdRatioBased(settings.tracing_sample_ratio);
        let provider = SdkTracerProvider::builder()
            .with_resource(resource.build())
            .with_sampler(if options.ignores_parent {
                ratio
            } else {
                Sampler::ParentBased(Box::new(ratio))
            })
            .with_batch_exporter(exporter);
        proto::grpc::trace_context::provide(|| {
            let mut headers = HashMap::new();
            TraceContextPropagator::new().inject_context(&Span::current().context(), &mut headers);
            headers.remove("traceparent")
        });
        Ok(Some(Self(provider.build())))
    }

    pub(crate) fn layer(&self) -> Box<dyn Layer<Registry> + Send + Sync> {
        let layer = tracing_opentelemetry::layer().with_tracer(self.0.tracer("narthex"));
        let layer = layer.with_location(false).with_threads(false).with_target(false);
        layer
            .with_filter(Targets::new().with_target(TARGET, Level::TRACE))
            .boxed()
    }
}

impl Drop for Export {
    fn drop(&mut self) {
        // The exporter logs its failures.
        let _ = self.0.shutdown_with_timeout(FLUSH_TIME_MAX);
    }
}

fn headers() -> anyhow::Result<HeaderMap> {
    let text = std::env::var(HEADERS_VARIABLE).unwrap_or_default();
    let header = |pair: &str| {
        let (name, value) = pair.split_once('=')?;
        let value: Vec<u8> = percent_encoding::percent_decode_str(value.trim()).collect();
        HeaderName::try_from(name.trim())
            .ok()
            .zip(HeaderValue::try_from(value).ok())
    };
    let pairs = text.split(',').filter(|pair| !pair.trim().is_empty());
    let headers: Option<HeaderMap> = pairs.map(header).collect();
    headers.with_context(|| format!("invalid {HEADERS_VARIABLE}: expected NAME=VALUE, separated by commas"))
}

/// Sends batches from the thread of the SDK's batch processor, which drops spans while its queue is full.
struct Exporter {
    url: reqwest::Url,
    client: reqwest::Client,
    runtime: tokio::runtime::Runtime,
    is_grpc: bool,
    resource: ResourceAttributesWithSchema,
    is_failing: AtomicBool,
}

/// Prints no fields, because the URL may contain a password.
impl fmt::Debug for Exporter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Exporter")
    }
}

impl Exporter {
    async fn send(&self, message: Vec<u8>) -> anyhow::Result<()> {
        let request = self.client.post(self.url.clone());
        if !self.is_grpc {
            let request = request.header(header::CONTENT_TYPE, "application/x-protobuf");
            request.body(message).send().await?.error_for_status()?;
            return Ok(());
        }
        let body = [&[0][..], &u32::try_from(message.len())?.to_be_bytes(), &message].concat();
        let request = request
            .header(header::CONTENT_TYPE, "application/grpc")
            .header(header::TE, "trailers");
        let response = http::Response::from(request.body(body).send().await?.error_for_status()?);
        let (mut fields, mut body) = (response.headers().clone(), response.into_body());
        while let Some(frame) = body.frame().await {
            fields.extend(frame?.into_trailers().unwrap_or_default());
        }
        let [status, text] =
            ["grpc-status", "grpc-message"].map(|name| fields.get(name).and_then(|value| value.to_str().ok()));
        anyhow::ensure!(
            status == Some("0"),
            "gRPC status {}: {}",
            status.unwrap_or("missing"),
            text.unwrap_or_default()
        );
        Ok(())
    }
}

impl SpanExporter for Exporter {
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        let resource_spans = group_spans_by_resource_and_scope(batch, &self.resource);
        let body = ExportTraceServiceRequest { resource_spans }.encode_to_vec();
        let result = self.runtime.block_on(self.send(body));
        let result = result.map_err(|error| match error.downcast::<reqwest::Error>() {
            Ok(error) => format!("{:#}", anyhow::Error::from(error.without_url())),
            Err(error) => error.to_string(),
        });
        match (&result, self.is_failing.swap(result.is_err(), Ordering::Relaxed)) {
            (Err(error), false) => {
                tracing::warn!(error, "cannot export traces to --tracing.endpoint; spans are dropped")
            }
            (Ok(()), true) => tracing::info!("exporting traces again"),
            _ => {}
        }
        result.map_err(OTelSdkError::InternalFailure)
    }

    fn set_resource(&mut self, resource: &Resource) {
        self.resource = resource.into();
    }
}

/// Opens a server span for each write, query and StoreAPI call of `router`, if tracing is on.
pub(crate) fn trace_requests(router: Router, settings: &TracingSettings) -> Router {
    match settings.is_on() {
        true => router.layer(middleware::from_fn(trace_request)),
        false => router,
    }
}

async fn trace_request(request: Request, next: Next) -> Response {
    let (method, path) = (request.method().as_str(), request.uri().path());
    let header = |name: &str| Some((name.to_owned(), request.headers().get(name)?.to_str().ok()?.to_owned()));
    let caller: HashMap<_, _> = ["traceparent", "tracestate"].into_iter().filter_map(header).collect();
    let is_between_nodes = path.starts_with("/thanos.") || path.starts_with("/narthex.");
    let name = match (Permission::of(&request), request.extensions().get::<MatchedPath>()) {
        (Some(Permission::Read | Permission::Write), Some(route)) => format!("{method} {}", route.as_str()),
        // Trace a call between nodes only if it continues a trace; other calls are periodic checks.
        _ if is_between_nodes && caller.contains_key("traceparent") => path[1..].to_owned(),
        _ => return next.run(request).await,
    };
    let host = request.headers().get(header::HOST).and_then(|host| host.to_str().ok());
    let host = request.uri().authority().map(|authority| authority.as_str()).or(host);
    let span =
        tracing::trace_span!(target: TARGET, "request", otel.name = name, otel.kind = "server", server.address = host);
    // `set_parent` fails only for a span that has started, and this span has not been entered yet.
    let _ = span.set_parent(TraceContextPropagator::new().extract(&caller));
    let response = next.run(request).instrument(span.clone()).await;
    span.set_attribute("http.response.status_code", i64::from(response.status().as_u16()));
    if response.status().is_server_error() {
        span.set_status(Status::error(""));
    }
    if hyper::body::Body::size_hint(response.body()).exact().is_some() {
        return response;
    }
    // The span of a streamed response ends with its body.
    response.map(|body| {
        Body::new(body.map_frame(move |frame| {
            let _open = &span;
            frame
        }))
    })
}
