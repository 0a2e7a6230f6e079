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

/// Returns the golden data directory.
fn golden() -> PathBuf {
    let beside = || Path::new(env!("CARGO_MANIFEST_DIR")).join("../../shared");
    let path = std::env::var_os("NARTHEX_SHARED").map_or_else(beside, PathBuf::from);
    let path = path.join("golden/thanos-bucket");
    assert!(
        path.is_dir(),
        "no golden bucket at {}; set NARTHEX_SHARED",
        path.display()
    );
    path
}

/// Unpacks a golden bucket. Returns the temporary directory and the bucket's path in it.
fn unpack(name: &str) -> (tempfile::TempDir, PathBuf) {
    let archive = golden().join(format!("{name}.tar.xz"));
    let dir = tempfile::tempdir().unwrap();
    let status = Command::new("tar")
        .arg("xJf")
        .arg(&archive)
        .arg("-C")
        .arg(dir.path())
        .status()
        .unwrap();
    assert!(status.success(), "unpack {}", archive.display());
    let bucket = dir.path().join(name);
    (dir, bucket)
}
