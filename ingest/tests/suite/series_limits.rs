//! Series limits by memory and by selector.

use crate::{limited::*, support::*};
use ingest::{SelectorLimit, SeriesLimits};
use model::{
    histogram::{Histogram, Span},
    label::Labels,
    matcher::Matcher,
    memory::{Budget, Consumer, Demand},
    metadata::Metadata,
    push::SeriesId,
    sample::HistogramSample,
    tenant::Tenant,
};
use std::{sync::Arc, time::Duration};

#[tokio::test(start_paused = true)]
async fn series_memory_is_charged_by_label_size_and_equally_after_a_restart() {
    let large = |n: usize| users(n).with("trace", &format!("{n}{}", "x".repeat(20_000)));
    for (labels, accepted) in [(users as fn(usize) -> Labels, 6000..6700), (large, 190..210)] {
        let mut node = Node::start(8 * MIB, |_| {}).await;
        let found = node.send("noisy", 0..accepted.end + 500, labels).await;
        assert!(accepted.contains(&found), "{found}");
        node.assert_says("noisy", &["--memory.limit is 8 MiB", "\"requests\""]);
        assert_eq!(node.send("quiet", 0..100, pods).await, 100);
        tokio::time::sleep(2 * MINUTE).await;
        let charged = node.charged();
        assert!((3 * MIB..9 * MIB / 2).contains(&charged), "{charged}");

        node.ingester.shutdown().await;
        node.world.next_process(&node.fs);
        node.world.env = node.world.env.clone().with_memory(Budget::new(8 * MIB));
        node.ingester = node.world.open().await;
        tokio::time::sleep(Duration::from_secs(2)).await;
        assert_eq!(node.charged(), charged);
    }
}

#[tokio::test(start_paused = true)]
async fn small_tenant_has_room_when_another_has_filled_the_memory_without_an_explosion() {
    let node = Node::start(8 * MIB, |_| {}).await;
    let large = node.send("large", 0..10_000, pods).await;
    // After an hour these series are established, so none can be closed.
    for _ in 0..16 {
        node.wait(4 * MINUTE);
        assert_eq!(node.send("large", 0..large, pods).await, large);
    }
    assert_eq!(node.send("large", large..large + 100, pods).await, 0);
    for tiny in 0..30 {
        assert_eq!(node.send(&format!("tiny{tiny}"), 0..1, pods).await, 1);
    }
    let small = node.send("small", 0..2000, pods).await;
    assert!((large / 12..=large / 8).contains(&small), "{small} beside {large}");
    assert_eq!(node.active("large"), large as u64);
}

#[tokio::test(start_paused = true)]
async fn explicit_series_limit_overrides_the_memory_share_but_not_the_budget_thresholds() {
    let limits = |world: &mut World| world.settings.series_limits = SeriesLimits::new(|_| None, || Some(0));
    let node = Node::start(4 * MIB, limits).await;
    node.send("a", 0..10_000, pods).await;
    let budget = node.world.env.memory();
    assert!((budget.threshold(Demand::GrowingSeries)..budget.threshold(Demand::Write)).contains(&node.charged()));
    assert!(budget.refusals(Demand::NewSeries) > 0);
}

#[tokio::test(start_paused = true)]
async fn memory_spike_delays_new_series_but_refuses_none() {
    let node = Node::start(16 * MIB, |_| {}).await;
    node.send("a", 0..2000, users).await;
    let spike = node.world.env.memory().charge(Consumer::Writes);
    spike.grow(14 * MIB);
    let batch = batch_of("a", &[(users(0), &[(NOW + 1, 1.0)]), (users(2000), &[(NOW, 1.0)])]);
    for _ in 0..10 {
        let error = try_push(&node.ingester, &batch).await.unwrap_err();
        assert!(error.to_string().contains("--memory.limit"), "{error}");
        tokio::time::sleep(Duration::from_secs(5)).await;
    }
    drop(spike);
    assert_eq!(node.send("a", 2000..3000, users).await, 1000);
}

#[tokio::test(start_paused = true)]
async fn selector_limit_refuses_only_matching_series_until_old_ones_end() {
    let selector = || {
        vec![
            Matcher::equal("__name__", "requests"),
            Matcher::not_equal("method", "PUT"),
        ]
    };
    let limits = SeriesLimits::default().with_selectors(move |_| vec![SelectorLimit::new("gets", selector(), 30)]);
    let mut node = Node::start(1024 * MIB, |world| world.settings.series_limits = limits).await;
    assert_eq!(node.send("a", 0..200, users).await, 130);
    node.assert_says("a", &["series_limits: 30 on this node for gets"]);
    assert_eq!(node.send("b", 0..60, users).await, 60);

    node.ingester.shutdown().await;
    node.world.next_process(&node.fs);
    node.ingester = node.world.open().await;
    assert_eq!(node.send("a", 200..202, users).await, 1);

    assert_eq!(node.end("a", 0..20, users).await, 20);
    assert_eq!(node.send("a", 300..400, users).await, 60);
}

#[tokio::test(start_paused = true)]
async fn histograms_metadata_and_tenants_are_limited_by_the_memory_budget() {
    let node = Node::start(8 * MIB, |_| {}).await;
    node.send("a", 0..100, users).await;
    let histogram = Arc::new(Histogram {
        count: 1000.0,
        positive_spans: vec![Span {
            offset: 0,
            length: 1000,
        }],
        positive_buckets: vec![1.0; 1000],
        ..Histogram::default()
    });
    let mut batch = batch_of("a", &[]);
    // Send histograms first to the 100 existing float series, then to 100 new series.
    for number in 0..200 {
        let (at, start, histogram) = (NOW + 1, 0, Arc::clone(&histogram));
        batch.histograms.push(HistogramSample { at, start, histogram });
        batch.finish_series(SeriesId::New(users(number)));
    }
    let stored = 200 - push(&node.ingester, &batch).await.exceptions.len();
    assert!((30..45).contains(&stored), "{stored}");
    assert!((3 * MIB..=4 * MIB).contains(&node.charged()));

    let node = Node::start(8 * MIB, |_| {}).await;
    let mut batch = batch_of("a", &[]);
    batch.metadata.extend((0..1000).map(|number| Metadata {
        family: format!("m{number}"),
        help: "x".repeat(10_000),
        ..Metadata::default()
    }));
    push(&node.ingester, &batch).await;
    assert!((MIB / 10..MIB / 7).contains(&node.charged()), "{}", node.charged());
    let mut tenants = 1;
    for number in 0..600 {
        tenants += node.send(&format!("t{number}"), 0..1, pods).await;
    }
    assert_eq!((tenants, node.ingester.series_by_tenant().len()), (512, 512));
    assert_eq!(node.send("t0", 0..5, pods).await, 5);
}

#[tokio::test(start_paused = true)]
async fn posting_lists_count_against_the_memory_limit_in_writes_and_replay() {
    let one_id = |n: usize| (0..30).fold(pods(0), |labels, name| labels.with(&format!("l{name}"), &n.to_string()));
    let new_names = |n: usize| (0..20).fold(pods(0), |labels, name| labels.with(&format!("l{n}_{name}"), "1"));
    for (labels, series_bytes) in [(one_id as fn(usize) -> Labels, 30 * 48), (new_names, 20 * 416)] {
        let node = Node::start(16 * MIB, |_| {}).await;
        let accepted = node.send("a", 0..8_000, labels).await;
        assert!(accepted * series_bytes < 9 * MIB, "{accepted}");
        assert!(node.charged() > accepted * series_bytes);

        // Restart with a quarter of the memory. The series no longer fit, so replay writes them to blocks.
        let Node {
            mut world, ingester, ..
        } = node;
        ingester.shutdown().await;
        drop(ingester);
        world.env = world.env.with_memory(Budget::new(4 * MIB));
        let blocks = world.open().await.blocks(&Tenant::new("a").unwrap());
        assert_eq!(
            blocks.iter().map(|meta| meta.stats.num_samples).sum::<u64>(),
            accepted as u64
        );
    }
}
