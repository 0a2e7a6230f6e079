//! Tests of restoring alert state and repeating missed recordings after a gap in a group's evaluations. One step is one
//! minute.

use super::*;
use model::rules::AlertState::{Firing, Pending};

const DOWN: &str = "{alert: Down, expr: 'last_over_time(up[30s]) == 0', for: 5m}";
const COPY: &str = "{record: copy, expr: sum(level)}";

fn start(site: &Arc<Site>, rules: &str) -> Group {
    Group::resume(Tenant::default(), spec(rules), Arc::new(site.context()))
}

async fn load(site: &Site, series: &str, minute: i64) {
    site.storage.load(series, minute * MINUTE, MINUTE).await.unwrap();
}

async fn count(site: &Site, metric: &str, minute: i64) -> Option<f64> {
    site.value(&format!("count_over_time({metric}[1d])"), minute * MINUTE)
        .await
}

#[tokio::test]
async fn alert_reappearing_after_a_restart_keeps_its_state_only_if_its_condition_held_meanwhile() {
    // The samples from minute `from` on arrive just before the evaluation at minute `arrival`.
    for (from, arrival, expected) in [(11, 11, Firing), (8, 13, Firing), (13, 13, Pending), (8, 17, Pending)] {
        let site = Site::new();
        load(&site, "up 0x7", 0).await;
        run(&mut start(&site, DOWN), 0..8).await;
        let mut group = start(&site, DOWN);
        run(&mut group, 10..arrival).await;
        load(&site, "up 0x20", from).await;
        run(&mut group, arrival..arrival + 1).await;
        assert_eq!(states(&group), [expected], "{from}, {arrival}");
    }
}

#[tokio::test]
async fn alert_state_is_restored_despite_receiver_or_ignored_labels() {
    for (added, ignored, expected) in [
        (vec![("receive_replica", "0"), ("tenant_id", "t")], "", Firing),
        (vec![("site", "eu")], "site", Firing),
        (vec![("site", "eu")], "", Pending),
    ] {
        let site = Site::new();
        *site.added.lock() = added;
        load(&site, "up 0x20", 0).await;
        run(&mut start(&site, DOWN), 0..8).await;
        let services = Services {
            ignored_labels: vec![ignored.to_owned()],
            ..Services::default()
        };
        let mut group = start(&site, DOWN).served_by(Arc::new(services));
        run(&mut group, 9..10).await;
        assert_eq!(states(&group), [expected], "{ignored}");
    }
}

#[tokio::test]
async fn alerts_that_differ_in_their_tenant_label_keep_their_own_state() {
    let site = Site::new();
    load(&site, "up{tenant_id='a'} 0x20", 0).await;
    load(&site, "up{tenant_id='b'} 0x20", 9).await;
    run(&mut start(&site, DOWN), 0..8).await;
    let mut group = start(&site, DOWN);
    run(&mut group, 9..10).await;
    assert_eq!(states(&group), [Firing, Pending]);
}

#[tokio::test]
async fn paused_member_restores_the_alert_state_written_by_another_member() {
    for (up, expected) in [("1 1 0x20", Firing), ("0x7 1 0x20", Pending), ("0x8 1x2 0x20", Pending)] {
        let site = Site::new();
        load(&site, &format!("up {up}"), 0).await;
        let mut paused = start(&site, DOWN);
        run(&mut paused, 0..2).await;
        run(&mut start(&site, DOWN), 2..12).await;
        paused.continue_after_pause();
        run(&mut paused, 12..13).await;
        assert_eq!(states(&paused), [expected], "{up}");
    }
}

#[tokio::test]
async fn alert_is_resolved_even_if_a_pause_precedes_every_evaluation() {
    let site = Site::new();
    load(&site, "up 0x7 1x20", 0).await;
    let mut group = start(&site, DOWN);
    run(&mut group, 0..8).await;
    for minute in 8..20 {
        group.continue_after_pause();
        run(&mut group, minute..minute + 1).await;
        assert_eq!(states(&group).contains(&Firing), minute < 13, "{minute}");
    }
}

#[tokio::test(start_paused = true)]
async fn recent_alert_state_is_restored_even_if_queries_for_older_state_hang() {
    let site = Site::new();
    load(&site, "up 0x20", 0).await;
    let rules = format!("{{alert: New, expr: 'vector(time()) > 500'}}, {DOWN}");
    run(&mut start(&site, &rules), 0..8).await;
    site.disturb(|expr, _| expr.contains("[3600000ms").then_some(Fault::Hang));
    let mut group = start(&site, &rules);
    run(&mut group, 9..10).await;
    assert_eq!(states(&group), [Firing, Firing]);
}

#[tokio::test]
async fn alert_state_is_restored_once_queries_for_it_stop_failing() {
    let site = Site::new();
    load(&site, "up 0x20", 0).await;
    run(&mut start(&site, DOWN), 0..8).await;
    site.disturb(|expr, _| expr.contains("ALERTS").then_some(Fault::Fail));
    let mut group = start(&site, DOWN);
    assert_eq!(run(&mut group, 9..11).await, None);
    site.disturb(|_, _| None);
    assert_eq!(run(&mut group, 11..12).await, Some(11));
}

#[tokio::test]
async fn catching_up_waits_until_all_input_series_have_arrived() {
    let site = Site::new();
    load(&site, "level{n='a'} 1x2", 0).await;
    load(&site, "level{n='b'} 1x2", 0).await;
    run(&mut start(&site, COPY), 0..3).await;
    let mut group = start(&site, COPY);
    run(&mut group, 20..30).await;
    load(&site, "level{n='a'} 10x40", 3).await;
    run(&mut group, 30..32).await;
    assert_eq!(count(&site, "copy", 19).await, Some(3.0));
    load(&site, "level{n='b'} 10x40", 3).await;
    run(&mut group, 32..33).await;
    assert_eq!(
        site.value("sum_over_time(copy[17m])", 19 * MINUTE).await,
        Some(17.0 * 20.0)
    );
}

#[tokio::test]
async fn catch_up_stops_waiting_for_an_input_series_that_has_ended() {
    let site = Site::new();
    load(&site, "level{n='a'} 1x40", 0).await;
    load(&site, "level{n='b'} 1x2", 0).await;
    run(&mut start(&site, COPY), 0..3).await;
    run(&mut start(&site, COPY), 20..26).await;
    assert_eq!(count(&site, "copy", 25).await, Some(26.0));
}

#[tokio::test]
async fn missed_evaluations_that_keep_failing_do_not_block_catching_up_on_later_ones() {
    let site = Site::new();
    load(&site, "level 1x90", 0).await;
    let mut group = start(&site, &format!("{COPY}, {{record: double, expr: 2 * copy}}"));
    let fail = |last: i64| {
        site.disturb(move |expr, at| {
            (expr == "sum(level)" && (2..=last).contains(&(at / MINUTE))).then_some(Fault::Fail)
        })
    };
    fail(9);
    run(&mut group, 0..10).await;
    fail(6);
    run(&mut group, 10..15).await;
    assert_eq!(
        [count(&site, "copy", 14).await, count(&site, "double", 14).await],
        [Some(10.0); 2]
    );
    let mut missed = 0;
    for minute in 15..70 {
        missed += group.evaluate(minute * MINUTE).await.missed;
    }
    assert_eq!((missed, group.catch_up().is_none()), (10, true));
}

#[tokio::test]
async fn catching_up_waits_for_the_group_that_records_the_input() {
    let site = Site::new();
    load(&site, "level 0+1x40", 0).await;
    let services = Arc::new(Services::default());
    (services.intervals.write()).insert((Tenant::default(), "copy".to_owned(), false), MINUTE);
    (services.recorders.write()).insert(
        (Tenant::default(), "copy".to_owned()),
        start(&site, COPY).inputs.spec.rules.clone(),
    );
    let reader = || start(&site, "{record: second, expr: copy}").served_by(services.clone());
    run(&mut start(&site, COPY), 0..3).await;
    run(&mut reader(), 0..3).await;
    let (mut first, mut second) = (start(&site, COPY), reader());
    first.evaluate_present(20 * MINUTE).await;
    run(&mut second, 20..21).await;
    assert_eq!(count(&site, "second", 19).await, Some(3.0));
    run(&mut first, 21..22).await;
    run(&mut second, 21..22).await;
    assert_eq!(
        site.value("sum_over_time(second[1d])", 21 * MINUTE).await,
        Some(21.0 * 22.0 / 2.0)
    );
}

#[tokio::test]
async fn missed_evaluations_of_a_rule_that_reads_its_own_output_are_not_repeated() {
    let site = Site::new();
    let mut group = start(&site, "{record: total, expr: (sum(total) or vector(0)) + 1}");
    run(&mut group, 0..2).await;
    assert_eq!(group.evaluate(4 * MINUTE).await.missed, 2);
    assert_eq!(count(&site, "total", 4).await, Some(3.0));
}

#[tokio::test]
async fn pending_alerts_series_goes_stale_when_the_alert_fires_after_a_restart() {
    let site = Site::new();
    load(&site, "up 0x20", 0).await;
    run(&mut start(&site, DOWN), 0..5).await;
    assert_eq!(run(&mut start(&site, DOWN), 5..6).await, Some(5));
    assert_eq!(site.value("count(ALERTS)", 5 * MINUTE).await, Some(1.0));
}

#[tokio::test]
async fn later_rule_does_not_see_recorded_series_that_ended_during_a_restart() {
    let site = Site::new();
    load(&site, "level{n='a'} 1x9", 0).await;
    load(&site, "level{n='b'} 1x2 stale", 0).await;
    let rules = "{record: copy, expr: level}, {record: total, expr: sum(copy)}";
    run(&mut start(&site, rules), 0..3).await;
    start(&site, rules).evaluate_present(5 * MINUTE).await;
    assert_eq!(site.value("total", 5 * MINUTE).await, Some(1.0));
}

#[tokio::test]
async fn failed_queries_do_not_revive_an_alert_that_ended_during_a_restart() {
    // The group restarts at minute 9. Its queries fail for the two minutes before minute `back`, at which the alert's
    // condition holds again.
    for (up, back, expected) in [
        ("0x7 1x21 0x9", 30, Pending),
        ("0x7 1x3 0x9", 12, Pending),
        ("0x30", 12, Firing),
    ] {
        let site = Site::new();
        load(&site, "up 0x7", 0).await;
        run(&mut start(&site, DOWN), 0..8).await;
        let mut group = start(&site, DOWN);
        run(&mut group, 9..back - 2).await;
        site.disturb(|_, _| Some(Fault::Fail));
        run(&mut group, back - 2..back).await;
        site.disturb(|_, _| None);
        load(&site, &format!("up {up}"), 0).await;
        run(&mut group, back..back + 1).await;
        assert_eq!(states(&group), [expected], "{up}");
    }
}

#[tokio::test]
async fn failed_query_in_a_label_template_does_not_resolve_the_alert() {
    let site = Site::new();
    load(&site, "owner{team='db'} 1x20", 0).await;
    let label = r#"{{ query "owner" | first | label "team" }}"#;
    let rule = format!("{{alert: A, expr: vector(1), for: 5m, labels: {{team: '{label}'}}}}");
    let mut group = start(&site, &rule);
    run(&mut group, 0..6).await;
    site.disturb(|expr, _| (expr == "owner").then_some(Fault::Fail));
    assert_eq!(group.evaluate(6 * MINUTE).await.failures, 1);
    site.disturb(|_, _| None);
    assert_eq!(run(&mut group, 7..8).await, Some(7));
    assert!(site.sent.lock().iter().all(|alert| alert.ends_at > 7 * MINUTE));
}

/// A sink with two destinations: the `Site` and one that is down, so `delivered` always fails. If the flag is set,
/// stale markers do not reach the `Site` either.
struct HalfDown(Arc<Site>, bool);

impl Sink for HalfDown {
    fn write<'a>(
        &'a self,
        tenant: &'a Tenant,
        samples: &'a [VectorSample],
        _: Option<&'a Metadata>,
    ) -> BoxFuture<'a, Result<(), Failure>> {
        let is_lost = self.1 && matches!(samples[0].value, Point::Float(value) if value.is_nan());
        self.0.write(tenant, if is_lost { &[] } else { samples }, None)
    }

    fn delivered<'a>(&'a self, _: &'a Tenant) -> BoxFuture<'a, Result<(), Failure>> {
        Box::pin(async { Err(Failure::Temporary("down".to_owned())) })
    }
}

#[tokio::test]
async fn dependent_rule_runs_once_all_output_is_visible_even_if_a_destination_is_down() {
    for loses_markers in [false, true] {
        let site = Site::new();
        load(&site, "copy{n='other'} 1", 0).await;
        load(&site, "level{n='a'} 1x9", 0).await;
        load(&site, "level{n='b'} 1 1 stale", 0).await;
        let context = Context {
            sink: Arc::new(HalfDown(site.clone(), loses_markers)),
            ..site.context()
        };
        let rules = spec("{record: copy, expr: level}, {alert: A, expr: copy}");
        let mut group = Group::new(Tenant::default(), rules, Arc::new(context));
        assert_eq!(group.evaluate(MINUTE).await.failures, 0);
        assert_eq!(group.evaluate(2 * MINUTE).await.failures, u64::from(loses_markers));
    }
}

#[tokio::test]
async fn catch_up_waits_for_every_group_that_records_the_input_metric() {
    let site = Site::new();
    load(&site, "level 0+1x40", 0).await;
    let services = Arc::new(Services::default());
    (services.intervals.write()).insert((Tenant::default(), "part".to_owned(), false), MINUTE);
    (services.shared_names.write()).insert((Tenant::default(), "part".to_owned()));
    let part = |name| format!("{{record: part, expr: level, labels: {{n: {name}}}}}");
    let recorders = start(&site, &part("a")).inputs.spec.rules.clone();
    (services.recorders.write()).insert((Tenant::default(), "part".to_owned()), recorders);
    let groups = || {
        let rules = [part("a"), format!("{}, {{record: total, expr: sum(part)}}", part("b"))];
        rules.map(|rules| start(&site, &rules).served_by(services.clone()))
    };
    for mut group in groups() {
        run(&mut group, 0..3).await;
    }
    let [mut slow, mut reader] = groups();
    slow.evaluate_present(10 * MINUTE).await;
    run(&mut reader, 10..11).await;
    assert_eq!(count(&site, "total", 9).await, Some(3.0));
    run(&mut slow, 11..12).await;
    run(&mut reader, 11..12).await;
    assert_eq!(
        site.value("sum_over_time(total[1d])", 11 * MINUTE).await,
        Some(11.0 * 12.0)
    );
}

#[tokio::test]
async fn missed_evaluations_are_repeated_despite_a_changed_schedule_and_other_writers_of_the_metric() {
    for (offset, restart) in [(0, 6), (0, 20), (7000, 6), (7000, 20)] {
        let site = Site::new();
        load(&site, "level{n='own'} 1x40", 0).await;
        load(&site, "copy{n='other'} 1x40", 0).await;
        let mut earlier = start(&site, "{record: copy, expr: level}");
        for minute in 0..3 {
            earlier.evaluate(minute * MINUTE + offset).await;
        }
        run(&mut start(&site, "{record: copy, expr: level}"), restart..restart + 1).await;
        let samples = count(&site, "copy{n='own'}", restart).await;
        assert_eq!(samples, Some(restart as f64 + 1.0), "{offset}, {restart}");
    }
}

#[tokio::test]
async fn alert_state_is_restored_when_the_rule_sets_its_own_alertname_label() {
    let site = Site::new();
    let rule = "{alert: A, expr: vector(1), for: 5m, labels: {alertname: other}}";
    run(&mut start(&site, rule), 0..8).await;
    assert_eq!(run(&mut start(&site, rule), 9..10).await, Some(9));
}

/// A sink that counts its writes and never delivers any.
struct Stuck(Mutex<usize>);

impl Sink for Stuck {
    fn write<'a>(
        &'a self,
        _: &'a Tenant,
        _: &'a [VectorSample],
        _: Option<&'a Metadata>,
    ) -> BoxFuture<'a, Result<(), Failure>> {
        *self.0.lock() += 1;
        Box::pin(async { Ok(()) })
    }

    fn delivered<'a>(&'a self, _: &'a Tenant) -> BoxFuture<'a, Result<(), Failure>> {
        Box::pin(std::future::pending())
    }
}

#[tokio::test(start_paused = true)]
async fn catch_up_repeats_no_further_evaluation_until_the_previous_output_is_delivered() {
    let (site, sink) = (Site::new(), Arc::new(Stuck(Mutex::default())));
    let context = Context {
        sink: sink.clone(),
        ..site.context()
    };
    let mut group = Group::new(
        Tenant::default(),
        spec("{record: tick, expr: time()}"),
        Arc::new(context),
    );
    group.evaluate(0).await;
    group.evaluate(30 * MINUTE).await;
    assert_eq!(*sink.0.lock(), 3);
}

#[tokio::test]
async fn restart_after_a_long_outage_repeats_evaluations_within_the_limit_and_counts_the_rest_as_missed() {
    let site = Site::new();
    load(&site, "level 1x300", 0).await;
    run(&mut start(&site, COPY), 0..3).await;
    let missed = start(&site, COPY).evaluate(200 * MINUTE).await.missed;
    assert_eq!((count(&site, "copy", 200).await, missed), (Some(64.0), 137));
}
