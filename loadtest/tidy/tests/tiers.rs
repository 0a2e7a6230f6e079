//! Checks that a target of the Makefile runs each ignored test. `loadtest/ignored-tests` selects them by their reason.

use std::{fs, path::Path};

/// The reasons of tests that exist only to be started by another test.
const CHILD_PROCESSES: [&str; 2] = [
    "the other tests run it in a child process",
    "is the process that the other test kills",
];

fn has_target(attribute: &str, makefile: &str) -> bool {
    let Some(reason) = attribute
        .strip_prefix("#[ignore = \"")
        .and_then(|rest| rest.strip_suffix("\"]"))
    else {
        return false;
    };
    let is_name = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || "_-".contains(c);
    let is_program_list = |list: &str| list.split(", ").all(|program| program.chars().all(is_name));
    match reason.rsplit_once("make ") {
        Some((_, rest)) => match rest.split(|c| !is_name(c)).next().unwrap_or_default() {
            "test-release" => rest == "test-release",
            // These targets do not select tests by their ignore reason, so naming them would not run the test.
            "check" | "test" | "test-peers" | "test-reference" => false,
            target => makefile.contains(&format!("\n{target}:")),
        },
        None if reason == "needs NARTHEX_SHARED" || CHILD_PROCESSES.contains(&reason) => true,
        None => reason.strip_prefix("needs ").is_some_and(is_program_list),
    }
}

#[test]
fn every_ignored_test_belongs_to_a_target() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let makefile = fs::read_to_string(root.join("Makefile")).unwrap();
    let folders = "src tests ingest loadtest proto querier receiver storage".split(' ');
    let (mut pending, mut count, mut orphans) = (Vec::from_iter(folders.map(|name| root.join(name))), 0, Vec::new());
    while let Some(path) = pending.pop() {
        if path.is_dir() && !path.ends_with("node_modules") {
            pending.extend(fs::read_dir(path).unwrap().map(|entry| entry.unwrap().path()));
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let text = fs::read_to_string(&path).unwrap();
            for attribute in text.lines().map(str::trim).filter(|line| line.starts_with("#[ignore")) {
                count += 1;
                if !has_target(attribute, &makefile) {
                    orphans.push(format!("{}: {attribute}", path.display()));
                }
            }
        }
    }
    assert!(count > 100, "the check saw too few ignored tests");
    assert!(orphans.is_empty(), "see docs/contributing.md: {orphans:#?}");
}

#[test]
fn reasons_without_a_target_are_detected() {
    let is_run = |reason: &str| has_target(&format!("#[ignore = \"{reason}\"]"), "\ntest:\nsim:\ntest-release:\n");
    for reason in [
        "needs prometheus, redis-server",
        "slow: `make sim`",
        "slow: make test-release",
    ] {
        assert!(is_run(reason), "{reason}");
    }
    for reason in [
        "slow",
        "needs Thanos",
        "needs a big disk",
        "make soak",
        "make test",
        "make test-release runs it",
    ] {
        assert!(!is_run(reason), "{reason}");
    }
    assert!(!has_target("#[ignore]", ""));
}
