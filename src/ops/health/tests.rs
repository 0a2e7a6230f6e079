use super::*;
use futures::executor::block_on;

const MINUTE: i64 = 60_000;
const START: Timestamp = 1_800_000_000_000;

/// Returns the problems of a process whose metrics were `expositions`, sampled one minute apart after its start.
fn problems_after(expositions: &[&str]) -> Vec<Problem> {
    let (mut history, (last, earlier)) = (History::new(START), expositions.split_last().unwrap());
    for (minute, text) in (1..).zip(earlier) {
        history.record(START + minute * MINUTE, text);
    }
    block_on(problems(history, START + expositions.len() as i64 * MINUTE, last)).unwrap()
}

fn alerts_after(expositions: &[&str]) -> Vec<&'static str> {
    problems_after(expositions)
        .iter()
        .map(|problem| problem.alert)
        .collect()
}

#[test]
fn problems_match_exact_metric_names_and_list_critical_ones_first() {
    let text = "narthex_ingest_wal_healthy_x 0\nnarthex_ingest_wal_healthy 1\nnarthex_sidecar_prometheus_up 0\n\
                narthex_config_last_reload_successful{file=\"a b\"} 1\nnarthex_config_last_reload_successful{file=\"c\"} 0\n";
    let problems = problems_after(&[text]);
    let texts = Vec::from_iter(problems.iter().map(|problem| &*problem.text));
    assert_eq!(
        texts,
        ["it cannot use its Prometheus.", "it runs on an outdated configuration."]
    );
    assert!(problems[0].fix.ends_with("or has an unsafe set-up."), "{problems:?}");
}

#[test]
fn error_counter_raises_a_problem_from_its_first_value_until_the_rate_window_has_passed() {
    let failed = "narthex_notifier_errors_total 3\n";
    assert_eq!(alerts_after(&[failed]), ["NarthexAlertsNotDelivered"]);
    assert_eq!(
        alerts_after(&["", "", "", "", "", "", failed, failed]),
        ["NarthexAlertsNotDelivered"]
    );
    assert_eq!(alerts_after(&[failed; 7]), [""; 0]);
}

#[test]
fn a_single_lost_write_is_a_problem_for_five_minutes_and_a_retried_one_is_not() {
    let refused = |reason: &str| format!("narthex_writes_refused_total{{reason=\"{reason}\"}} 1\n");
    let lost = refused("forbidden");
    for minutes in [1, 4] {
        let texts = problems_after(&vec![&*lost; minutes])
            .into_iter()
            .map(|problem| problem.text);
        assert_eq!(Vec::from_iter(texts), ["it has refused write requests: forbidden."]);
    }
    for minutes in [7, 90] {
        assert_eq!(alerts_after(&vec![&*lost; minutes]), [""; 0]);
    }
    assert_eq!(alerts_after(&[&refused("rate_limit")]), [""; 0]);
}

#[test]
fn capnproto_writes_raise_the_failing_writes_alert_if_unavailable_but_not_on_conflict() {
    let writes = |result: &str| format!("narthex_capnproto_requests_total{{result=\"{result}\"}} 5\n");
    assert_eq!(alerts_after(&[&writes("unavailable")]), ["NarthexWritesFailing"]);
    assert_eq!(alerts_after(&[&writes("conflict")]), [""; 0]);
}

#[test]
fn problem_clears_when_its_series_disappears() {
    let down = "narthex_querier_endpoint_up{endpoint=\"a:1\"} 0\n";
    assert_eq!(problems_after(&[down])[0].text, "it cannot read from the endpoint a:1.");
    assert_eq!(alerts_after(&[down, ""]), [""; 0]);
}

#[test]
fn lasting_condition_is_reported_only_if_it_holds_now_and_held_earlier() {
    let (busy, idle) = ("narthex_rule_groups_waiting 2\n", "narthex_rule_groups_waiting 0\n");
    assert_eq!(alerts_after(&[idle, busy]), [""; 0]);
    assert_eq!(alerts_after(&[busy, idle]), [""; 0]);
    assert_eq!(alerts_after(&[busy, busy]), ["NarthexRulesDelayed"]);
}

#[test]
fn problems_are_still_found_after_the_clock_is_set_back() {
    let mut history = History::new(START);
    history.record(
        START + MINUTE,
        "narthex_ingest_wal_healthy 1\nnarthex_notifier_errors_total 0\n",
    );
    let found = block_on(problems(history, START - MINUTE, "narthex_ingest_wal_healthy 0\n")).unwrap();
    assert_eq!(found.len(), 1, "{found:?}");
}

#[test]
fn cluster_has_no_watchdog_problem_if_one_ruler_fired_recently() {
    let ruler = |at: i64| {
        format!("narthex_rule_watchdogs_loaded 1\nnarthex_rule_watchdog_last_firing_timestamp_seconds {at}\n")
    };
    let count = |shared: &[String]| block_on(cluster_problems(shared, START)).unwrap().len();
    assert_eq!(count(&[ruler(0), ruler(START / 1000 - 30)]), 0);
    assert_eq!(count(&[ruler(0), ruler(START / 1000 - 300)]), 1);
}

#[test]
fn every_condition_evaluates_and_finds_no_problem_without_metrics() {
    for condition in CONDITIONS {
        let found = block_on(condition.evaluate(&promql::script::Memory::new(), START)).unwrap();
        assert!(found.is_empty(), "{found:?}");
        assert_eq!(
            condition.expr.contains('['),
            condition.range_ms() > 0,
            "{}",
            condition.name
        );
    }
}
