//! Valid inputs for the fuzzer to start from.

use std::path::Path;

/// Writes `inputs` into the corpus of the running target. libFuzzer reads the corpus after the target's `init`.
pub(crate) fn write(inputs: impl IntoIterator<Item = Vec<u8>>) {
    let corpus = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("corpus")
        .join(env!("CARGO_BIN_NAME"));
    std::fs::create_dir_all(&corpus).unwrap();
    for (number, input) in inputs.into_iter().enumerate() {
        std::fs::write(corpus.join(format!("seed-{number}")), input).unwrap();
    }
}
