//! Tests that a query fails with a retryable error while other queries hold all the memory for regular expressions. The
//! test uses up that memory for the whole process.

use model::matcher::{MatchOp, Matcher};
use promql::{
    engine::{Engine, Query, QueryError, Times},
    parse::parse_selector,
};

#[test]
fn exhausted_regex_memory_is_a_retryable_error() {
    let query = Query {
        text: "up{job=~\"a+\"}".to_owned(),
        times: Times::Instant(0),
        lookback_ms: None,
        samples_max: None,
        use_start_timestamps: None,
        stats_by_step: false,
    };
    // Use up the regex memory budget with 16 regexes. Each is charged 32 MiB because of its length, but actually uses
    // little memory.
    let long = format!("a+{}", "(?:)".repeat(33_000));
    let in_use: Vec<Matcher> = (0..16)
        .map(|_| Matcher::new(MatchOp::Regex, "job", &long).unwrap())
        .collect();
    let error = Engine::default().prepare(&query).unwrap_err();
    assert!(
        matches!(&error, QueryError::PoolExhausted(text) if text.kind.is_overload()),
        "{error}"
    );
    assert!(parse_selector(&query.text).unwrap_err().kind.is_overload());
    assert!(!parse_selector("up{job=~\"(\"}").unwrap_err().kind.is_overload());
    drop(in_use);
    assert!(Engine::default().prepare(&query).is_ok());
}
