//! Runs small versions of the README's `loadtest` commands against a real server.
//!
//! Cargo builds only this package's binaries for a test, so this program also acts as `loadtest`.

#![expect(
    clippy::disallowed_methods,
    reason = "tests run real programs and read the files they leave"
)]

#[path = "../loadtest/src/main.rs"]
mod program;

use libtest_mimic::{Arguments, Trial};
use loadtest::{
    harness::process::{Launch, Server},
    workload::queries::QUERIES,
};
use std::process::{Command, ExitCode};

const AS_LOADTEST: &str = "NARTHEX_RUN_AS_LOADTEST";

fn main() -> ExitCode {
    if std::env::var_os(AS_LOADTEST).is_some() {
        return program::main();
    }
    let trial = |name: &str, test: fn()| {
        Trial::test(name, move || {
            test();
            Ok(())
        })
    };
    let mut trials = vec![
        trial("write_verify_and_query_report_results", write_verify_and_query),
        trial("compare_finds_all_samples_with_churn_replicas_and_tenants", compare),
    ];
    let (arguments, filters) = arguments_and_filters();
    let selects = |filter: &String, name: &str| name == filter || (!arguments.exact && name.contains(filter));
    trials.retain(|trial| filters.is_empty() || filters.iter().any(|filter| selects(filter, trial.name())));
    libtest_mimic::run(&arguments, trials).exit_code()
}

/// Separates the name filters from the options. The standard harness takes several filters, but libtest-mimic only one.
fn arguments_and_filters() -> (Arguments, Vec<String>) {
    const WITH_VALUE: [&str; 6] = ["--test-threads", "--skip", "--color", "--format", "--logfile", "-Z"];
    let (mut options, mut filters, mut is_value) = (Vec::new(), Vec::new(), true);
    for argument in std::env::args() {
        let is_option = is_value || argument.starts_with('-');
        is_value = WITH_VALUE.contains(&&*argument);
        if is_option { &mut options } else { &mut filters }.push(argument);
    }
    (Arguments::from_iter(options), filters)
}

/// Runs `loadtest`, asserts that it succeeds, and returns its standard output.
fn loadtest(arguments: &[&str]) -> String {
    let output = Command::new(std::env::current_exe().unwrap())
        .env(AS_LOADTEST, "1")
        .args(arguments)
        .output()
        .expect("the program starts");
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{arguments:?}\n{text}\n{errors}");
    text
}

fn narthex() -> (tempfile::TempDir, Server) {
    let dir = tempfile::tempdir().unwrap();
    let server = Launch::narthex(dir.path()).unwrap().start().unwrap();
    (dir, server)
}

fn write_verify_and_query() {
    let (dir, server) = narthex();
    let (url, pid) = (
        format!("http://{}", server.launch().url.authority),
        server.pid().to_string(),
    );
    let write_url = format!("{url}/api/v1/write");
    let ledger = dir.path().join("run.ledger");
    let ledger = ledger.to_str().unwrap();
    let small = ["write", "--url", &write_url, "--settle", "1ms", "--scrapes", "40"];

    let text = loadtest(&[&small[..], &["--series", "2000", "--pid", &pid]].concat());
    assert!(text.contains("80000 samples in") && text.contains("server: "), "{text}");
    let text = loadtest(&[&small[..], &["--series", "300", "--ledger", ledger]].concat());
    assert!(text.contains("12000 samples in"), "{text}");
    let text = loadtest(&["verify", "--url", &url, "--ledger", ledger]);
    assert!(text.contains("0 lost"), "{text}");

    let text = loadtest(&["query", "--url", &url, "--pid", &pid, "--repeat", "1"]);
    assert!(text.contains("rate by mode") && !text.contains("refused"), "{text}");
    let text = loadtest(&["query", "--url", &url, "--rate", "20", "--for", "1s"]);
    assert!(text.starts_with("responses p50 "), "{text}");
}

fn compare() {
    let dir = tempfile::tempdir().unwrap();
    let (page, json) = (dir.path().join("report.html"), dir.path().join("report.json"));
    loadtest(&[
        "compare",
        "--server",
        "narthex",
        "--server",
        "floor",
        "--series",
        "1500",
        "--scrapes",
        "30",
        "--settle",
        "1ms",
        "--churn",
        "10",
        "--replicas",
        "2",
        "--tenants",
        "3",
        "--snappy",
        "patched",
        "--queries",
        "1",
        "--mixed",
        "200ms",
        "--dir",
        dir.path().to_str().unwrap(),
        "--html",
        page.to_str().unwrap(),
        "--json",
        json.to_str().unwrap(),
    ]);
    let rows: serde_json::Value = serde_json::from_slice(&std::fs::read(json).unwrap()).unwrap();
    let counted = &rows[0]["counted"];
    assert_eq!(counted[0].as_f64(), counted[1].as_f64(), "{rows}");
    assert!(counted[1].as_f64().unwrap() > 1_000.0, "{rows}");
    assert_eq!(
        rows[1]["outcome"]["samples"], rows[0]["outcome"]["samples"],
        "the floor takes the same"
    );
    assert_eq!(rows[0]["questions"].as_array().unwrap().len(), QUERIES.len());
    assert!(
        rows[0]["mixed"]["acks_through_flush"]["p99"].as_f64().unwrap() > 0.0,
        "{rows}"
    );
    assert!(std::fs::read_to_string(page).unwrap().contains("<i style"));
}
