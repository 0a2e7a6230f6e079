//! Golden tests: buckets written by Prometheus and Thanos, and the responses that Thanos returned for them.
//!
//! The data is outside the repository, in `$NARTHEX_SHARED` or in `shared` next to the repository.

mod convert;
mod answers;
mod chunks;

use std::{
    path::{Path, PathBuf},
    process::Command,
};

/// Returns the golden data directory. If it is missing, prints a skip notice and returns `None`.
fn golden() -> Option<PathBuf> {
    let beside = || Path::new(env!("CARGO_MANIFEST_DIR")).join("../../shared");
    let path = std::env::var_os("NARTHEX_SHARED").map_or_else(beside, PathBuf::from);
    let path = path.join("golden/thanos-bucket");
    if path.is_dir() {
        return Some(path);
    }
    eprintln!("SKIPPED: no golden bucket at {}; set NARTHEX_SHARED", path.display());
    None
}

/// Unpacks a golden bucket. Returns the temporary directory and the bucket's path in it.
fn unpack(name: &str) -> Option<(tempfile::TempDir, PathBuf)> {
    let archive = golden()?.join(format!("{name}.tar.xz"));
    let dir = tempfile::tempdir().unwrap();
    match Command::new("tar")
        .arg("xJf")
        .arg(&archive)
        .arg("-C")
        .arg(dir.path())
        .status()
    {
        Ok(status) => assert!(status.success(), "unpack {}", archive.display()),
        Err(error) => {
            eprintln!("SKIPPED: tar cannot be run: {error}");
            return None;
        }
    }
    let bucket = dir.path().join(name);
    Some((dir, bucket))
}
