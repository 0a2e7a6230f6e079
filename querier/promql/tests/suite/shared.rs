//! Locates Prometheus's test scripts.

use std::path::PathBuf;

/// Returns the name and text of each script.
#[expect(clippy::disallowed_methods, reason = "tests read their data themselves")]
pub(crate) fn scripts() -> Vec<(String, String)> {
    let sibling = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../../../shared");
    let root = std::env::var_os("NARTHEX_SHARED").map_or(sibling, PathBuf::from);
    let directory = root.join("promqltest/3.17");
    let entries = std::fs::read_dir(&directory).expect("NARTHEX_SHARED has the scripts");
    let mut scripts: Vec<(String, String)> = entries
        .filter_map(|entry| {
            let path = entry.ok()?.path();
            let text = String::from_utf8(std::fs::read(&path).ok()?).ok()?;
            (path.extension()? == "test").then(|| (path.file_stem().unwrap().to_string_lossy().into_owned(), text))
        })
        .collect();
    scripts.sort();
    scripts
}
