//! Restarts, outages and reloads of a group. One step is one minute.

mod gaps;
mod metadata;

use super::*;
use crate::{
    spec::parse_file,
    testing::{Fault, Site},
    unit_test::Storage,
};
use futures::future::BoxFuture;
use model::{env::testing::TestClock, rules::AlertState};
use promql::value::{Point, Value};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

const MINUTE: i64 = 60_000;
const ALERT: &str = "{alert: Down, expr: up == 0, for: 5m, labels: {severity: page}}";
const RECORD: &str = "{record: copy, expr: up + 1}";

struct World {
    storage: Arc<Storage>,
    reads_fail: AtomicBool,
    writes_fail: AtomicBool,
    /// If set, queries whose expression contains this text fail.
    failing: Mutex<Option<&'static str>>,
    sent: Arc<Mutex<Vec<Notification>>>,
}

fn unless<'a, T: Send + 'a>(
    fails: &AtomicBool,
    work: BoxFuture<'a, Result<T, Failure>>,
) -> BoxFuture<'a, Result<T, Failure>> {
    match fails.load(Relaxed) {
        true => Box::pin(async { Err(promql::engine::QueryError::Timeout("query execution".to_owned()).into()) }),
        false => work,
    }
}

impl Source for World {
    fn query<'a>(
        &'a self,
        tenant: &'a Tenant,
        expr: &'a str,
        at: Timestamp,
        partial: bool,
    ) -> BoxFuture<'a, Result<Value, Failure>> {
        let fails = self.reads_fail.load(Relaxed) || self.failing.lock().is_some_and(|part| expr.contains(part));
        unless(&fails.into(), self.storage.query(tenant, expr, at, partial))
    }
}

impl Sink for World {
    fn write<'a>(
        &'a self,
        tenant: &'a Tenant,
        samples: &'a [VectorSample],
        metadata: Option<&'a Metadata>,
    ) -> BoxFuture<'a, Result<(), Failure>> {
        unless(&self.writes_fail, self.storage.write(tenant, samples, metadata))
    }
}

fn spec(rules: &str) -> Arc<GroupSpec> {
    Arc::new(
        parse_file(
            "f",
            &format!("groups: [{{name: g, rules: [{rules}]}}]"),
            Default::default(),
        )
        .unwrap()
        .remove(0),
    )
}

impl World {
    async fn new(up: &str) -> Arc<Self> {
        let storage = Storage::new(Default::default());
        storage.load(&format!("up {up}"), 0, MINUTE).await.unwrap();
        Arc::new(Self {
            storage,
            reads_fail: false.into(),
            writes_fail: false.into(),
            failing: Mutex::default(),
            sent: Arc::default(),
        })
    }

    fn start(self: &Arc<Self>, rules: &str) -> Group {
        let sent = self.sent.clone();
        let notify: Notify = Arc::new(move |_, alerts| sent.lock().extend(alerts));
        let context = Context {
            source: self.clone(),
            sink: self.clone(),
            notify,
            clock: TestClock::new(0),
            options: Options::default(),
        };
        Group::resume(Tenant::default(), spec(rules), Arc::new(context))
    }

    async fn value(&self, expr: &str, minute: i64) -> Option<Point> {
        let value = self
            .storage
            .query(&Tenant::default(), expr, minute * MINUTE, false)
            .await
            .unwrap();
        backend::vector(value).unwrap().pop().map(|sample| sample.value)
    }
}

fn states(group: &Group) -> Vec<AlertState> {
    let alerting = group.status().rules.into_iter().filter_map(|rule| rule.alerting);
    alerting.flat_map(|rule| rule.alerts).map(|alert| alert.state).collect()
}

/// Evaluates at each minute, and returns the first at which an alert fires.
async fn run(group: &mut Group, minutes: std::ops::Range<i64>) -> Option<i64> {
    let mut fired = None;
    for minute in minutes {
        group.evaluate(minute * MINUTE).await;
        if states(group).contains(&AlertState::Firing) {
            fired.get_or_insert(minute);
        }
    }
    fired
}

#[tokio::test]
async fn restart_restores_how_long_an_alert_has_been_pending() {
    // Each case lists the samples of `up`, the minutes of the stop and of the restart, and the minute at which the
    // alert must fire.
    for (up, stop, restart, fires) in [
        ("0x200", 3, 3, 5),
        ("0x200", 3, 4, 5),
        ("0x200", 3, 20, 25),
        ("0x200", 8, 30, 30),
        ("0x200", 8, 100, 105),
        ("0x6 1 0x200", 8, 9, 14),
        ("0x6 1 0x200", 8, 30, 35),
    ] {
        let world = World::new(up).await;
        run(&mut world.start(ALERT), 0..stop).await;
        assert_eq!(
            run(&mut world.start(ALERT), restart..restart + 9).await,
            Some(fires),
            "{up}, {stop} to {restart}"
        );
    }
}

#[tokio::test]
async fn failing_queries_keep_an_alert_firing() {
    let world = World::new("0x9 1x30").await;
    let mut group = world.start(ALERT);
    run(&mut group, 0..8).await;
    world.reads_fail.store(true, Relaxed);
    for minute in 8..20 {
        run(&mut group, minute..minute + 1).await;
        assert!(
            world.sent.lock().last().unwrap().ends_at > (minute + 1) * MINUTE,
            "{minute}"
        );
    }
    world.reads_fail.store(false, Relaxed);
    run(&mut group, 20..21).await;
    assert_eq!(
        world.sent.lock().last().map(|alert| (alert.starts_at, alert.ends_at)),
        Some((5 * MINUTE, 20 * MINUTE))
    );
}

#[tokio::test]
async fn alert_keeps_firing_while_the_recording_rule_it_reads_cannot_write() {
    let world = World::new("0x30").await;
    let mut group = world.start(&format!("{RECORD}, {{alert: A, expr: copy > 0}}"));
    run(&mut group, 0..2).await;
    world.writes_fail.store(true, Relaxed);
    run(&mut group, 2..20).await;
    assert_eq!(run(&mut group, 20..21).await, Some(20));
    world.writes_fail.store(false, Relaxed);
    run(&mut group, 21..22).await;
    assert_eq!(
        world.value("count_over_time(copy[1h])", 21).await,
        Some(Point::Float(22.0))
    );
}

#[tokio::test]
async fn missed_recording_evaluations_are_repeated_only_within_the_catch_up_limit() {
    let world = World::new("0+1x300").await;
    run(&mut world.start(RECORD), 0..3).await;
    let mut group = world.start(RECORD);
    run(&mut group, 40..41).await;
    assert_eq!(
        world.value("sum_over_time(copy[1d])", 40).await,
        Some(Point::Float(41.0 * 42.0 / 2.0))
    );
    assert_eq!(
        group.evaluate(200 * MINUTE).await,
        Counts {
            evaluations: 61,
            failures: 0,
            missed: 99
        }
    );
}

#[tokio::test]
async fn recording_evaluations_that_time_out_are_repeated_later() {
    let world = World::new("0x30").await;
    let mut group = world.start(RECORD);
    run(&mut group, 0..2).await;
    world.reads_fail.store(true, Relaxed);
    run(&mut group, 2..6).await;
    world.reads_fail.store(false, Relaxed);
    run(&mut group, 6..7).await;
    assert_eq!(
        world.value("count_over_time(copy[1h])", 6).await,
        Some(Point::Float(7.0))
    );
}

#[tokio::test]
async fn series_that_end_during_a_restart_or_lose_their_rule_become_stale() {
    let world = World::new("1 1 1 stale _ _ 1 1 1").await;
    run(&mut world.start(RECORD), 0..3).await;
    let mut group = world.start(RECORD);
    run(&mut group, 4..7).await;
    assert_eq!(
        [world.value("copy", 3).await, world.value("copy", 6).await],
        [None, Some(Point::Float(2.0))]
    );
    group.redefine(spec(ALERT));
    run(&mut group, 7..8).await;
    assert_eq!(world.value("copy", 7).await, None);
}

#[tokio::test]
async fn a_reload_keeps_the_state_of_unchanged_alerts() {
    let world = World::new("0x30").await;
    let mut group = world.start(ALERT);
    run(&mut group, 0..3).await;
    group.redefine(spec(&format!("{RECORD}, {}", ALERT.replace("== 0", "< 1"))));
    assert_eq!(run(&mut group, 3..9).await, Some(5));
}

#[tokio::test]
async fn failing_rule_does_not_block_rules_that_do_not_read_it() {
    let world = World::new("0x30").await;
    let mut group = world.start(&format!(
        "{RECORD}, {{record: copy2, expr: up + 2}}, {{alert: A, expr: copy2, for: 5m}}"
    ));
    run(&mut group, 0..1).await;
    world.reads_fail.store(true, Relaxed);
    run(&mut group, 1..4).await;
    world.reads_fail.store(false, Relaxed);
    *world.failing.lock() = Some("up + 1");
    assert_eq!(run(&mut group, 4..9).await, Some(5));
    assert_eq!(
        world.value("count_over_time(copy2[1h])", 8).await,
        Some(Point::Float(9.0))
    );
}

#[tokio::test]
async fn alert_fires_on_time_when_its_stored_state_is_unreadable() {
    let world = World::new("0x30").await;
    *world.failing.lock() = Some("ALERTS_FOR_STATE");
    assert_eq!(run(&mut world.start(ALERT), 0..12).await, Some(5));
}

#[test]
fn error_for_an_invalid_rule_file_names_the_line_and_cause() {
    for (rule, cause) in [
        ("{alert: A, expr: 'up =='}", "parse error"),
        ("{alert: A, record: b, expr: up}", "exactly one"),
        ("{record: b, expr: up, for: 5m}", "cannot have for"),
        ("{alert: A, expr: up, for: 5}", "invalid duration"),
        ("{alert: A, expr: up, lables: {}}", "did you mean"),
        (
            "{alert: A, expr: up, annotations: {a: '{{ $label.x }}'}}",
            "undefined variable",
        ),
    ] {
        let error = parse_file(
            "f",
            &format!("groups:\n- name: g\n  rules:\n  - {rule}\n"),
            Default::default(),
        )
        .unwrap_err()
        .to_string();
        assert!(error.contains("line 4") && error.contains(cause), "{error}");
    }
}

#[tokio::test]
async fn rule_that_runs_out_of_memory_reports_an_error_and_keeps_its_alerts() {
    use model::memory::{Budget, Consumer};
    let (world, budget) = (World::new("0x20").await, Budget::new(100 << 20));
    let big = format!(
        "{{alert: Down, expr: up == 0, annotations: {{a: {}}}}}",
        "a".repeat(10_000)
    );
    let services = Services {
        quota: Some(Quota::new(&budget, Consumer::Rules, 0)),
        ..Services::default()
    };
    let mut group = world.start(&big).served_by(Arc::new(services));
    assert_eq!(run(&mut group, 0..1).await, Some(0));
    assert!(budget.charged(Consumer::Rules) > 10_000);
    let series = budget.charge(Consumer::Series);
    series.grow(90 << 20);
    assert_eq!(run(&mut group, 1..2).await, Some(1));
    assert!(
        group.status().rules[0]
            .failure
            .as_ref()
            .unwrap()
            .contains("--memory.limit")
    );
    drop((series, group));
    assert_eq!(budget.used(), 0);
}
