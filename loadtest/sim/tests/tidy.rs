//! Checks the code structure: dependencies between crates, module order, and which crates may use certain libraries.
//!
//! The checks read manifests and `crate::` paths. Each maps text to a list of violations, so it can be tested on bad
//! input.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

/// The workspace's crates: directory, name, and the workspace crates that each may depend on.
const CRATES: &[(&str, &str, &[&str])] = &[
    ("proto/model", "model", &[]),
    ("proto", "proto", &["model"]),
    ("proto/config", "config", &["model"]),
    ("proto/formats", "formats", &["model", "proto"]),
    ("storage", "storage", &["model"]),
    ("storage/objstore", "objstore", &["model", "config", "storage"]),
    ("ingest", "ingest", &["model", "storage"]),
    ("receiver/cluster", "cluster", &["model", "proto"]),
    ("receiver", "receiver", &["model", "proto", "formats", "cluster"]),
    ("querier/promql", "promql", &["model"]),
    ("querier", "querier", &["model", "proto", "config", "storage", "promql"]),
    (
        "receiver/membership",
        "membership",
        &[
            "model", "proto", "config", "storage", "ingest", "cluster", "receiver", "querier",
        ],
    ),
    (
        "querier/rules",
        "rules",
        &["model", "config", "proto", "storage", "objstore", "promql", "querier"],
    ),
    (
        "querier/sidecar",
        "sidecar",
        &["model", "config", "proto", "storage", "rules"],
    ),
    (
        ".",
        "node",
        &[
            "sidecar",
            "rules",
            "formats",
            "model",
            "proto",
            "storage",
            "ingest",
            "cluster",
            "receiver",
            "promql",
            "querier",
            "config",
            "objstore",
            "membership",
        ],
    ),
    ("loadtest", "loadtest", &["model", "proto", "storage"]),
    ("loadtest/sim", "sim", &["model", "node"]),
];

/// Restricted libraries: name, the crates that may use it, and the reason.
const RESTRICTED: &[(&str, &[&str], &str)] = &[
    ("prost", &["proto", "formats"], "only the wire formats know protobuf"),
    (
        "snap",
        &["proto", "loadtest"],
        "only proto (and the load generator) knows compression",
    ),
    (
        "zstd",
        &["proto", "storage"],
        "only the wire and block formats know compression",
    ),
    ("flate2", &["proto"], "only proto knows compression"),
    (
        "object_store",
        &["storage", "objstore", "membership", "rules", "node"],
        "the write and query paths reach the object store only through storage",
    ),
    ("memmap2", &["storage"], "only storage maps files"),
    ("clap", &["node", "loadtest"], "only binaries read the command line"),
];

/// Forbidden crate names, which attract unrelated code.
const FORBIDDEN_NAMES: &[&str] = &["common", "util", "utils", "core", "base", "helpers", "misc", "shared"];

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

fn read(path: &Path) -> String {
    std::fs::read_to_string(path).unwrap_or_else(|error| panic!("read {}: {error}", path.display()))
}

/// Returns the names under `[dependencies]` in a manifest; dev-dependencies are ignored.
fn dependencies(manifest: &str) -> Vec<&str> {
    let inside = manifest
        .split("\n[")
        .find_map(|section| section.strip_prefix("dependencies]\n"))
        .unwrap_or("");
    let names = inside.lines().filter_map(|line| line.split(['.', ' ', '=']).next());
    names
        .filter(|name| !name.is_empty() && !name.starts_with('#'))
        .collect()
}

fn dependency_violations(name: &str, allowed: &[&str], manifest: &str) -> Vec<String> {
    let mut violations = Vec::new();
    for dependency in dependencies(manifest) {
        let ours = CRATES.iter().any(|(_, crate_name, _)| *crate_name == dependency);
        if ours && !allowed.contains(&dependency) {
            violations.push(format!("{name} must not depend on {dependency}"));
        }
        if let Some((_, users, reason)) = RESTRICTED.iter().find(|(library, ..)| *library == dependency)
            && !users.contains(&name)
        {
            violations.push(format!("{name} must not depend on {dependency}: {reason}"));
        }
    }
    violations
}

#[test]
fn crates_depend_only_on_their_allowed_crates() {
    let mut violations = Vec::new();
    for (folder, name, allowed) in CRATES {
        violations.extend(dependency_violations(
            name,
            allowed,
            &read(&root().join(folder).join("Cargo.toml")),
        ));
    }
    assert!(violations.is_empty(), "{}", violations.join("\n"));
}

#[test]
fn crate_list_matches_workspace_members() {
    let manifest = read(&root().join("Cargo.toml"));
    let members = manifest
        .split_once("members = [")
        .and_then(|(_, rest)| rest.split_once(']'))
        .unwrap()
        .0;
    let mut members: Vec<&str> = members.split(',').map(|item| item.trim().trim_matches('"')).collect();
    // The fuzz targets are not a library, and may depend on any crate.
    members.retain(|member| !["", "fuzz"].contains(member));
    members.push(".");
    members.sort_unstable();
    let mut listed: Vec<&str> = CRATES.iter().map(|(folder, ..)| *folder).collect();
    listed.sort_unstable();
    assert_eq!(members, listed);
    for (folder, name, _) in CRATES {
        assert!(
            !FORBIDDEN_NAMES.contains(name),
            "{folder}: a crate called {name} becomes a drawer for everything"
        );
    }
}

/// Returns the modules that `lib.rs` declares, in order.
fn modules(lib: &str) -> Vec<&str> {
    let declared = lib.lines().filter_map(|line| {
        line.trim_start_matches("pub(crate) ")
            .trim_start_matches("pub ")
            .strip_prefix("mod ")
    });
    declared.filter_map(|rest| rest.strip_suffix(';')).collect()
}

/// Returns a violation for each `crate::` path in `text` to a module that `lib.rs` declares after `module`.
fn order_violations(order: &[&str], module: &str, text: &str) -> Vec<String> {
    let position = |name: &str| order.iter().position(|module| *module == name);
    let Some(own) = position(module) else { return Vec::new() };
    let code = text.split("#[cfg(test)]").next().unwrap_or_default();
    let mut violations = Vec::new();
    for (number, line) in code
        .lines()
        .enumerate()
        .filter(|(_, line)| !line.trim_start().starts_with("//"))
    {
        for used in used_modules(line) {
            if position(used).is_some_and(|position| position > own) {
                violations.push(format!(
                    "{module}, line {}: uses crate::{used}, which lib.rs declares below it",
                    number + 1
                ));
            }
        }
    }
    violations
}

/// Returns the first segment of each `crate::` path in a line, including those in `crate::{a::x, b}`.
fn used_modules(line: &str) -> Vec<&str> {
    let word = |text: &'_ str| text.len() - text.trim_start_matches(|c: char| c.is_alphanumeric() || c == '_').len();
    let mut used = Vec::new();
    for (start, _) in line.match_indices("crate::") {
        let rest = &line[start + "crate::".len()..];
        let Some(list) = rest.strip_prefix('{') else {
            used.push(&rest[..word(rest)]);
            continue;
        };
        let mut depth = 0;
        let mut fresh = true;
        for (index, character) in list.char_indices() {
            match character {
                '{' => depth += 1,
                '}' if depth == 0 => break,
                '}' => depth -= 1,
                ',' if depth == 0 => fresh = true,
                _ if fresh && !character.is_whitespace() => {
                    used.push(&list[index..index + word(&list[index..])]);
                    fresh = false;
                }
                _ => {}
            }
        }
    }
    used
}

/// Collects the Rust files under `folder`, except `lib.rs` and `tests.rs`, each with its top-level module.
fn files_by_module(folder: &Path, top: Option<&str>, found: &mut Vec<(String, PathBuf)>) {
    let mut entries: Vec<PathBuf> = std::fs::read_dir(folder)
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .collect();
    entries.sort();
    for path in entries {
        let stem = path.file_stem().unwrap().to_str().unwrap().to_owned();
        let module = top.unwrap_or(&stem).to_owned();
        if path.is_dir() {
            files_by_module(&path, Some(&module), found);
        } else if path.extension().is_some_and(|extension| extension == "rs") && stem != "lib" && stem != "tests" {
            found.push((module, path));
        }
    }
}

#[test]
fn modules_import_only_from_modules_declared_before_them() {
    let mut violations = Vec::new();
    let mut seen = BTreeMap::new();
    for (folder, name, _) in CRATES {
        let src = root().join(folder).join("src");
        let lib = read(&src.join("lib.rs"));
        let order = modules(&lib);
        seen.insert(*name, order.len());
        let mut files = Vec::new();
        files_by_module(&src, None, &mut files);
        for (module, path) in files {
            // Join multi-line `use crate::{…}` lists, because the check works line by line.
            let text = joined_lists(&read(&path));
            violations.extend(
                order_violations(&order, &module, &text)
                    .into_iter()
                    .map(|fault| format!("{name}: {fault}")),
            );
        }
    }
    assert!(violations.is_empty(), "{}", violations.join("\n"));
    assert!(seen["model"] >= 5, "the check saw no modules: {seen:?}");
}

/// Joins each `use crate::{` list into one line and leaves other lines unchanged.
fn joined_lists(text: &str) -> String {
    let mut joined = String::with_capacity(text.len());
    let mut depth: usize = 0;
    for line in text.lines() {
        if depth > 0 || line.contains("crate::{") {
            depth = (depth + line.matches('{').count()).saturating_sub(line.matches('}').count());
            joined.push_str(line);
            joined.push(if depth > 0 { ' ' } else { '\n' });
        } else {
            joined.push_str(line);
            joined.push('\n');
        }
    }
    joined
}

#[test]
fn every_crate_starts_with_a_doc_comment() {
    for (folder, name, _) in CRATES {
        let lib = read(&root().join(folder).join("src/lib.rs"));
        assert!(
            lib.starts_with("//! "),
            "{name}: src/lib.rs does not open with a sentence of purpose"
        );
    }
}

#[test]
fn forbidden_dependencies_and_module_order_violations_are_detected() {
    let manifest = "[package]\nname = \"promql\"\n\n[dependencies]\nmodel.workspace = true\nstorage.workspace = true\nprost = \"1\"\n\n[dev-dependencies]\nnode.workspace = true\n";
    let violations = dependency_violations("promql", &["model"], manifest);
    assert_eq!(violations.len(), 2, "{violations:?}");

    let order = modules("//! x\npub mod low;\nmod middle;\npub(crate) mod high;\n");
    assert_eq!(order, ["low", "middle", "high"]);
    assert_eq!(order_violations(&order, "low", "use crate::high::Thing;\n").len(), 1);
    assert_eq!(order_violations(&order, "high", "use crate::low::Thing;\n").len(), 0);
    let list = joined_lists("use crate::{\n    low::{A, B},\n    high::C,\n};\n");
    assert_eq!(order_violations(&order, "middle", &list).len(), 1);
    assert_eq!(
        order_violations(&order, "low", "// crate::high is fine in a comment\n").len(),
        0
    );
    assert_eq!(
        order_violations(&order, "low", "#[cfg(test)]\nmod tests { use crate::high::X; }\n").len(),
        0
    );
}
