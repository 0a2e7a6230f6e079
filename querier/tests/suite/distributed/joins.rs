//! Tests the push-down of joins, subqueries and defaults against an evaluation that holds all series at once.

use super::{
    cluster::{Cluster, Data, Node},
    counters, graph, plain, series,
};
use promql::engine::{Engine, Query};

/// 200 counters spread over three members, and an info metric whose group 0 moves to another team at step 5.
async fn start(more: Data) -> Cluster {
    let info = |group: usize, team: &str, points: Vec<(i64, f64)>| {
        series(
            &[
                ("__name__", "info"),
                ("group", &group.to_string()),
                ("team", team),
                ("other", "x"),
            ],
            points,
        )
    };
    let mut all = counters(200, 0..11);
    all.extend((1..9).map(|group| info(group, ["a", "b"][group % 2], vec![(0, 1.0), (7, 2.0)])));
    all.push(info(
        0,
        "a",
        vec![(0, 1.0), (5, f64::from_bits(model::sample::STALE_NAN_BITS))],
    ));
    all.push(info(0, "c", vec![(5, 1.0)]));
    all.extend(more);
    Cluster::start(
        (0..3)
            .map(|first| Node::member(all.iter().skip(first).step_by(3).cloned().collect()))
            .collect(),
    )
    .await
}

/// Returns whether the query succeeds. Statistics by step turn off the aggregation in batches.
async fn agrees(cluster: &Cluster, text: &str) -> bool {
    let run = async |is_pushed: bool| {
        let query = Query {
            use_start_timestamps: None,
            stats_by_step: !is_pushed,
            ..graph(text)
        };
        let result = cluster.evaluate(&Engine::default(), &query, &plain(), is_pushed).await;
        let result = result.map_err(|error| error.to_string())?;
        let (stats, notes) = (&result.stats, (&result.warnings, &result.infos));
        Ok::<_, String>(format!(
            "{:?} {notes:?} {} {}",
            result.value,
            stats.series,
            super::exact_samples(text, stats)
        ))
    };
    let found = run(true).await;
    assert_eq!(found, run(false).await, "{text}");
    found.is_ok()
}

#[tokio::test]
async fn joins_subqueries_and_defaults_are_aggregated_by_the_members() {
    // With this many groups no selector is narrowed, so both evaluations must report the same statistics.
    let unused = |group: usize| series(&[("__name__", "info"), ("group", &group.to_string())], [(0, 1.0)]);
    let cluster = start((10..40).map(unused).collect()).await;
    for text in [
        "sum by (team) (m_total * on (group) group_left (team) info)",
        "max by (team) (info / ignoring (id, team, other) group_right (team) increase(m_total[1m]))",
        "sum by (team) (m_total * on (group) group_left (team) topk by (group) (1, max by (group, team) (info)))",
        "count(m_total * on (group) group_left (team) info and on (team) (info > 1))",
        "count(m_total unless on (group) rate(info[2m])) / count(info)",
        "sum(m_total * on (group) group_left absent_metric)",
        "sum(m_total - on () group_left max(info * on (group) group_left info @ 0))",
        "max_over_time(sum(m_total + on (group) group_left info)[1m:10s])",
        "sum by (group) (max_over_time(idelta(m_total[1m])[1m:10s] offset 5s))",
        "count by (group) (m_total > 5 or vector(0))",
        "count(rate(m_total[1m]) or vector(0))",
    ] {
        let before = cluster.count("aggregated");
        assert!(agrees(&cluster, text).await, "{text}");
        assert!(cluster.count("aggregated") - before >= 200, "{text}");
    }
    assert_eq!(cluster.count("fallbacks"), 0);
}

#[tokio::test]
async fn members_read_only_the_series_that_a_small_side_can_match() {
    let cluster = start(Vec::new()).await;
    let run = async |text: &str| {
        let (engine, query) = (Engine::default(), graph(text));
        let result = cluster.evaluate(&engine, &query, &plain(), true).await.unwrap();
        (format!("{:?}", result.value), result.stats.series)
    };
    assert_eq!(
        run(r#"sum(m_total * on (group) group_left info{group=~"1|2"})"#).await,
        run(r#"sum(m_total{group=~"1|2"} * on (group) group_left info{group=~"1|2"})"#).await
    );
}

#[tokio::test]
async fn ambiguous_matches_and_displaced_defaults_are_found_across_members() {
    let cluster = start(vec![series(&[("__name__", "m_total")], [(6, 1.0)])]).await;
    assert!(agrees(&cluster, "count(m_total or vector(0))").await);
    assert!(
        !agrees(
            &cluster,
            r#"sum(m_total{id=~"1|11"} * on (group) group_left (id) info)"#
        )
        .await
    );
    assert!(!agrees(&cluster, r#"sum(m_total * on () group_left info{group=~"1|2"})"#).await);
}

#[tokio::test]
async fn series_are_sent_if_a_copied_label_makes_the_result_larger_than_they_are() {
    let owner = |id: usize| {
        series(
            &[("__name__", "o"), ("id", &id.to_string()), ("pod", &id.to_string())],
            [(0, 1.0)],
        )
    };
    let cluster = start((0..60).map(owner).collect()).await;
    for (label, aggregated) in [("pod", 0), ("none", 200)] {
        let text = format!("max_over_time(sum by ({label}) (m_total * on (id) group_left (pod) o)[1m:1s])");
        assert!(agrees(&cluster, &text).await);
        assert_eq!(cluster.count("aggregated"), aggregated);
    }
}
