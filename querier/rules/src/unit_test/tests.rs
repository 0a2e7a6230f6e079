//! Rule files and unit tests that promtool accepts.

use super::*;
use crate::template::tests::env;
use model::env::memory::MemoryFs;
use promql::ast::ParserOptions;

async fn failures(rules: &str, test: &str) -> Vec<String> {
    let env = Env {
        fs: Arc::new(MemoryFs::new()),
        ..env(usize::MAX)
    };
    let test = format!(
        "rule_files: [rules.yml, missing.yml, rules.yml]\ntests:\n- {}",
        test.replace('\n', "\n  ")
    );
    env.fs.create_dir(Path::new("/t")).unwrap();
    for (name, text) in [("/t/rules.yml", rules), ("/t/test.yml", &test)] {
        env.fs.create(Path::new(name)).unwrap().append(text.as_bytes()).unwrap();
    }
    run(
        Path::new("/t/test.yml"),
        &|_| true,
        &EngineOptions::default(),
        Features::default(),
        &env,
    )
    .await
    .unwrap()
}

#[tokio::test]
async fn input_series_are_loaded_as_in_promtool() {
    for (values, expr, at, expected) in [
        (&["1x9", "5x9"][..], "depth", "3m", "5"),
        (&["2x30000000000"], "depth", "3m", "2"),
        (&["_x2000000 1"], "absent(depth) * 0x10", "3m", "0x10"),
        (&["1x9\\n", "5x9"], "depth", "3m", "1"),
        // Input samples later than the last rule evaluation are not loaded, so these queries cannot see them.
        (&["0+1x99"], "depth", "3m45s", "6"),
        (&["0+1x99"], "depth offset -1m", "3m", "6"),
        (&["Inf"], "-depth * -1", "0", ".inf"),
    ] {
        let input: Vec<_> = values
            .iter()
            .map(|values| format!("{{series: depth, values: \"{values}\"}}"))
            .collect();
        let test = format!(
            "interval: 30s\ninput_series: [{}]\npromql_expr_test: [{{expr: 'sum({expr})', eval_time: {at}, exp_samples: [{{value: {expected}}}]}}]",
            input.join(", ")
        );
        assert_eq!(failures("", &test).await, [""; 0], "{test}");
        let wrong = test.replace("{value: ", "{value: -");
        assert_eq!(failures("", &wrong).await.len(), 1, "{wrong}");
    }
}

#[tokio::test]
async fn rule_file_may_use_the_lenient_yaml_that_prometheus_accepts() {
    let rules = "groups:\n- name: g\n  rules:\n  -\n  - alert: Down\n    expr: vector(1)\n    annotations:\n      \
                 text: \"one\n      {{ $value }}\"\n      tagged: !note two\n---\nsecond: document\n";
    let test = "alert_rule_test: [{alertname: Down, exp_alerts: [{exp_annotations: {text: one 1, tagged: two}}]}]";
    assert_eq!(failures(rules, test).await, [""; 0]);
}

#[test]
fn group_whose_labels_expand_beyond_the_size_limit_is_rejected() {
    let rules = "{record: a, expr: b}, ".repeat(10_000);
    let group = format!("{{name: g, labels: {{a: {}}}, rules: [{rules}]}}", "x".repeat(100_000));
    let error = spec::parse_group("", &Node::parse(&group).unwrap(), ParserOptions::ALL).unwrap_err();
    assert!(error.to_string().contains("limit of 4194304 bytes"), "{error}");
    let error = spec::parse_file("", &format!("groups: [{group}]"), ParserOptions::ALL).unwrap_err();
    assert!(error.to_string().contains("limit of 67108864 bytes"), "{error}");
}

#[tokio::test]
async fn two_rules_that_record_different_values_for_one_series_fail_the_test() {
    let test =
        "input_series: [{series: m, values: 1x5}]\npromql_expr_test: [{expr: r, exp_samples: [{labels: r, value: 1}]}]";
    for (second, expected) in [("m", 0), ("m + 1", 1)] {
        let rules = format!("groups: [{{name: g, rules: [{{record: r, expr: m}}, {{record: r, expr: {second}}}]}}]");
        assert_eq!(failures(&rules, test).await.len(), expected, "{second}");
    }
}
