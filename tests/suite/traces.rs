//! Traces of writes and queries, as an OTLP receiver gets them.
#![expect(clippy::disallowed_methods, reason = "tests use real time, tasks and processes")]

use anyhow::{Context, Result, ensure};
use axum::{Router, body::Bytes, http::HeaderMap, routing::post};
use formats::otlp::{
    Message as _,
    messages::{collector::trace::v1::ExportTraceServiceRequest, trace::v1::Span},
};
use loadtest::harness::{
    http::Client,
    process::{Launch, Server},
};
use std::{
    sync::mpsc,
    time::{Duration, Instant},
};

const TIMEOUT: Duration = Duration::from_secs(60);
const IMPORT: &str = "/api/v1/import/prometheus";

/// A header that makes a request part of the sampled trace whose ID repeats this byte.
fn traceparent(byte: u8) -> String {
    format!(
        "traceparent: 00-{}-00000000000000ff-01\r\n",
        format!("{byte:02x}").repeat(16)
    )
}

fn client(server: &Server) -> Client {
    Client::new(&server.launch().url, &[], TIMEOUT)
}

/// Returns the span names from the root of the trace down to `span`, joined by ` > `.
fn path(span: &Span, all: &[Span]) -> String {
    match all.iter().find(|parent| parent.span_id == span.parent_span_id) {
        Some(parent) => format!("{} > {}", path(parent, all), span.name),
        None => span.name.clone(),
    }
}

#[test]
fn a_write_and_a_query_over_two_processes_continue_the_trace_of_their_caller() -> Result<()> {
    let runtime = tokio::runtime::Runtime::new()?;
    let listener = runtime.block_on(tokio::net::TcpListener::bind("127.0.0.1:0"))?;
    let endpoint = format!("--tracing.endpoint=http://{}", listener.local_addr()?);
    let (sender, exports) = mpsc::channel();
    let collect = async move |headers: HeaderMap, body: Bytes| sender.send((headers, body)).unwrap();
    runtime.spawn(axum::serve(listener, Router::new().route("/v1/traces", post(collect))).into_future());

    let dirs = [tempfile::tempdir()?, tempfile::tempdir()?];
    let [receiver, mut querier] = dirs.each_ref().map(|dir| {
        let mut launch = Launch::narthex(dir.path())
            .unwrap()
            .with(&endpoint)
            .with("--tracing.sample-ratio=0");
        launch
            .environment
            .push(("OTEL_EXPORTER_OTLP_HEADERS".into(), "x-key=a%20b".into()));
        launch
    });
    let grpc = receiver
        .arguments
        .iter()
        .find_map(|flag| flag.strip_prefix("--grpc.address="));
    querier.arguments.splice(
        ..0,
        [
            "query".to_owned(),
            format!("--endpoint={}", grpc.context("no address")?),
        ],
    );
    let servers = [receiver.start()?, querier.start()?];
    assert_eq!(client(&servers[0]).post(IMPORT, "", b"unsampled 1")?.status, 204);
    assert_eq!(
        client(&servers[0]).post(IMPORT, &traceparent(1), b"hello 1")?.status,
        204
    );
    let deadline = Instant::now() + TIMEOUT;
    let query = "/api/v1/query?query=hello";
    while !client(&servers[1])
        .send("GET", query, &traceparent(2), b"")?
        .text()
        .contains("__name__")
    {
        ensure!(Instant::now() < deadline, "the querier does not see the sample");
    }
    // A process that stops sends the spans that it has queued.
    for server in servers {
        ensure!(server.terminate(TIMEOUT)?.success());
    }

    let mut spans = Vec::new();
    for (headers, body) in exports.try_iter() {
        assert_eq!(headers["x-key"], "a b");
        for resource in ExportTraceServiceRequest::decode(body)?.resource_spans {
            assert!(format!("{:?}", resource.resource).contains("\"narthex\""));
            spans.extend(resource.scope_spans.into_iter().flat_map(|scope| scope.spans));
        }
    }
    let paths: Vec<_> = spans
        .iter()
        .map(|span| (span.trace_id[0], path(span, &spans)))
        .collect();
    for (trace, expected) in [
        (1, "POST /api/v1/import/prometheus > write > commit"),
        (2, "GET /api/v1/query > query > queue"),
        (2, "GET /api/v1/query > query > select > narthex.v1.Reads/Session"),
        (2, "GET /api/v1/query > query > evaluate"),
    ] {
        assert!(paths.contains(&(trace, expected.to_owned())), "{expected}: {paths:#?}");
    }
    assert!(
        spans
            .iter()
            .all(|span| span.trace_id == [1; 16] || span.trace_id == [2; 16])
    );
    let query = spans
        .iter()
        .find(|span| span.name == "query")
        .context("no query span")?;
    assert!(format!("{:?}", query.attributes).contains("\"hello\""), "{query:?}");
    Ok(())
}

#[test]
fn unresponsive_trace_collector_delays_neither_writes_nor_shutdown() -> Result<()> {
    let (silent, dir) = (std::net::TcpListener::bind("127.0.0.1:0")?, tempfile::tempdir()?);
    let mut launch = Launch::narthex(dir.path())?.with(&format!("--tracing.endpoint=http://{}", silent.local_addr()?));
    // Use a tiny span queue, so that it overflows while the first export waits for a response.
    launch.environment.push(("OTEL_BSP_MAX_QUEUE_SIZE".into(), "2".into()));
    let server = launch.start()?;
    for number in 0..20 {
        assert_eq!(
            client(&server)
                .post(IMPORT, "", format!("m{number} 1").as_bytes())?
                .status,
            204
        );
    }
    ensure!(server.terminate(TIMEOUT)?.success());
    Ok(())
}
