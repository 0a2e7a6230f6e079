//! Regular expressions that other queries have in use leave no room for more. A test of its own process, which it leaves without room.

use model::matcher::{MatchOp, Matcher};
use promql::{
    engine::{Engine, Query, QueryError, Times},
    parse::parse_selector,
};

#[test]
fn a_query_without_room_for_its_expressions_may_be_asked_again() {
    let query = Query {
        text: "up{job=~\"a+\"}".to_owned(),
        times: Times::Instant(0),
        lookback_ms: None,
        samples_max: None,
        stats_by_step: false,
    };
    // Each counts as 32 MiB for its length, and takes little.
    let long = format!("a+{}", "(?:)".repeat(33_000));
    let in_use: Vec<Matcher> = (0..16)
        .map(|_| Matcher::new(MatchOp::Regex, "job", &long).unwrap())
        .collect();
    let error = Engine::default().prepare(&query).unwrap_err();
    assert!(
        matches!(&error, QueryError::PoolExhausted(text) if text.contains("try again later")),
        "{error}"
    );
    assert!(parse_selector(&query.text).unwrap_err().temporary);
    assert!(!parse_selector("up{job=~\"(\"}").unwrap_err().temporary);
    drop(in_use);
    assert!(Engine::default().prepare(&query).is_ok());
}
