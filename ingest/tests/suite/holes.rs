//! Tests that a replica copies the samples it missed from the other replicas, and nothing else.

use crate::{
    histograms::{batch_of_histograms, histogram},
    support::*,
};
use bytes::Bytes;
use futures::future::BoxFuture;
use ingest::{Conflicts, Ingester, IngesterParts, Replicas};
use model::{
    admin::Administer as _,
    env::memory::MemoryFs,
    label::Labels,
    matcher::Matcher,
    memory::{Budget, Consumer},
    sample::STALE_NAN,
    select::{Chunk, SelectRequest, SelectTenants as _},
    tenant::Tenant,
    time::{TimeRange, Timestamp, block_start},
};
use std::{ops::Range, sync::Arc};
use storage::bucket::DeletionRequest;

const TENANT: &str = "default-tenant";

/// Two peers that own every series except number 99. A peer that is `None` does not respond. Further peers may be
/// stand-ins.
struct Peers<const N: usize>([Option<Arc<Ingester>>; N]);

impl<const N: usize> Replicas for Peers<N> {
    fn shard(&self, _: &Tenant) -> Vec<usize> {
        (0..N).collect()
    }

    fn newest_held(&self, peer: usize, request: Bytes) -> BoxFuture<'_, Option<Bytes>> {
        Box::pin(async move { self.0[peer].as_ref()?.newest_held(request).await.ok().map(Bytes::from) })
    }

    fn quorum(&self) -> Option<usize> {
        Some(2)
    }

    fn owners_since(&self, _: &Tenant) -> Timestamp {
        at(5)
    }

    fn peers_of(&self, _: &Tenant, all: &[Labels]) -> Vec<Vec<usize>> {
        let peers = |labels: &Labels| Vec::from_iter((0..2).filter(|_| *labels != series(99)));
        all.iter().map(peers).collect()
    }

    fn send(&self, peer: usize, request: Vec<u8>) -> BoxFuture<'_, Option<Bytes>> {
        Box::pin(async move {
            let response = self.0[peer].as_ref()?.differing_chunks(request.into()).await;
            response.ok().map(Bytes::from)
        })
    }
}

async fn open(world: &World) -> Arc<Ingester> {
    let parts = IngesterParts {
        is_replica: true,
        ..IngesterParts::default()
    };
    world.open_with(parts).await
}

async fn replica() -> Arc<Ingester> {
    open(&World::in_memory(&MemoryFs::new())).await
}

async fn fill(ingester: &Ingester, [one, other]: [&Arc<Ingester>; 2]) -> u64 {
    let peers = Peers([Some(one.clone()), Some(other.clone())]);
    ingester.fill_holes(Arc::new(peers)).await.unwrap()
}

fn at(scrape: i64) -> Timestamp {
    block_start(NOW) + scrape * 15_000 + scrape % 3
}

async fn write(to: &[&Arc<Ingester>], tenant: &str, numbers: Range<usize>, scrapes: Range<i64>) {
    let value = |scrape| (scrape as f64 + tenant.len() as f64) / 7.0;
    let samples = Vec::from_iter(scrapes.map(|scrape| (at(scrape), value(scrape))));
    let all = Vec::from_iter(numbers.map(|number| (series(number), &samples[..])));
    for ingester in to {
        assert_eq!(push(ingester, &batch_of(tenant, &all)).await.exceptions, []);
    }
}

async fn chunks(ingester: &Ingester, tenant: &str) -> Vec<Chunk> {
    let request = SelectRequest::new(vec![Matcher::not_equal("__name__", "")], TimeRange::ALL);
    let select = ingester.tenant(&Tenant::new(tenant).unwrap());
    let (mut set, mut all) = (select.select(request).await.unwrap(), Vec::new());
    while let Some(batch) = set.next().await {
        for series in batch.unwrap() {
            (series.samples.for_each_chunk(&mut |chunk| all.push(chunk.clone()))).unwrap();
        }
    }
    all
}

async fn counts(ingester: &Ingester, tenant: &str) -> Vec<usize> {
    content(ingester, tenant).await.values().map(|of| of.len()).collect()
}

#[tokio::test]
async fn replicas_that_each_missed_writes_have_equal_chunks_after_copying_from_their_peers() {
    let (a, b, c, whole) = (replica().await, replica().await, replica().await, replica().await);
    let steps: [(&[_], _); 6] = [
        (&[&a, &b, &c, &whole], 0..20),
        (&[&b, &c, &whole], 20..24),
        (&[&a, &b, &c, &whole], 24..118),
        (&[&a, &c, &whole], 118..122),
        (&[&a, &b, &c, &whole], 122..200),
        (&[&a, &b, &whole], 200..204),
    ];
    for (to, scrapes) in steps {
        write(to, TENANT, 0..3, scrapes.clone()).await;
        write(to, "second", 0..2, scrapes.clone()).await;
        let sample = |scrape| (at(scrape), histogram(true, &[scrape as f64 * 1e6, 3.0]));
        let histograms = batch_of_histograms(7, &Vec::from_iter(scrapes.map(sample)));
        for ingester in to {
            push(ingester, &histograms).await;
        }
    }
    for ingester in [&a, &b, &whole] {
        push(ingester, &batch(&[(series(7), &[(at(204), STALE_NAN)])])).await;
    }
    assert_eq!(fill(&a, [&b, &c]).await, 6 * 4);
    assert_eq!(fill(&b, [&a, &c]).await, 6 * 4);
    assert_eq!(fill(&c, [&a, &b]).await, 6 * 4 + 1);
    assert_eq!(fill(&c, [&a, &b]).await, 0);
    write(&[&a, &b, &c, &whole], TENANT, 0..3, 204..270).await;
    for (ingester, tenant) in [&a, &b, &c].into_iter().flat_map(|of| [(of, TENANT), (of, "second")]) {
        assert_eq!(chunks(ingester, tenant).await, chunks(&whole, tenant).await);
    }
}

#[tokio::test]
async fn missed_samples_of_all_series_are_copied_across_several_requests_and_truncated_responses() {
    let (a, b, c) = (replica().await, replica().await, replica().await);
    write(&[&a, &b, &c], TENANT, 100..1300, 0..1).await;
    write(&[&b, &c], TENANT, 100..1300, 1..100).await;
    let bytes: usize = chunks(&b, TENANT).await.iter().map(|chunk| chunk.data.len()).sum();
    assert!(bytes / 1200 * 1024 > 512 << 10, "a page fits into a response");
    assert_eq!(fill(&a, [&b, &c]).await, 1200 * 99);
}

#[tokio::test]
async fn missed_samples_are_copied_only_if_a_quorum_agrees_and_this_node_owns_the_series() {
    let (a, b, c) = (replica().await, replica().await, replica().await);
    let of = |number, samples: &[(i64, f64)]| {
        let samples = Vec::from_iter(samples.iter().map(|(scrape, value)| (at(*scrape), *value)));
        batch(&[(series(number), &samples)])
    };
    push(&a, &of(0, &[(0, 1.0), (4, 9.0), (6, 1.0)])).await;
    push(
        &b,
        &of(0, &[(0, 1.0), (1, 1.0), (2, 1.0), (3, 1.0), (4, 1.0), (7, 1.0)]),
    )
    .await;
    push(&c, &of(0, &[(0, 1.0), (2, 2.0), (3, 1.0), (4, 1.0)])).await;
    write(&[&a, &b, &c], TENANT, 99..100, 0..1).await;
    write(&[&b, &c], TENANT, 98..100, 1..5).await;
    let mut expected = content(&a, TENANT).await;
    let without_c = Arc::new(Peers([Some(b.clone()), None]));
    assert_eq!(a.fill_holes(without_c).await, Ok(0));
    // The differing value of scrape 4 stays, because it was stored under other owners.
    assert_eq!(fill(&a, [&b, &c]).await, 1);
    let agreed = [3].map(|scrape| (at(scrape), 1f64.to_bits()));
    expected.get_mut(&series(0).to_string()).unwrap().extend(agreed);
    assert_eq!(content(&a, TENANT).await, expected);
}

#[tokio::test]
async fn value_that_the_quorum_refused_is_replaced_and_later_writes_survive_a_restart() {
    let (fs, b, c) = (MemoryFs::new(), replica().await, replica().await);
    let mut world = World::in_memory(&fs);
    let a = open(&world).await;
    let of = |tenant, value| batch_of(tenant, &[(series(1), &[(at(5), value), (at(6), value)][..])]);
    for tenant in [TENANT, "second"] {
        write(&[&a, &b, &c], tenant, 0..2, 0..5).await;
        for (ingester, first, second) in [(&a, 9.5, 1.5), (&b, 1.5, 9.5), (&c, 1.5, 9.5)] {
            push(ingester, &of(tenant, first)).await;
            push(ingester, &of(tenant, second)).await;
        }
    }
    for (ingester, others, replaced) in [(&b, [&a, &c], 0), (&a, [&b, &c], 4)] {
        let (mut conflicts, peers) = (Conflicts::default(), Peers(others.map(|other| Some(other.clone()))));
        ingester.take_conflicts(&mut conflicts);
        assert!(!conflicts.is_empty());
        assert_eq!(
            ingester.repair_conflicts(&conflicts, Arc::new(peers)).await,
            Ok(replaced)
        );
    }
    assert_eq!(content(&a, "second").await, content(&b, "second").await);
    for repeated in [of(TENANT, 1.5), of(TENANT, 9.5)] {
        assert_eq!(
            push(&a, &repeated).await.exceptions,
            push(&b, &repeated).await.exceptions
        );
    }
    write(&[&a, &b, &c], TENANT, 0..2, 7..12).await;
    assert_eq!(content(&a, TENANT).await, content(&b, TENANT).await);
    a.shutdown().await;
    world.next_process(&fs);
    let a = open(&world).await;
    fill(&a, [&b, &c]).await;
    a.cut_now().await.unwrap();
    for tenant in [TENANT, "second"] {
        assert_eq!(content(&a, tenant).await, content(&b, tenant).await);
    }
}

#[tokio::test]
async fn value_is_kept_while_a_stand_in_may_have_acknowledged_it() {
    for is_cut in [false, true] {
        let (fs, a, b, c) = (MemoryFs::new(), replica().await, replica().await, replica().await);
        let mut world = World::in_memory(&fs);
        let mut stand_in = open(&world).await;
        let of = |tenant, scrape, value| batch_of(tenant, &[(series(1), &[(at(scrape), value)][..])]);
        for (ingester, value) in [(&a, 9.5), (&b, 1.5), (&c, 1.5)] {
            for (tenant, scrape) in [(TENANT, 5), (TENANT, 6), ("second", 5)] {
                push(ingester, &of(tenant, scrape, value)).await;
            }
        }
        push(&stand_in, &of(TENANT, 5, 9.5)).await;
        if is_cut {
            stand_in.cut_now().await.unwrap();
            stand_in.shutdown().await;
            world.next_process(&fs);
            stand_in = open(&world).await;
        }
        let fill = |third| a.fill_holes(Arc::new(Peers([Some(b.clone()), Some(c.clone()), third])));
        assert_eq!(fill(None).await, Ok(0));
        assert_eq!(fill(Some(stand_in)).await, Ok(2));
        assert_eq!(content(&a, "second").await, content(&b, "second").await);
        let expected = replica().await;
        push(&expected, &of(TENANT, 5, 9.5)).await;
        push(&expected, &of(TENANT, 6, 1.5)).await;
        assert_eq!(content(&a, TENANT).await, content(&expected, TENANT).await);
    }
}

#[tokio::test]
async fn deleted_samples_are_not_copied_back_from_peers_that_have_yet_to_delete_them() {
    let (fs, b, c) = (MemoryFs::new(), replica().await, replica().await);
    let mut world = World::in_memory(&fs);
    let a = open(&world).await;
    for tenant in [TENANT, "second"] {
        write(&[&a, &b, &c], tenant, 0..2, 0..10).await;
        write(&[&b, &c], tenant, 0..2, 10..12).await;
        write(&[&a, &b, &c], tenant, 0..2, 12..20).await;
    }
    let (selectors, range) = (vec![vec![Matcher::equal("series", "0")]], TimeRange::new(at(5), at(10)));
    let request = DeletionRequest::new(ulid::Ulid(7), &Tenant::default(), &selectors, range);
    let request = request.with_members(["a".to_owned()].into(), NOW);
    a.apply_deletion(&request).await.unwrap();
    a.shutdown().await;
    world.next_process(&fs);
    let a = open(&world).await;
    // Unlike `apply_deletion`, `delete_series` stores no `DeletionRecord`.
    let second = Tenant::new("second").unwrap();
    a.delete_series(&second, selectors, range).await.unwrap();
    for tenant in [TENANT, "second"] {
        write(&[&a, &b, &c], tenant, 0..2, 20..21).await;
    }
    fill(&a, [&b, &c]).await;
    assert_eq!(counts(&a, TENANT).await, [15, 21]);
    assert_eq!(counts(&a, "second").await, [15, 20]);
}

#[tokio::test]
async fn restart_or_cut_after_copying_missed_samples_loses_no_write() {
    let (fs, b, c) = (MemoryFs::new(), replica().await, replica().await);
    let mut world = World::in_memory(&fs);
    let mut a = open(&world).await;
    let mut restart = async |ingester: Arc<Ingester>| {
        ingester.shutdown().await;
        world.next_process(&fs);
        open(&world).await
    };
    write(&[&a, &b, &c], TENANT, 0..1, 0..10).await;
    write(&[&b, &c], TENANT, 0..1, 10..12).await;
    write(&[&a, &b, &c], TENANT, 0..1, 12..20).await;
    write(&[&b, &c], TENANT, 0..1, 20..23).await;
    assert_eq!(fill(&a, [&b, &c]).await, 5);
    write(&[&a, &b, &c], TENANT, 0..1, 23..30).await;
    a = restart(a).await;
    assert_eq!(fill(&a, [&b, &c]).await, 2);
    assert_eq!(chunks(&a, TENANT).await, chunks(&b, TENANT).await);
    a.cut_now().await.unwrap();
    assert_eq!(fill(&a, [&b, &c]).await, 0, "the samples of a block were copied again");
    write(&[&b, &c], TENANT, 0..1, 30..32).await;
    write(&[&a, &b, &c], TENANT, 0..1, 32..40).await;
    assert_eq!(fill(&a, [&b, &c]).await, 2);
    a.cut_now().await.unwrap();
    a = restart(a).await;
    assert_eq!(content(&a, TENANT).await, content(&b, TENANT).await);
}

#[tokio::test]
async fn copying_missed_samples_is_refused_when_memory_is_full_or_the_request_is_truncated() {
    let (mut world, budget) = (World::in_memory(&MemoryFs::new()), Budget::new(256 << 20));
    world.env = world.env.with_memory(budget.clone());
    let (a, b, c) = (open(&world).await, replica().await, replica().await);
    write(&[&a, &b, &c], TENANT, 0..1, 0..1).await;
    write(&[&b, &c], TENANT, 0..1, 1..3).await;
    let taken = budget.charge(Consumer::Reads);
    taken.grow(200 << 20);
    let peers = Arc::new(Peers([Some(b.clone()), Some(c.clone())]));
    assert!(a.fill_holes(peers).await.unwrap_err().contains("--memory.limit"));
    assert!(
        a.differing_chunks(Bytes::new())
            .await
            .unwrap_err()
            .contains("--memory.limit")
    );
    drop(taken);
    assert_eq!(fill(&a, [&b, &c]).await, 2);
    assert_eq!(budget.charged(Consumer::Backfill), 0);
    let truncated = a.differing_chunks(Bytes::from_static(b"\x01a\x00\x09")).await;
    assert!(truncated.unwrap_err().starts_with("invalid request"));
}
