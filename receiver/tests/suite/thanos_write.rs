//! Tests mixed Thanos and Narthex fleets over real gRPC: a Thanos router forwarding to Narthex, and a Narthex ring file
//! that lists Thanos receivers.

#![expect(clippy::disallowed_methods, reason = "tests live in real time and on real sockets")]

mod wire;

use crate::common::{Fixture, NOW};
use model::env::testing::{TestClock, TestSpawn};
use model::{
    env::Env,
    label::Labels,
    push::{Push, PushError, SeriesId, WriteBatch, memory::MemorySink},
    sample::FloatSample,
    tenant::Tenant,
    time::Timestamp,
    verdict::{Reason, Verdict},
};
use prometheus_client::registry::Registry;
use proto::grpc::{Routes, security::Security, thanos_write::WriteableStore};
use receiver::{
    replicate::Replicator,
    replicate::transport::GrpcConnect,
    ring::{
        Placement,
        series_hash::series_hash,
        thanos::{Algorithm, Rings},
    },
};
use std::{collections::HashMap, net::SocketAddr, sync::Arc, time::Duration};
use tonic::Code;
use wire::{TenantSeries, Thanos, WriteRequest, send, send_snappy, series};

/// A Narthex node. Already replicated writes go to `local`, all others to `ring`.
struct NarthexNode {
    address: SocketAddr,
    local: Arc<MemorySink>,
    ring: Fixture,
}

async fn narthex() -> NarthexNode {
    let ring = Fixture::default();
    let local = Arc::new(MemorySink::new());
    let for_replicas = ring.receiver.for_replicas(local.clone());
    let take = receiver::api::thanos::write_handler(ring.receiver.clone(), for_replicas);
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        let (_ready, watched) = tokio::sync::watch::channel(true);
        let routes = Routes::default().add_service(WriteableStore::new(take));
        let security = Security::default();
        proto::grpc::serve(listener, watched, routes, &security, std::future::pending())
            .await
            .unwrap();
    });
    NarthexNode { address, local, ring }
}

fn stored(sink: &MemorySink, tenant: &str, name: &str) -> usize {
    let labels = Labels::new([("__name__", name), ("job", "x")]).unwrap();
    let series = sink.series(&Tenant::new(tenant).unwrap(), &labels);
    series.map_or(0, |series| series.samples.len())
}

#[tokio::test]
async fn thanos_router_requests_are_accepted_in_the_legacy_and_the_multi_tenant_format() {
    let narthex = narthex().await;
    let old = WriteRequest {
        timeseries: vec![series("a", NOW, 1.0), series("b", NOW, 1.0)],
        tenant: "one".to_owned(),
        replica: 2,
        tuples: Vec::new(),
    };
    send(narthex.address, old.clone()).await.unwrap();
    let tuple = |tenant: &str, name: &str, at| TenantSeries {
        timeseries: vec![series(name, at, 2.0)],
        tenant: tenant.to_owned(),
    };
    let new = WriteRequest {
        // When per-tenant `tuples` are present, the legacy single-tenant fields copied from `old` are ignored.
        tuples: vec![
            tuple("one", "a", NOW + 1),
            tuple("two", "a", NOW),
            tuple("one", "c", NOW),
        ],
        ..old
    };
    send(narthex.address, new.clone()).await.unwrap();
    assert_eq!(send_snappy(narthex.address, new).await, "0");
    for (tenant, name, samples) in [("one", "a", 2), ("one", "b", 1), ("one", "c", 1), ("two", "a", 1)] {
        assert_eq!(stored(&narthex.local, tenant, name), samples, "{tenant} {name}");
    }
    assert_eq!(narthex.ring.sink.sample_count(), 0);
}

#[tokio::test]
async fn unreplicated_write_goes_to_the_ring() {
    let narthex = narthex().await;
    let request = WriteRequest {
        timeseries: vec![series("a", NOW, 1.0)],
        ..WriteRequest::default()
    };
    send(narthex.address, request).await.unwrap();
    assert_eq!(stored(&narthex.ring.sink, "default-tenant", "a"), 1);
    assert_eq!(narthex.local.sample_count(), 0);
}

#[tokio::test]
async fn errors_use_the_grpc_codes_that_thanos_expects() {
    let narthex = narthex().await;
    let request = |tenant: &str, replica, at, value| WriteRequest {
        timeseries: vec![series("a", at, value), series("b", at, 1.0)],
        tenant: tenant.to_owned(),
        replica,
        tuples: Vec::new(),
    };
    send(narthex.address, request("one", 1, NOW, 1.0)).await.unwrap();
    // A different value at an existing timestamp is a conflict. The other series is stored.
    let code = |response: Result<(), tonic::Status>| response.unwrap_err().code();
    let conflict = code(send(narthex.address, request("one", 1, NOW, 2.0)).await);
    assert_eq!(conflict, Code::AlreadyExists);
    for tenant in ["..", "a/b", "a\0b", &"x".repeat(300)] {
        let refused = code(send(narthex.address, request(tenant, 1, NOW, 1.0)).await);
        assert_eq!(refused, Code::InvalidArgument, "{tenant:?}");
    }
    assert_eq!(
        code(send(narthex.address, request("one", -1, NOW, 1.0)).await),
        Code::InvalidArgument
    );
    narthex.local.fail(Some(PushError::Unavailable {
        reason: "starting".to_owned(),
        retry_after: Duration::from_secs(1),
    }));
    let later = request("one", 1, NOW + 5, 1.0);
    assert_eq!(code(send(narthex.address, later.clone()).await), Code::Unavailable);
    narthex.local.fail(None);
    send(narthex.address, later).await.unwrap();
}

fn batch(ids: impl Iterator<Item = SeriesId>, at: Timestamp) -> WriteBatch {
    let mut batch = WriteBatch {
        tenant: Tenant::new("one").unwrap(),
        ..WriteBatch::default()
    };
    for id in ids {
        batch.floats.push(FloatSample {
            at,
            value: 1.0,
            start: 0,
        });
        batch.finish_series(id);
    }
    batch
}

fn labels(name: &str) -> Labels {
    Labels::new([("__name__", name), ("job", "x")]).unwrap()
}

/// A replicator whose ring file lists two Thanos receivers and optionally this node.
struct Fleet {
    thanos: HashMap<String, Thanos>,
    replicator: Arc<Replicator>,
    placement: Arc<Placement>,
}

async fn fleet(copies: usize, with_us: bool) -> Fleet {
    let mut thanos = HashMap::new();
    for _ in 0..2 {
        let server = Thanos::default();
        thanos.insert(server.start().await.to_string(), server);
    }
    let mut endpoints: Vec<String> = thanos.keys().cloned().collect();
    if with_us {
        endpoints.push("here:1".to_owned());
    }
    let file = serde_json::json!([{"hashring": "all", "algorithm": "ketama", "endpoints": endpoints}]);
    let rings = Rings::from_json(&file.to_string(), Algorithm::Ketama, copies).unwrap();
    let placement = Arc::new(Placement::File(rings));
    let own = placement.nodes().iter().position(|node| node.address == "here:1");
    let env = Env {
        clock: TestClock::new(NOW),
        spawn: Arc::new(TestSpawn::Tokio),
        ..crate::common::env()
    };
    let mut registry = Registry::default();
    let connect = Arc::new(GrpcConnect::new(env.clone(), Security::default(), &mut registry));
    let local = Arc::new(MemorySink::new());
    let replicator = Replicator::new(env, local, connect, 10_000, &mut registry);
    replicator.follow(Arc::clone(&placement), own.map(|own| own as u16));
    Fleet {
        thanos,
        replicator,
        placement,
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_thanos_receiver_gets_exactly_the_series_that_it_owns() {
    let fleet = fleet(2, true).await;
    let names: Vec<String> = (0..200).map(|number| format!("m{number}")).collect();
    let ids = names.iter().map(|name| SeriesId::New(labels(name)));
    let outcome = fleet.replicator.push(&batch(ids, NOW), NOW).await.unwrap();
    assert_eq!((outcome.exceptions.len(), outcome.refs.len()), (0, 200));
    let mut refs = outcome.refs;
    refs.sort_unstable();
    // The push returns at a quorum. Wait for the remaining replicas, because their references are known only once they
    // have responded.
    wait_for_copies(&fleet, &names, 1).await;
    tokio::time::sleep(Duration::from_millis(100)).await;
    // The second push carries only references, so the labels sent to Thanos come from those stored for that peer.
    let ids = refs.iter().map(|(_, number)| SeriesId::Known(*number));
    let outcome = fleet.replicator.push(&batch(ids, NOW + 1), NOW).await.unwrap();
    assert_eq!(outcome.exceptions.len(), 0);
    // On a slow machine the replicator may not have learned some replicas' references yet. Resend those series with
    // labels, as the receiver does.
    if !outcome.unknown.is_empty() {
        let ids = outcome
            .unknown
            .iter()
            .map(|index| SeriesId::New(labels(&names[*index as usize])));
        fleet.replicator.push(&batch(ids, NOW + 1), NOW).await.unwrap();
    }
    wait_for_copies(&fleet, &names, 2).await;
}

/// Waits until each Thanos receiver has `samples` samples of every series that it owns, and of no other.
async fn wait_for_copies(fleet: &Fleet, names: &[String], samples: usize) {
    let tenant = Tenant::new("one").unwrap();
    let placement = fleet.placement.tenant(&tenant).unwrap();
    for (address, thanos) in &fleet.thanos {
        let node = fleet
            .placement
            .nodes()
            .iter()
            .position(|node| node.address == *address)
            .unwrap();
        let copy = |name: &str| {
            let owners = placement.owners(series_hash("one", &labels(name)));
            owners.iter().position(|owner| usize::from(*owner) == node)
        };
        let wanted = names.iter().filter(|name| copy(name).is_some()).count() * samples;
        assert!(wanted > 0);
        let begun = std::time::Instant::now();
        loop {
            let mut found = std::collections::HashSet::new();
            for request in thanos.0.lock().unwrap().iter() {
                assert_eq!((request.tenant.as_str(), request.tuples.len()), ("one", 0));
                for series in &request.timeseries {
                    let name = series.metric();
                    assert_eq!(Some(request.replica), copy(name).map(|copy| copy as i64 + 1), "{name}");
                    found.extend(series.samples.iter().map(|sample| (name.to_owned(), sample.timestamp)));
                }
            }
            if found.len() == wanted {
                break;
            }
            assert!(
                begun.elapsed() < Duration::from_secs(20),
                "{address}: {} of {wanted}",
                found.len()
            );
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn conflict_reported_by_thanos_rejects_only_the_conflicting_series() {
    let fleet = fleet(1, false).await;
    let names: Vec<String> = (0..50)
        .map(|number| format!("m{number}"))
        .chain(["bad".to_owned()])
        .collect();
    let ids = names.iter().map(|name| SeriesId::New(labels(name)));
    let outcome = fleet.replicator.push(&batch(ids, NOW), NOW).await.unwrap();
    let refused: Vec<(u32, Verdict)> = outcome.exceptions.iter().map(|one| (one.series, one.verdict)).collect();
    assert_eq!(refused, [(50, Verdict::Rejected(Reason::OutOfOrder))]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn push_to_thanos_with_a_lower_replication_factor_fails_with_a_retryable_error() {
    let fleet = fleet(1, false).await;
    let ids = [SeriesId::New(labels("bad_replica"))].into_iter();
    let result = fleet.replicator.push(&batch(ids, NOW), NOW).await;
    assert!(matches!(result, Err(PushError::Unavailable { .. })), "{result:?}");
}

#[tokio::test]
async fn every_series_in_a_per_tenant_entry_of_a_thanos_request_is_stored() {
    let narthex = narthex().await;
    let tuple = TenantSeries {
        timeseries: (0..100).map(|index| series(&format!("m{index}"), NOW, 1.0)).collect(),
        tenant: "one".to_owned(),
    };
    let request = WriteRequest {
        replica: 1,
        tuples: vec![tuple],
        ..WriteRequest::default()
    };
    send(narthex.address, request).await.unwrap();
    assert_eq!(narthex.local.sample_count(), 100);
}
