//! Checks the code structure: dependencies between crates, module order and cycles, and which crates may use
//! certain libraries and locks.
//!
//! The checks read manifests and source text. Each maps text to a list of violations, so it can be tested on bad input.

use std::{
    collections::{BTreeMap, BTreeSet},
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
    ("loadtest/tidy", "tidy", &[]),
];

/// The crates that have a library; `sim` and `tidy` have only tests.
fn libraries() -> impl Iterator<Item = &'static (&'static str, &'static str, &'static [&'static str])> {
    CRATES.iter().filter(|(_, name, _)| !["sim", "tidy"].contains(name))
}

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
    (
        "parking_lot",
        &[],
        "use its locks through tracing-mutex, which finds deadlocks",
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

/// Returns the modules that `code` declares, in order.
fn modules(code: &str) -> Vec<&str> {
    let declared = code
        .lines()
        .filter_map(|line| line.strip_suffix(';')?.split_once("mod "));
    declared
        .filter(|(before, _)| before.is_empty() || before.starts_with("pub"))
        .map(|(_, name)| name)
        .collect()
}

/// The segments of a path. That of a module starts below the crate root.
type Segments = Vec<String>;

/// The source text of each module of a crate.
type Sources = BTreeMap<Segments, String>;

/// Reads the library in `folder`, without comment lines and test modules.
fn sources(folder: &str) -> Sources {
    let (src, mut sources) = (root().join(folder).join("src"), Sources::new());
    let mut pending = vec![Segments::new()];
    while let Some(module) = pending.pop() {
        let path = src.join(module.join("/"));
        let files = [path.join("lib.rs"), path.join("mod.rs"), path.with_extension("rs")];
        let code = product_code(&read(files.iter().find(|file| file.exists()).unwrap_or(&path)));
        pending.extend(
            modules(&code)
                .iter()
                .map(|name| [&module[..], &[name.to_string()]].concat()),
        );
        sources.insert(module, code);
    }
    sources
}

/// Removes comment lines, and top-level items that only tests compile.
fn product_code(text: &str) -> String {
    let (mut code, mut is_test) = (String::new(), false);
    for line in text.lines().filter(|line| !line.trim_start().starts_with("//")) {
        is_test |= line.starts_with("#[cfg(test)") || line.starts_with("#[cfg(all(test");
        if is_test {
            is_test = line.starts_with(' ') || !line.ends_with([';', '}']);
        } else {
            code.extend([line, "\n"]);
        }
    }
    code
}

/// Splits off the identifier at the start of `text`, which may be empty.
fn identifier(text: &str) -> (&str, &str) {
    text.split_at(
        text.find(|c: char| !c.is_alphanumeric() && c != '_')
            .unwrap_or(text.len()),
    )
}

/// Expands the path or `use` tree at the start of `text` into `paths`, and returns the text after it.
fn expand<'a>(text: &'a str, mut prefix: Segments, paths: &mut Vec<Segments>) -> &'a str {
    if let Some(mut list) = text.strip_prefix('{') {
        while !list.trim_start().starts_with('}') && !list.is_empty() {
            let rest = expand(list.trim_start(), prefix.clone(), paths);
            list = rest
                .trim_start_matches(|c| c != ',' && c != '}')
                .trim_start_matches(',');
        }
        return list.trim_start().get(1..).unwrap_or_default();
    }
    let (name, rest) = identifier(text);
    match name {
        "crate" => prefix.clear(),
        "super" => drop(prefix.pop()),
        "self" | "" => {}
        _ => prefix.push(name.to_owned()),
    }
    if let Some(rest) = rest.strip_prefix("::") {
        return expand(rest, prefix, paths);
    }
    paths.push(prefix);
    rest
}

/// Returns what `module` names by paths that start with `crate` or `super`. A name that a parent only imports from one
/// of its children counts as that child's.
fn imports(sources: &Sources, module: &Segments) -> Vec<Segments> {
    let (code, mut paths) = (&sources[module], Vec::new());
    for (start, _) in code.match_indices("crate::").chain(code.match_indices("super::")) {
        if !code[..start].ends_with("::") && !code[..start].ends_with("(in ") {
            expand(&code[start..], module.clone(), &mut paths);
        }
    }
    for path in &mut paths {
        let depth = common_depth(module, path);
        let (parent, mut used) = (&sources[&path[..depth]], Vec::new());
        for (start, keyword) in parent.match_indices("use ") {
            expand(&parent[start + keyword.len()..], path[..depth].to_vec(), &mut used);
        }
        let is_in_module = |path: &Segments| path.get(..=depth).is_some_and(|module| sources.contains_key(module));
        if !is_in_module(path)
            && let Some(origin) = used
                .into_iter()
                .find(|used| used.last() == path.get(depth) && is_in_module(used))
        {
            *path = origin;
        }
    }
    paths
}

fn common_depth(a: &[String], b: &[String]) -> usize {
    a.iter().zip(b).take_while(|(a, b)| a == b).count()
}

/// Returns the names that each module, with its children, imports from each of its siblings.
fn sibling_imports(sources: &Sources) -> BTreeMap<(Segments, Segments), BTreeSet<String>> {
    let mut edges = BTreeMap::<_, BTreeSet<_>>::new();
    for module in sources.keys() {
        for path in imports(sources, module) {
            let depth = common_depth(module, &path);
            if let Some((from, to)) = module.get(..=depth).zip(path.get(..=depth))
                && sources.contains_key(to)
            {
                edges
                    .entry((from.to_vec(), to.to_vec()))
                    .or_default()
                    .extend(path.last().cloned());
            }
        }
    }
    edges
}

/// Returns the imports from a module that `lib.rs` declares later, and those in a cycle of nested sibling modules.
fn import_violations(sources: &Sources) -> Vec<String> {
    let (edges, order) = (sibling_imports(sources), modules(&sources[&Segments::new()]));
    let position = |module: &Segments| order.iter().position(|name| *name == module[0]);
    let reaches = |start: &Segments, goal: &Segments| {
        let (mut seen, mut pending) = (BTreeSet::new(), vec![start]);
        while let Some(module) = pending.pop() {
            let next = edges.keys().filter(|(from, to)| from == module && seen.insert(to));
            pending.extend(next.map(|(_, to)| to));
        }
        seen.contains(goal)
    };
    let mut violations = Vec::new();
    for ((from, to), names) in &edges {
        let fault = match from.len() {
            1 if position(to) > position(from) => "which lib.rs declares below it",
            2.. if reaches(to, from) => "in a cycle",
            _ => continue,
        };
        violations.push(format!(
            "{} uses {names:?} of {}, {fault}",
            from.join("::"),
            to.join("::")
        ));
    }
    violations
}

#[test]
fn modules_follow_their_declared_order_and_have_no_cycles() {
    let mut violations = Vec::new();
    for (folder, name, _) in libraries() {
        let faults = import_violations(&sources(folder));
        violations.extend(faults.iter().map(|fault| format!("{name}: {fault}")));
    }
    assert!(violations.is_empty(), "{}", violations.join("\n"));
    assert!(
        sibling_imports(&sources("storage")).len() > 100,
        "the check saw too few imports"
    );
}

/// Returns the standard library's locks that `code` names. Debug builds cannot check their order.
fn untraced_locks(code: &str) -> Vec<String> {
    let mut paths = Vec::new();
    for (start, _) in code.match_indices("std::") {
        expand(&code[start..], Segments::new(), &mut paths);
    }
    let paths = paths.iter().map(|path| path[..path.len().min(3)].join("::"));
    paths
        .filter(|path| ["std::sync::Mutex", "std::sync::RwLock"].contains(&&**path))
        .collect()
}

#[test]
fn the_product_uses_only_traced_locks() {
    let mut users = Vec::new();
    for (folder, name, _) in libraries().filter(|(_, name, _)| *name != "loadtest") {
        let sources = sources(folder);
        let modules = sources.iter().filter(|(_, code)| !untraced_locks(code).is_empty());
        users.extend(modules.map(|(module, _)| format!("{name}::{}", module.join("::"))));
    }
    // That module wraps a traced lock.
    assert_eq!(users, ["ingest::lock"], "take locks from tracing_mutex");
    let sample = "use std::{fmt, sync::{Arc, RwLock}};\nuse tokio::sync::Mutex;\nstd::sync::Mutex::new(0)";
    assert_eq!(untraced_locks(sample), ["std::sync::RwLock", "std::sync::Mutex"]);
}

#[test]
fn every_crate_starts_with_a_doc_comment() {
    for (folder, name, _) in libraries() {
        let lib = read(&root().join(folder).join("src/lib.rs"));
        assert!(
            lib.starts_with("//! "),
            "{name}: src/lib.rs does not open with a sentence of purpose"
        );
    }
}

#[test]
fn forbidden_dependencies_are_detected() {
    let manifest = "[package]\nname = \"promql\"\n\n[dependencies]\nmodel.workspace = true\nstorage.workspace = true\nprost = \"1\"\n\n[dev-dependencies]\nnode.workspace = true\n";
    let violations = dependency_violations("promql", &["model"], manifest);
    assert_eq!(violations.len(), 2, "{violations:?}");
}

#[test]
fn import_violations_are_detected() {
    let count = |module: &str, text: &str| {
        let files = [
            ("", "pub mod low;\nmod middle;\npub(crate) mod high;"),
            ("low", "mod a;\nmod b;\nmod c;\npub use c::C;"),
            ("low a", ""),
            ("low b", "use super::a::A;"),
            ("low c", "use super::{Parent, b};"),
            ("middle", ""),
            ("high", ""),
            (module, text),
        ];
        let files = files.map(|(path, text)| (path.split_whitespace().map(String::from).collect(), product_code(text)));
        import_violations(&files.into()).len()
    };
    assert_eq!(count("middle", "use crate::high::Thing;"), 1);
    assert_eq!(count("high", "use crate::low::Thing;"), 0);
    assert_eq!(
        count("middle", "use crate::{\n    low::{A as D, B},\n    high::C,\n};"),
        1
    );
    assert_eq!(count("middle", "// crate::high is fine in a comment"), 0);
    assert_eq!(
        count("middle", "#[cfg(test)]\nmod tests {\n    use crate::high::X;\n}"),
        0
    );
    assert_eq!(count("middle", "#[cfg(test)]\nmod tests;\nuse crate::high::X;"), 1);
    assert_eq!(count("low a", "use super::Parent;"), 0);
    assert_eq!(count("low a", "fn f() { crate::low::b::f() }"), 2);
    assert_eq!(count("low a inner", "use super::super::b::B;"), 2);
    assert_eq!(count("low a", "use super::C;"), 3);
}
