//! Builds the web UI with npm and lists its files for `src/ops/ui.rs` to embed, and finds the commit for `--version`.
//!
//! - `NARTHEX_UI` unset: release builds include the UI if npm can build it; debug builds leave it out.
//! - `NARTHEX_UI=required`, or the feature `ui`: the build fails without it. `NARTHEX_UI=off` leaves it out.
//! - `NARTHEX_UI_DIST=DIR` embeds the output of an earlier `npm run build`.
//! - `NARTHEX_COMMIT` names the commit where the source is not a Git checkout, as in a container build. Debug
//!   builds have no commit without it.
#![expect(clippy::disallowed_methods, reason = "a build script works on real files")]

use std::{
    env, fs, io,
    path::{Path, PathBuf},
    process::Command,
};

const INPUTS: [&str; 5] = [
    "src",
    "index.html",
    "package-lock.json",
    "tsconfig.json",
    "vite.config.ts",
];

fn main() -> io::Result<()> {
    let (version, commit) = (env!("CARGO_PKG_VERSION"), commit().unwrap_or_default());
    let shown = if commit.is_empty() { "unknown" } else { &commit };
    println!("cargo::rustc-env=NARTHEX_COMMIT={commit}");
    println!("cargo::rustc-env=NARTHEX_LONG_VERSION={version} (commit {shown})");
    if has_packed_relocations() {
        println!("cargo::rustc-link-arg-bins=-Wl,-z,pack-relative-relocs");
    }
    embed_ui()
}

/// Whether the target's C library is known to support packed relocations, as glibc does since 2.36. Unpacked, they take
/// over 2 MB of the file and of each process's resident memory.
fn has_packed_relocations() -> bool {
    let output = Command::new("getconf").arg("GNU_LIBC_VERSION").output().ok();
    let version = output.and_then(|output| String::from_utf8(output.stdout).ok());
    let minor = version.and_then(|text| text.trim().strip_prefix("glibc 2.")?.parse::<u32>().ok());
    env::var("HOST") == env::var("TARGET") && minor >= Some(36)
}

fn is_release() -> bool {
    env::var("PROFILE").is_ok_and(|profile| profile == "release")
}

/// Returns the abbreviated hash of the current commit, and tells Cargo to rerun this script when the commit changes.
fn commit() -> Option<String> {
    println!("cargo::rerun-if-env-changed=NARTHEX_COMMIT");
    if let Some(commit) = env::var("NARTHEX_COMMIT").ok().filter(|commit| !commit.is_empty()) {
        return Some(commit);
    }
    // Otherwise each commit would recompile the program and its tests.
    if !is_release() {
        return None;
    }
    // Require this repository's own `.git`, because a source archive may have been unpacked inside another repository.
    fs::metadata(".git").ok()?;
    let git = |arguments: &[&str]| {
        let output = Command::new("git").args(arguments).output().ok();
        let text = String::from_utf8(output.filter(|output| output.status.success())?.stdout).ok()?;
        Some(text.trim().to_owned())
    };
    // Commits and checkouts append to the log of HEAD.
    for name in ["HEAD", "logs/HEAD"] {
        let path = git(&["rev-parse", "--git-path", name])?;
        if Path::new(&path).exists() {
            println!("cargo::rerun-if-changed={path}");
        }
    }
    git(&["rev-parse", "--short=10", "HEAD"])
}

fn embed_ui() -> io::Result<()> {
    println!("cargo::rerun-if-env-changed=NARTHEX_UI\ncargo::rerun-if-env-changed=NARTHEX_UI_DIST");
    let out = PathBuf::from(env::var_os("OUT_DIR").expect("cargo sets OUT_DIR"));
    let default = if cfg!(feature = "ui") { "required" } else { "" };
    let mode = env::var("NARTHEX_UI").unwrap_or_else(|_| default.to_owned());
    let dist = match (env::var_os("NARTHEX_UI_DIST"), &*mode) {
        (_, "off") => None,
        (Some(dist), "" | "required") => {
            println!("cargo::rerun-if-changed={}", dist.display());
            Some(fs::canonicalize(dist)?)
        }
        (None, "required") => Some(build(&out)?),
        (None, "") if is_release() => {
            let warn = |error: &io::Error| println!("cargo::warning=building without the web UI: {error}");
            build(&out).inspect_err(warn).ok()
        }
        (None, "") => None,
        _ => return Err(io::Error::other("NARTHEX_UI must be `required` or `off`")),
    };
    let mut files = Vec::new();
    if let Some(dist) = dist {
        files.push(dist.join("index.html"));
        for entry in fs::read_dir(dist.join("ui"))? {
            files.push(entry?.path());
        }
    }
    files.sort();
    let row = |path: &PathBuf| {
        format!(
            "({:?}, include_bytes!({path:?})),",
            path.file_name().unwrap_or_default()
        )
    };
    fs::write(
        out.join("ui.rs"),
        format!("&[{}]", String::from_iter(files.iter().map(row))),
    )
}

fn build(out: &Path) -> io::Result<PathBuf> {
    let (source, dist) = (Path::new("querier/ui"), out.join("dist"));
    for input in INPUTS {
        println!("cargo::rerun-if-changed={}", source.join(input).display());
    }
    let npm = |arguments: &[&str]| {
        let output = Command::new("npm").args(arguments).current_dir(source).output();
        let output = output.map_err(|error| io::Error::other(format!("cannot run npm: {error}")))?;
        let stderr = String::from_utf8_lossy(&output.stderr).replace('\n', " ");
        let failed = || io::Error::other(format!("`npm {}` failed: {stderr}", arguments[0]));
        output.status.success().then_some(()).ok_or_else(failed)
    };
    let modified = |name: &str| fs::metadata(source.join(name)).and_then(|file| file.modified()).ok();
    if modified("node_modules/.package-lock.json") < modified("package-lock.json") {
        npm(&["ci", "--omit=dev", "--fetch-retries=0"])?;
    }
    npm(&[
        "run",
        "build",
        "--",
        "--emptyOutDir",
        "--outDir",
        &dist.to_string_lossy(),
    ])?;
    Ok(dist)
}
