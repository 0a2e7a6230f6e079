//! Detection of a replica label that an exporter sets itself.

use crate::{limited::*, support::*};
use model::label::Labels;

#[tokio::test(start_paused = true)]
async fn series_of_one_scraper_are_reported_and_those_of_a_pair_are_not() {
    // Each series is `METRIC REPLICA SCRAPER`, with the seconds of two samples and their value.
    type Case = (&'static str, &'static [(&'static str, [i64; 2], f64)]);
    let reported: [Case; 3] = [
        ("own", &[("lag db1", [0, 15], 1.0), ("lag db2", [0, 15], 5.0)]),
        ("unlabelled", &[("lag", [0, 15], 1.0), ("lag db2", [0, 15], 5.0)]),
        ("target", &[("up db1 a", [0, 15], 1.0), ("up db2 a", [7, 22], 1.0)]),
    ];
    let harmless: [Case; 4] = [
        ("pair", &[("cpu a", [0, 15], 1.0), ("cpu b", [7, 22], 2.0)]),
        ("both", &[("cpu a a", [0, 15], 1.0), ("cpu b b", [0, 15], 2.0)]),
        ("renamed", &[("up old a", [0, 15], 1.0), ("up new a", [30, 45], 1.0)]),
        ("labelled", &[("cpu", [0, 15], 1.0), ("cpu a", [30, 45], 2.0)]),
    ];
    let node = Node::with_limit(1000).await;
    for (tenant, series) in reported.iter().chain(&harmless) {
        for (text, seconds, value) in *series {
            let labels = Labels::new(["__name__", "replica", "scraper"].into_iter().zip(text.split(' '))).unwrap();
            let samples = seconds.map(|second| (NOW - 60_000 + second * 1000, *value));
            assert_eq!(node.push(tenant, &[(labels, &samples)]).await, 1);
        }
    }
    assert_eq!(tenants_with_own_label(&node), reported.map(|(tenant, _)| tenant));
}

#[tokio::test(start_paused = true)]
async fn series_of_one_request_are_reported_unless_it_copies_history_or_repeats_a_series() {
    let node = Node::with_limit(1000).await;
    node.ingester.sample_requests();
    for (tenant, replicas, age) in [
        ("target", ["db1", "db2"], 0),
        ("history", ["a", "b"], 3_600_000),
        ("repeated", ["a", "a"], 0),
    ] {
        let samples = [(NOW - age, 1.0)];
        let up = |replica| {
            (
                Labels::new([("__name__", "up"), ("replica", replica)]).unwrap(),
                &samples[..],
            )
        };
        node.push(tenant, &replicas.map(up)).await;
    }
    assert_eq!(tenants_with_own_label(&node), ["target"]);
    assert!(tenants_with_own_label(&node).is_empty(), "a request is examined once");
}

fn tenants_with_own_label(node: &Node) -> Vec<String> {
    let found = node
        .ingester
        .metrics_with_own_label(&["replica".into()], &["scraper"], 0);
    found.iter().map(|(tenant, ..)| tenant.to_string()).collect()
}
