//! The containment of cardinality explosions, and histograms at a limit.

use crate::{limited::*, support::*};
use ingest::{SelectorLimit, SeriesLimits};
use model::{
    label::Labels,
    matcher::Matcher,
    push::{Origin, Push as _, SeriesId},
};
use std::time::Duration;

#[tokio::test(start_paused = true)]
async fn each_kind_of_cardinality_explosion_is_named_in_the_refusal_and_makes_room_for_other_series() {
    type Kind = (fn(usize) -> Labels, &'static str, &'static str);
    let kinds: [Kind; 3] = [
        (users, "metric \"requests\" grows", "\"user\", in job \"api\""),
        (
            |n| {
                labelled("flows", "from", n % 40)
                    .with("to", &(n / 40 % 11).to_string())
                    .with("port", &(n / 440).to_string())
            },
            "\"flows\"",
            "\"from\"",
        ),
        (|n| labelled("tags", &format!("tag_{n}"), 1), "\"tags\"", "\"__name__\""),
    ];
    for (explosion, metric, label) in kinds {
        let node = Node::with_limit(2000).await;
        assert_eq!(node.send("a", 0..300, pods).await, 300);
        assert_eq!(node.send("a", 0..1200, explosion).await, 1200);
        node.wait(MINUTE);
        assert_eq!(node.send("a", 0..3000, explosion).await, 1700, "{metric}");
        node.assert_says("a", &["is reached", "active_series_max: 2000", metric, label]);
        assert_eq!(node.send("a", 300..800, pods).await, 500, "{metric}");
        assert_eq!(node.active("a"), 2000);
        assert_eq!(
            content(&node.ingester, "a").await.len(),
            2500,
            "closed series keep their samples"
        );

        node.wait(MINUTE);
        assert_eq!(node.send("a", 1200..3000, explosion).await, 0, "the newest are closed");
        assert_eq!(node.send("a", 0..1200, explosion).await, 1200, "the oldest continue");
        assert_eq!(node.end("a", 700..800, pods).await, 100);
        assert_eq!(
            node.send("a", 1200..3000, explosion).await,
            100,
            "closed series return when they fit"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn refusal_names_the_explosion_if_its_series_are_closed_by_their_own_batch() {
    let node = Node::with_limit(2000).await;
    assert_eq!(node.send("a", 0..2000, users).await, 2000);
    node.wait(MINUTE);
    let sample = [(node.now(), 1.0)];
    let labels = (0..2000).map(users).chain((0..10).map(pods));
    let batch = Vec::from_iter(labels.map(|labels| (labels, &sample[..])));
    assert_eq!(node.push("a", &batch).await, 2000);
    node.assert_says("a", &["active_series_max: 2000", "\"user\", in job \"api\""]);
}

#[tokio::test(start_paused = true)]
async fn growth_of_any_shape_may_use_the_whole_limit() {
    let by_metric = |n: usize| labelled(&format!("m{}", n / 200), "n", n % 200);
    for labels in [pods as fn(usize) -> Labels, users, by_metric, singles, buckets] {
        let node = Node::with_limit(2000).await;
        assert_eq!(node.send("a", 0..100, |n| labelled("old", "n", n)).await, 100);
        for _ in 0..2 {
            assert_eq!(node.send("a", 0..1900, labels).await, 1900, "{}", labels(0));
            node.wait(MINUTE);
        }
        assert!(node.send("a", 0..2100, labels).await < 2100);
        node.assert_says("a", &["the tenant's limit of active series is reached"]);
        assert_eq!(node.active("a"), 2000);
    }
}

#[tokio::test(start_paused = true)]
async fn established_series_are_never_closed_even_after_a_cut_and_a_power_loss() {
    let mut node = Node::with_limit(2000).await;
    for _ in 0..20 {
        assert_eq!(node.send("a", 0..1200, users).await, 1200);
        node.wait(4 * MINUTE);
        tokio::time::sleep(Duration::from_secs(2)).await;
    }
    // The head no longer has the first samples of those series.
    node.ingester.cut_now().await.unwrap();
    node.restart().await;
    assert_eq!(node.send("a", 0..3000, users).await, 2000);
    assert_eq!(node.send("a", 0..500, pods).await, 500);
    let keys = |number| labelled("cache_hits", "key", number);
    assert!(node.send("a", 0..3000, keys).await < 200);
    node.wait(MINUTE);
    assert_eq!(node.send("a", 0..1200, users).await, 1200);
}

#[tokio::test(start_paused = true)]
async fn established_explosion_takes_no_room_from_others_and_is_still_named() {
    let node = Node::with_limit(1000).await;
    for _ in 0..16 {
        node.send("a", 0..800, users).await;
        node.wait(4 * MINUTE);
    }
    let keys = |number| labelled("cache_hits", "key", number);
    assert_eq!(node.send("a", 0..200, keys).await, 200);
    assert_eq!(node.send("a", 0..3000, users).await, 800);
    node.assert_says("a", &["\"requests\""]);
}

#[tokio::test(start_paused = true)]
async fn backlog_that_no_pair_dominates_is_closed_down_to_the_limit_also_beside_current_samples() {
    let (node, current) = (Node::with_limit(1000).await, [(NOW, 1.0)]);
    let late = [(NOW - 90 * 60_000, 1.0)];
    for first in (0..4000).step_by(100) {
        let backlog = (first..first + 100).map(|number| (singles(number), &late[..]));
        node.push(
            "a",
            &Vec::from_iter([(pods(0), &current[..])].into_iter().chain(backlog)),
        )
        .await;
    }
    node.send("a", 0..4000, singles).await;
    node.wait(MINUTE);
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert_eq!(node.active("a"), 1000);
}

#[tokio::test(start_paused = true)]
async fn backlog_beyond_the_limit_is_still_young_after_a_power_loss() {
    for is_saved in [true, false] {
        let (mut node, late) = (Node::with_limit(1000).await, [(NOW - 90 * 60_000, 1.0)]);
        node.send("a", 0..300, pods).await;
        tokio::time::sleep(Duration::from_secs(2)).await;
        node.send_samples("a", 0..4000, users, &late).await;
        match is_saved {
            true => node.restart().await,
            false => node.restart_at_once().await,
        }
        node.send("a", 0..4000, users).await;
        node.wait(MINUTE);
        tokio::time::sleep(Duration::from_secs(2)).await;
        assert_eq!(node.active("a"), 1000);
        assert_eq!(node.send("a", 0..300, pods).await, 300);
    }
}

#[tokio::test(start_paused = true)]
async fn backlog_within_the_limit_is_established_beside_ended_series_and_after_a_cut_and_a_power_loss() {
    let mut node = Node::with_limit(1000).await;
    let api = |number| labelled("api", "pod", number);
    for (first, minutes) in [(1000, 100), (2000, 90), (0, 70)] {
        let late = [(NOW - minutes * 60_000, 1.0)];
        let backlog = (first..first + 700).map(|number| (api(number), &late[..]));
        node.push("a", &Vec::from_iter(backlog)).await;
    }
    for _ in 0..2 {
        node.wait(MINUTE);
        node.send("a", 0..700, api).await;
        assert_eq!(node.send("a", 0..5000, users).await, 300);
        assert_eq!(node.send("a", 0..700, api).await, 700);
        node.ingester.cut_now().await.unwrap();
        node.restart().await;
    }
}

#[tokio::test(start_paused = true)]
async fn late_series_are_closed_down_to_the_limit_of_a_selector_or_the_process() {
    let selector = || SelectorLimit::new("users", vec![Matcher::not_equal("user", "")], 1000);
    let of_selector = || SeriesLimits::default().with_selectors(move |_| vec![selector()]);
    for (minutes, is_selector) in [(7, true), (7, false), (90, true), (90, false)] {
        let node = Node::start(1024 << 20, |world| {
            world.settings.series_limits = if is_selector {
                of_selector()
            } else {
                SeriesLimits::new(|_| None, || Some(1000))
            };
        })
        .await;
        let late = [(NOW - minutes * 60_000, 1.0)];
        node.send("a", 0..1, users).await;
        for first in (1..4000).step_by(100) {
            let backlog = (first..first + 100).map(|number| (users(number), &late[..]));
            node.push("a", &Vec::from_iter(backlog)).await;
        }
        node.send("a", 0..4001, users).await;
        node.wait(MINUTE);
        tokio::time::sleep(Duration::from_secs(2)).await;
        assert_eq!(node.active("a"), 1000, "{minutes} {is_selector}");
    }
}

#[tokio::test(start_paused = true)]
async fn two_explosions_of_equal_size_both_make_room() {
    let node = Node::with_limit(40_000).await;
    let sessions = |number| labelled("logins", "session", number);
    node.send("a", 0..20_000, users).await;
    node.send("a", 0..20_000, sessions).await;
    assert_eq!(node.send("a", 0..8000, singles).await, 8000);
    node.wait(MINUTE);
    let kept = [
        node.send("a", 0..20_000, users).await,
        node.send("a", 0..20_000, sessions).await,
    ];
    assert!(kept.iter().all(|kept| (14_000..18_000).contains(kept)), "{kept:?}");
}

#[tokio::test(start_paused = true)]
async fn other_jobs_keep_the_metric_that_explodes_in_one() {
    let node = Node::with_limit(1000).await;
    assert_eq!(node.send("a", 0..3000, users).await, 1000);
    for job in ["web", ""] {
        assert_eq!(
            node.send("a", 0..100, |number| users(number).with("job", job)).await,
            100
        );
    }
    assert_eq!(node.send("a", 0..3000, users).await, 800);
}

#[tokio::test(start_paused = true)]
async fn pairs_of_similar_size_do_not_displace_each_other() {
    let node = Node::with_limit(20_000).await;
    assert_eq!(node.send("a", 0..21_000, pods).await, 20_000);
    node.wait(MINUTE);
    assert_eq!(node.send("a", 0..20_000, pods).await, 20_000);
}

#[tokio::test(start_paused = true)]
async fn owners_that_admitted_series_in_different_orders_close_the_same() {
    let mut kept = Vec::new();
    for order in [|number| users(number), |number| users(999 - number)] as [fn(usize) -> Labels; 2] {
        let node = Node::with_limit(1000).await;
        assert_eq!(
            node.send("a", 0..1000, order).await + node.send("a", 0..300, pods).await,
            1300
        );
        node.wait(MINUTE);
        assert_eq!(node.send("a", 0..1000, users).await, 700);
        kept.push(content(&node.ingester, "a").await);
    }
    assert!(kept[0] == kept[1]);
}

#[tokio::test(start_paused = true)]
async fn series_that_other_members_admitted_may_double_the_limit_and_stay_if_they_moved() {
    for (origin, kept) in [(Origin::New, 100), (Origin::Admitted, 100), (Origin::Moved, 200)] {
        let mut node = Node::with_limit(100).await;
        let all = Vec::from_iter((0..300).map(|number| (users(number), &[(NOW, 1.0)][..])));
        let outcome = node
            .ingester
            .push_from(origin, &batch_of("a", &all), NOW)
            .await
            .unwrap();
        assert_eq!(outcome.refs.len(), if origin == Origin::New { 100 } else { 200 });
        node.restart().await;
        node.wait(MINUTE);
        tokio::time::sleep(Duration::from_secs(2)).await;
        assert_eq!(node.send("a", 0..300, users).await, kept, "{origin:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn series_that_are_closed_and_reopened_at_every_scrape_are_not_churn() {
    let node = Node::with_limit(100).await;
    for _ in 0..60 {
        let sample = [(node.now(), 1.0)];
        let batch = batch_of(
            "a",
            &Vec::from_iter((0..200).map(|number| (users(number), &sample[..]))),
        );
        let outcome = node.ingester.push_from(Origin::Admitted, &batch, node.now()).await;
        assert_eq!(outcome.unwrap().refs.len(), 200);
        node.wait(Duration::from_secs(15));
        assert_eq!(node.send("a", 200..300, users).await, 0, "this closes the excess");
        assert_eq!(node.send("a", 0..200, users).await, 100);
        node.wait(Duration::from_secs(15));
    }
    assert_eq!(node.send("a", 0..10, pods).await, 10);
}

#[tokio::test(start_paused = true)]
async fn explosion_stays_contained_after_a_power_loss() {
    let mut node = Node::with_limit(2000).await;
    node.send("a", 0..1500, pods).await;
    assert_eq!(node.send("a", 0..1000, users).await, 500);
    assert_eq!(node.send("a", 1500..1600, pods).await, 100);
    for _ in 0..10 {
        node.wait(4 * MINUTE);
        assert_eq!(
            node.send("a", 0..1600, pods).await + node.send("a", 0..1000, users).await,
            2000
        );
    }
    node.ingester.cut_now().await.unwrap();
    node.restart().await;
    assert_eq!(node.send("a", 1600..1700, pods).await, 100);
    node.wait(MINUTE);
    assert_eq!(node.send("a", 0..1000, users).await, 300);
    assert_eq!(node.active("a"), 2000);
}

#[tokio::test(start_paused = true)]
async fn explosion_stays_contained_through_an_outage_of_its_sender() {
    let node = Node::with_limit(2000).await;
    node.send("a", 0..1500, pods).await;
    assert_eq!(node.send("a", 0..1000, users).await, 500);
    for _ in 0..30 {
        node.wait(MINUTE);
        tokio::time::sleep(Duration::from_secs(2)).await;
    }
    let backlog = [(NOW + 60_000, 1.0)];
    assert_eq!(node.send_samples("a", 0..1000, users, &backlog).await, 500);
    assert_eq!(node.send_samples("a", 0..1600, pods, &backlog).await, 1600);
}

#[tokio::test(start_paused = true)]
async fn closed_series_is_unknown_by_its_reference() {
    let node = Node::with_limit(100).await;
    let all: Vec<_> = (0..100).map(|number| (users(number), &[(NOW, 1.0)][..])).collect();
    let refs = push(&node.ingester, &batch_of("a", &all)).await.refs;
    assert_eq!(node.send("a", 0..1, pods).await, 1);
    let mut batch = batch_of("a", &all);
    for (position, known) in refs {
        batch.series[position as usize].id = SeriesId::Known(known);
    }
    assert_eq!(push(&node.ingester, &batch).await.unknown.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn labels_without_samples_find_open_series_and_neither_create_nor_reopen_any() {
    let node = Node::with_limit(100).await;
    assert_eq!(node.send("a", 0..100, users).await, 100);
    assert_eq!(node.send("a", 0..10, pods).await, 10);
    node.wait(MINUTE);
    assert_eq!(node.end("a", 0..10, pods).await, 10);
    let lookup = Vec::from_iter((0..300).map(|number| (users(number), &[][..])));
    for (tenant, open) in [("a", 90), ("b", 0), ("a", 90)] {
        let outcome = push(&node.ingester, &batch_of(tenant, &lookup)).await;
        assert_eq!((outcome.refs.len(), outcome.exceptions.len()), (open, 0), "{tenant}");
    }
    assert_eq!(node.in_head("a"), 110);
}

#[tokio::test(start_paused = true)]
async fn lowered_limit_closes_only_young_series() {
    let mut node = Node::with_limit(2000).await;
    for _ in 0..16 {
        node.send("a", 0..1500, users).await;
        node.wait(4 * MINUTE);
    }
    node.send("a", 0..2000, users).await;
    node.world.settings.tenant_series_max = 1000;
    node.restart().await;
    node.wait(MINUTE);
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert_eq!(node.send("a", 0..1500, users).await, 1500);
    assert!(node.send("a", 1500..2100, users).await <= 40);
}

#[tokio::test(start_paused = true)]
async fn noisy_tenant_makes_room_for_others_under_the_process_limit() {
    let limits = |world: &mut World| world.settings.series_limits = SeriesLimits::new(|_| None, || Some(2000));
    for noise in [users as fn(usize) -> Labels, pods] {
        let node = Node::start(1024 * MIB, limits).await;
        node.send("quiet", 0..200, pods).await;
        assert_eq!(node.send("noisy", 0..3000, noise).await, 1800);
        node.assert_says("noisy", &["process active_series_max: 2000", "grows fastest"]);
        assert_eq!(node.send("quiet", 200..250, pods).await, 50);
        assert_eq!(node.send("new", 0..50, users).await, 50);
        assert_eq!(
            ["quiet", "new", "noisy"].map(|tenant| node.active(tenant)),
            [250, 50, 1700]
        );
    }
}

#[tokio::test(start_paused = true)]
async fn explosion_of_a_label_shared_by_several_histograms_is_contained() {
    let path = |n: usize| {
        let series = labelled(["duration_bucket", "size_bucket"][n % 2], "le", n / 2 % 15);
        series
            .with("pod", &(n / 30 % 5).to_string())
            .with("path", &(n / 150).to_string())
    };
    let node = Node::with_limit(10_000).await;
    assert_eq!(node.send("a", 0..1000, pods).await, 1000);
    assert_eq!(node.send("a", 0..10_000, path).await, 9000);
    node.assert_says("a", &["by label \"path\""]);
    assert_eq!(node.send("a", 1000..2000, pods).await, 1000);
}

/// Returns the only series of metric `number`. No pair of such series is large enough to make room.
fn singles(number: usize) -> Labels {
    labelled(&format!("m{number}"), "n", 1)
}

/// Returns series `number` of histograms with eight buckets, a sum and a count.
fn buckets(number: usize) -> Labels {
    let series = |name| labelled(name, "route", number / 10);
    match number % 10 {
        8 => series("latency_sum"),
        9 => series("latency_count"),
        bucket => series("latency_bucket").with("le", &bucket.to_string()),
    }
}

/// Returns how many of the histograms in [`buckets`] have samples at the current time. Each must have all its series.
async fn whole_histograms(node: &Node) -> usize {
    let stored = content(&node.ingester, "a").await;
    let is_stored = |number| (stored.get(&buckets(number).to_string())).is_some_and(|at| at.contains_key(&node.now()));
    let series = (0..200).map(|route| {
        (10 * route..10 * route + 10)
            .filter(|number| is_stored(*number))
            .count()
    });
    series.inspect(|series| assert_eq!(series % 10, 0)).sum::<usize>() / 10
}

#[tokio::test(start_paused = true)]
async fn histograms_are_admitted_and_closed_whole() {
    let node = Node::with_limit(1005).await;
    node.send("a", 0..100, pods).await;
    // One request lists the series by metric and bucket, not by histogram.
    let samples = [(NOW, 1.0)];
    let all: Vec<_> = (0..2000)
        .map(|n| (buckets(n % 200 * 10 + n / 200), &samples[..]))
        .collect();
    assert_eq!(node.push("a", &all).await, 900);
    assert_eq!(whole_histograms(&node).await, 90);

    assert_eq!(node.send("a", 100..137, pods).await, 37);
    node.wait(5 * MINUTE - Duration::from_secs(1));
    node.send("a", 0..2000, buckets).await;
    assert_eq!(whole_histograms(&node).await, 86);
}

#[tokio::test(start_paused = true)]
async fn histogram_that_is_split_over_requests_at_the_limit_causes_a_warning() {
    let node = Node::with_limit(1000).await;
    node.send("a", 0..975, singles).await;
    assert_eq!(node.send("a", 0..50, |n| buckets(2 * n)).await, 25);
    assert_eq!(node.send("a", 0..50, |n| buckets(2 * n + 1)).await, 0);
    assert_eq!(node.warnings("a", "latency_bucket").await.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn reads_of_a_histogram_that_had_series_refused_warn_also_after_a_power_loss() {
    let mut node = Node::with_limit(1000).await;
    node.send("b", 0..10, buckets).await;
    assert_eq!(node.send("a", 0..200, |n| buckets(10 * n)).await, 200);
    assert_eq!(node.warnings("a", "latency_bucket").await, [""; 0]);
    assert!(node.send("a", 0..2000, buckets).await < 2000);
    for _ in 0..2 {
        let warnings = node.warnings("a", "latency_bucket").await;
        assert!(
            matches!(&warnings[..], [one] if one.text.contains("\"latency\"") && !one.is_gap()),
            "{warnings:?}"
        );
        assert_eq!(node.warnings("a", "up").await, [""; 0]);
        assert_eq!(node.warnings("b", "latency_bucket").await, [""; 0]);
        node.restart().await;
    }
}

#[tokio::test(start_paused = true)]
async fn reads_stop_warning_once_retries_have_stored_every_refused_histogram() {
    let all = [(NOW - 2, 1.0), (NOW - 1, 1.0), (NOW, 1.0)];
    for (retried, warnings) in [(&all[..], 0), (&[all[0], all[2]][..], 1), (&[(NOW + 1, 1.0)][..], 1)] {
        let node = Node::with_limit(1000).await;
        node.send("a", 0..1000, singles).await;
        assert_eq!(node.send_samples("a", 0..20, buckets, &all).await, 0);
        node.end("a", 0..1000, singles).await;
        assert_eq!(node.send_samples("b", 0..20, buckets, &all).await, 20);
        assert_eq!(node.send_samples("a", 0..10, buckets, &all).await, 10);
        assert_eq!(node.warnings("a", "latency_bucket").await.len(), 1);
        assert_eq!(node.send_samples("a", 10..20, buckets, retried).await, 10);
        assert_eq!(node.warnings("a", "latency_bucket").await.len(), warnings);
    }
}

#[tokio::test(start_paused = true)]
async fn reads_keep_warning_if_a_retried_histogram_is_admitted_but_loses_a_sample() {
    let (node, samples) = (Node::with_limit(1000).await, [(NOW / 2, 1.0), (NOW, 1.0)]);
    node.send("a", 0..1000, singles).await;
    assert_eq!(node.send_samples("a", 0..10, buckets, &samples).await, 0);
    node.end("a", 0..1000, singles).await;
    assert_eq!(node.send_samples("a", 0..10, buckets, &samples).await, 10);
    assert_eq!(node.warnings("a", "latency_bucket").await.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn explosion_that_has_ended_gives_no_room_to_the_next() {
    let node = Node::with_limit(2000).await;
    node.send("a", 0..500, pods).await;
    assert_eq!(node.send("a", 0..3000, users).await, 1500);
    node.end("a", 400..1500, users).await;
    let keys = |number| labelled("cache_hits", "key", number);
    assert_eq!(node.send("a", 0..3000, keys).await, 1100);
    node.assert_says("a", &["\"cache_hits\"", "\"key\""]);
    assert_eq!(node.send("a", 0..400, users).await, 400);
}

#[tokio::test(start_paused = true)]
async fn explosion_of_a_sender_that_catches_up_is_closed_down_to_the_limit() {
    let node = Node::with_limit(2000).await;
    node.send("a", 0..500, pods).await;
    // Series with samples this old would count as established, had they been checked against the limit.
    let late = [(NOW - 90 * 60_000, 1.0)];
    assert_eq!(node.send_samples("a", 0..8000, users, &late).await, 8000);
    node.send("a", 0..8000, users).await;
    tokio::time::sleep(Duration::from_secs(2)).await;
    node.wait(MINUTE);
    let kept = node.send("a", 0..8000, users).await;
    assert!((1500..1700).contains(&kept), "{kept}");
    assert_eq!(node.send("a", 0..500, pods).await, 500);
}

#[tokio::test(start_paused = true)]
async fn small_tenant_that_explodes_makes_room_for_a_large_one() {
    let limits = |world: &mut World| world.settings.series_limits = SeriesLimits::new(|_| None, || Some(2000));
    let node = Node::start(1024 * MIB, limits).await;
    node.send("large", 0..1200, pods).await;
    assert_eq!(node.send("small", 0..3000, users).await, 800);
    assert_eq!(node.send("large", 1200..1300, pods).await, 100);
}
