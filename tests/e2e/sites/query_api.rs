//! Thanos's gRPC Query API, called without Thanos.
#![expect(
    clippy::disallowed_methods,
    reason = "the client runs outside a simulated environment"
)]

use super::{PODS, Scrapes, UNKNOWN_LOOKBACK, UNKNOWN_SITES, api};
use crate::interop::{fleet::Node, swap};
use anyhow::{Result, ensure};
use axum::{body::Body, extract::Request};
use http_body_util::BodyExt as _;
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use loadtest::harness::wait::eventually;
use proto::{
    protobuf::{Reader, put_bytes, put_integer},
    remote_read::{SampledSeries, decode_samples},
};

/// A field of a request, with its number.
#[derive(Clone, Copy)]
enum Field<'a> {
    Number(u32, i64),
    Bytes(u32, &'a [u8]),
}
use Field::{Bytes, Number};

fn encode(fields: &[Field<'_>]) -> Vec<u8> {
    let mut out = Vec::new();
    for field in fields {
        match *field {
            Number(number, value) => put_integer(&mut out, number, value as u64),
            Bytes(number, bytes) => put_bytes(&mut out, number, bytes),
        }
    }
    out
}

#[derive(Debug, Default)]
struct Reply {
    /// The gRPC status code and message.
    status: String,
    warnings: String,
    series: Vec<SampledSeries>,
    /// The field number of each message's content.
    kinds: Vec<u32>,
}

impl Reply {
    /// The first value of each series, if the call succeeded without a warning.
    fn values(&self) -> Option<Vec<f64>> {
        let values = self.series.iter().map(|series| series.floats[0].1);
        (self.status == "0 " && self.warnings.is_empty()).then(|| values.collect())
    }
}

#[tokio::main(flavor = "current_thread")]
async fn call(node: &Node, method: &str, tenant: Option<&str>, fields: &[Field<'_>]) -> Result<Reply> {
    let socket = TokioIo::new(tokio::net::TcpStream::connect(&node.grpc).await?);
    let (mut sender, connection) = http2::handshake(TokioExecutor::new(), socket).await?;
    tokio::spawn(connection);
    let mut request = Request::post(format!("http://{}/thanos.Query/{method}", node.grpc));
    for (name, value) in [("content-type", Some("application/grpc")), ("thanos-tenant", tenant)] {
        request = value
            .into_iter()
            .fold(request, |request, value| request.header(name, value));
    }
    let message = encode(fields);
    let body = [&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat();
    let (head, body) = sender.send_request(request.body(Body::from(body))?).await?.into_parts();
    let body = body.collect().await?;
    let end = body.trailers().unwrap_or(&head.headers);
    let text = end.get("grpc-message").map_or(Ok(""), |text| text.to_str())?;
    let mut reply = Reply {
        status: format!("{} {}", end["grpc-status"].to_str()?, text.replace("%20", " ")),
        ..Reply::default()
    };
    let bytes = body.to_bytes();
    let mut rest = &bytes[..];
    while let Some((&[_, length @ ..], after)) = rest.split_first_chunk::<5>() {
        let message;
        (message, rest) = after.split_at(u32::from_be_bytes(length) as usize);
        let mut reader = Reader::new(message);
        let (kind, content) = (reader.tag().unwrap().unwrap().field, reader.bytes().unwrap());
        // A batch has the format of a result of remote read.
        let series = |batch: &[u8]| decode_samples(&encode(&[Bytes(1, batch)])).unwrap().concat();
        match kind {
            1 => reply.warnings.push_str(str::from_utf8(content)?),
            2 => reply.series.extend(series(&encode(&[Bytes(1, content)]))),
            4 => reply.series.extend(series(content)),
            _ => {}
        }
        reply.kinds.push(kind);
    }
    Ok(reply)
}

#[test]
fn query_api_uses_or_refuses_each_field_and_applies_tenants_and_limits() -> Result<()> {
    let (scrapes, querier) = (Scrapes::new(), Node::narthex(Some("query"))?);
    let limits = "tenants: {team: {query_series_max: 1, blocked_queries: [{pattern: secret}]}}";
    let limits = format!("--limits.file={}", querier.file("limits.yml", limits)?);
    let node = Node::narthex(None)?.start(&[])?;
    let querier = querier.start(&[&node.endpoint(), &limits, "--query.replica-label=replica"])?;
    scrapes.write_pair(&node)?;
    let end = scrapes.end / 1000;
    let ask = |tenant, query: &str, more: &[Field<'_>]| {
        let fields = [&[Bytes(1, query.as_bytes()), Number(2, end)], more].concat();
        call(&querier, "Query", tenant, &fields)
    };
    let expect = |query: &str, more: &[Field<'_>], values: &[f64]| {
        let reply = ask(None, query, more)?;
        ensure!(reply.values().as_deref() == Some(values), "{query}: {reply:?}");
        Ok(())
    };
    let (dedup, partial, plan) = (Number(7, 1), Number(8, 1), Bytes(14, b""));
    eventually(|| expect("count(latency)", &[], &[2.0]))?;
    expect("count(latency)", &[dedup], &[1.0])?;
    expect("count(requests_total)", &[dedup, Bytes(5, b"pod")], &[4.0])?;
    expect("count(latency{tenant_id='default-tenant'})", &[], &[2.0])?;
    let distributed = |tenant, query: &str, more: &[Field<'_>], values: &[f64], warnings: &[&str]| {
        let reply = ask(tenant, query, &[&[plan], more].concat())?;
        let is_warned = reply.kinds.iter().filter(|kind| **kind == 1).count() == warnings.len()
            && warnings.iter().all(|part| reply.warnings.contains(part));
        let found = Vec::from_iter(reply.series.iter().map(|series| series.floats[0].1));
        ensure!(
            reply.status == "0 " && is_warned && found == values,
            "{query}: {reply:?}"
        );
        Ok(())
    };
    let both = [UNKNOWN_SITES, UNKNOWN_LOOKBACK];
    distributed(None, "count(latency)", &[dedup, Bytes(5, b"other")], &[1.0], &both)?;
    distributed(None, "count(latency)", &[Bytes(5, b"other")], &[2.0], &both)?;
    distributed(
        None,
        "count(latency offset -10m)",
        &[],
        &[],
        &[UNKNOWN_SITES, "lookback of 5m"],
    )?;
    distributed(
        None,
        "count(latency offset -10m)",
        &[Number(12, 900)],
        &[2.0],
        &both[..1],
    )?;
    distributed(None, "count(last_over_time(latency[1m]))", &[], &[2.0], &both[..1])?;
    distributed(None, "count(last_over_time(latency[2m:1m]))", &[], &[2.0], &both)?;
    distributed(None, "vector(3)", &[], &[3.0], &[])?;
    let declared = Node::narthex(Some("query"))?.start(&[&node.endpoint(), "--compat.disjoint-sites"])?;
    eventually(|| {
        let fields = [Bytes(1, b"count(latency)"), Number(2, end), plan];
        let reply = call(&declared, "Query", None, &fields)?;
        ensure!(reply.values() == Some(vec![2.0]), "{reply:?}");
        Ok(())
    })?;
    expect("time()", &[], &[end as f64])?;
    expect("count(latency offset -10m)", &[], &[])?;
    expect("count(latency offset -10m)", &[Number(12, 900)], &[2.0])?;
    let store = |address: &str| {
        encode(&[Bytes(
            1,
            &encode(&[Bytes(2, b"__address__"), Bytes(3, address.as_bytes())]),
        )])
    };
    expect("count(latency)", &[Bytes(6, &store(&node.grpc))], &[2.0])?;
    let (other, shard) = (store("other"), encode(&[Number(2, 2)]));
    let reply = ask(None, "latency", &[Bytes(6, &other), partial])?;
    ensure!(
        reply.series.is_empty() && reply.warnings.contains("storeMatch[]"),
        "{reply:?}"
    );
    for (tenant, query, field, status) in [
        (None, "latency", Bytes(6, &other), "14 "),
        (None, "latency", Number(10, 1), "12 "),
        (None, "latency", Bytes(11, &shard), "12 "),
        (None, "latency", Number(13, 9), "3 unknown engine"),
        (None, "latency", Number(4, -1), "3 "),
        (None, "latency", Number(3, -1), "3 invalid parameter"),
        (None, "latency[5m]", partial, "3 the Query API cannot"),
        (None, "sum(", partial, "3 "),
        (Some("team"), "secret", partial, "10 tenant limit blocked_queries"),
    ] {
        let reply = ask(tenant, query, &[field])?;
        ensure!(reply.status.starts_with(status), "{query}: {reply:?}");
    }
    ensure!(call(&node, "Query", None, &[Bytes(1, b"1")])?.status.starts_with("12 "));

    let range = |query: &str, step, batch| {
        let times = [Number(2, end - 60), Number(3, end), Number(4, step)];
        let fields = [Bytes(1, query.as_bytes()), Number(9, 1), Number(17, batch)];
        call(&querier, "QueryRange", None, &[times, fields].concat())
    };
    let reply = range("requests_total", 30, PODS - 1)?;
    ensure!(
        reply.kinds == [4, 4, 3] && reply.series.len() == PODS as usize,
        "{reply:?}"
    );
    let points = [(-60_000, 76.0 * 76.0), (-30_000, 78.0 * 78.0), (0, 6400.0)];
    ensure!(reply.series[0].floats == points.map(|(before, value)| (scrapes.end + before, value)));
    let reply = range("latency", 30, 0)?;
    let last = &reply.series[0].histograms[2].histogram;
    ensure!(
        reply.kinds == [2, 3] && !last.integer && last.positive_buckets == [80.0, 160.0],
        "{reply:?}"
    );
    ensure!(range("latency", 0, 0)?.status.starts_with("3 the step is 0"));

    // This site has no external label, so a distributed querier cannot tell its partial result from another site's.
    for (query, is_part) in [
        ("count by (__store__) (latency)", true),
        ("sum without (pod) (requests_total)", true),
        ("latency and missing", true),
        ("count(latency) / count(latency)", false),
        ("latency", false),
    ] {
        let reply = ask(None, query, &[plan])?;
        ensure!(
            reply.warnings.contains("external label") == is_part,
            "{query}: {reply:?}"
        );
    }

    for name in ["orders", "refunds"] {
        swap::send(&node.write, Some("team"), name, 5.0, &[scrapes.end])?;
    }
    expect("orders", &[], &[])?;
    ensure!(ask(None, "orders", &[plan])?.status.contains("--store.all-tenants"));
    distributed(Some("team"), "orders", &[], &[5.0], &both)?;
    let reply = ask(Some("team"), "{job='shop'}", &[])?;
    ensure!(
        reply.status.starts_with("10 ") && reply.status.contains("query_series_max"),
        "{reply:?}"
    );
    let all = Node::narthex(Some("query"))?.start(&[&node.endpoint(), &limits, "--store.all-tenants"])?;
    let ask_all = |query: &str| call(&all, "Query", None, &[Bytes(1, query.as_bytes()), Number(2, end), plan]);
    eventually(|| {
        let reply = ask_all("orders{tenant_id='team'}")?;
        ensure!(
            reply.series.len() == 1 && reply.warnings.contains(UNKNOWN_SITES),
            "{reply:?}"
        );
        Ok(())
    })?;
    for (query, status) in [
        ("{job='shop', tenant_id='team'}", "query_series_max"),
        ("{job='shop', tenant_id=~'team'}", "query_series_max"),
        ("secret{tenant_id=~'other|te.*'}", "blocked_queries"),
        ("latency or secret{tenant_id='team'}", "blocked_queries"),
    ] {
        let reply = ask_all(query)?;
        ensure!(reply.status.contains(status), "{query}: {reply:?}");
    }
    ensure!(ask_all("latency{tenant_id='default-tenant'}")?.series.len() == 2);
    ensure!(ask_all("secret{tenant_id!='team'}")?.status == "0 ");
    let aggregated = || -> Result<Option<String>> {
        let metrics = api(&node).get("/metrics")?.text();
        let name = r#"narthex_scan_series_total{outcome="aggregated"}"#;
        Ok(metrics.lines().find(|line| line.starts_with(name)).map(str::to_owned))
    };
    let before = aggregated()?;
    let reply = ask_all("sum by (tenant_id) (rate(requests_total{tenant_id='default-tenant'}[20m]))")?;
    ensure!(reply.series[0].labels == [("tenant_id".to_owned(), "default-tenant".to_owned())]);
    ensure!(aggregated()? != before, "the sum was not pushed down");
    let metrics = api(&querier).get("/metrics")?.text();
    ensure!(
        metrics.contains(r#"service="thanos.Query",method="QueryRange",code="OK"} 2"#),
        "{metrics}"
    );
    Ok(())
}
