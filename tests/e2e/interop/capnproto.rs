//! Thanos receivers that replicate with Cap'n Proto, as Bitnami's chart configures them.

use super::{
    data::Data,
    fleet::{Node, TIMEOUT},
};
use anyhow::{Result, ensure};
use loadtest::harness::wait::eventually;
use loadtest::{
    harness::{probe::Probe, process::narthex_binary},
    workload::wire::Protocol,
};
use model::{
    histogram::{Histogram, Span},
    sample::HistogramSample,
};
use proto::remote_write::encode::{Points, V1Encoder};
use serde_json::{Value, json};

const CAPNPROTO: &str = "--receive.replication-protocol=capnproto";

/// Returns a node that runs Narthex with the command line of a Thanos receiver.
fn swapped() -> Result<Node> {
    let mut node = Node::thanos("receive")?;
    (node.launch.binary, node.launch.name) = (narthex_binary()?, "narthex".to_owned());
    node.launch.arguments.push("--http.data-api".to_owned());
    Ok(node)
}

fn hashring(nodes: &[&Node]) -> String {
    let endpoint = |node: &&Node| {
        let mut flags = node.launch.arguments.iter();
        let address = flags.find_map(|flag| flag.strip_prefix("--receive.capnproto-address="));
        json!({"address": node.grpc, "capnproto_address": address})
    };
    let endpoints: Vec<Value> = nodes.iter().map(endpoint).collect();
    format!("--receive.hashrings={}", json!([{"endpoints": endpoints}]))
}

fn accepted(node: &Node) -> Result<bool> {
    let metrics = Data::recent().api(node).get("/metrics")?.text();
    Ok(metrics.contains(r#"narthex_capnproto_requests_total{result="ok"}"#))
}

/// An integer and a float histogram that use every field.
fn histograms(at: i64) -> Vec<u8> {
    let mut encoder = V1Encoder::default();
    for (kind, scale) in [("integer", 1.0), ("float", 0.5)] {
        let histogram = Histogram {
            integer: kind == "integer",
            schema: -1,
            zero_threshold: 0.001,
            zero_count: 3.0 * scale,
            count: 20.0 * scale,
            sum: -4.5,
            negative_spans: vec![Span { offset: -2, length: 2 }],
            negative_buckets: vec![5.0 * scale, scale],
            positive_spans: vec![Span { offset: 1, length: 1 }, Span { offset: 2, length: 1 }],
            positive_buckets: vec![4.0 * scale, 7.0 * scale],
            ..Histogram::default()
        };
        let (start, histogram) = (0, histogram.into());
        let points = Points {
            histograms: &[HistogramSample { at, start, histogram }],
            ..Points::default()
        };
        encoder.series([("__name__", "shapes"), ("kind", kind)], points);
    }
    encoder.finish()
}

#[test]
#[ignore = "needs Thanos; run `make interop`"]
fn a_thanos_router_writes_to_narthex_with_capnproto() -> Result<()> {
    let narthex = swapped()?;
    let router = Node::thanos("receive")?.start(&[CAPNPROTO, &hashring(&[&narthex])])?;
    let (server, direct) = (narthex.launch.start()?, Node::narthex(None)?.start(&[])?);
    let data = Data::recent();
    for tenant in [None, Some("shop")] {
        let data = Data { tenant, ..data };
        data.write(&router)?;
        // A repeated request succeeds.
        data.write_scrapes(&router, &[3])?;
    }
    let shop = Data {
        tenant: Some("shop"),
        ..data
    };
    shop.check(&narthex)?;
    shop.check_exemplars(&narthex)?;
    assert!(accepted(&narthex)?);
    let [replicated, expected] = [(&router, &narthex), (&direct, &direct)].map(|(to, from)| {
        ensure!(
            Probe::new(&to.write)
                .push_message(Protocol::V1, &histograms(data.end))?
                .status
                < 300
        );
        let series = data.api(from).instant("shapes", data.end)?.series.into_iter();
        Ok(Vec::from_iter(
            series.map(|series| (series.labels["kind"].clone(), series.histograms)),
        ))
    });
    let expected = expected?;
    assert_eq!((expected.len(), replicated?), (2, expected));
    // Another value for the same time is a conflict, which senders do not retry.
    let push = |value| anyhow::Ok(Probe::new(&router.write).push_one("once", data.end, value)?.status);
    assert_eq!([push(1.0)?, push(2.0)?], [200, 409]);

    // Acknowledged samples are durable, and the router reconnects.
    server.kill()?;
    assert!(push(1.0)? >= 500);
    let server = narthex.launch.start()?;
    shop.check(&narthex)?;
    eventually(|| {
        ensure!(push(1.0)? == 200);
        Ok(())
    })?;
    assert!(!server.log().contains("closed a Cap'n Proto"), "{}", server.log());
    ensure!(server.terminate(TIMEOUT)?.success());
    Ok(())
}

#[test]
#[ignore = "needs Thanos; run `make interop`"]
fn mixed_thanos_and_narthex_hashring_replicates_in_both_directions() -> Result<()> {
    let nodes = [Node::thanos("receive")?, swapped()?];
    let ring = hashring(&[&nodes[0], &nodes[1]]);
    let [thanos, narthex] = nodes.map(|node| {
        let own = format!("--receive.local-endpoint={}", node.grpc);
        node.start(&[CAPNPROTO, &ring, &own, "--receive.replication-factor=2"])
    });
    let (thanos, narthex, data) = (thanos?, narthex?, Data::recent());
    data.write_scrapes(&thanos, &[1])?;
    // With replication factor 2, Thanos acknowledges after one copy, so the second may still be in flight.
    eventually(|| {
        ensure!(accepted(&narthex)?);
        Ok(())
    })?;
    data.write_scrapes(&narthex, &[2, 3])?;
    for node in [&thanos, &narthex] {
        data.check(&Node::thanos("query")?.start(&[&node.endpoint()])?)?;
    }
    Ok(())
}
