//! The node's value of the external label `replica`.
//!
//! Ring members cut blocks of the same samples. If their external labels were equal, Thanos's compactor would see
//! overlapping blocks from one source and halt. A node without a configured value generates one and keeps it in its
//! data directory.

use model::env::Env;
use std::path::Path;
use storage::file;

/// The file in the data directory that stores the label value.
const NAME_FILE: &str = "replica";

/// Maximum length of the stored label value. A longer one was not written by this code and is replaced.
const NAME_BYTES_MAX: usize = 64;

/// Returns the value stored in `dir`, generating one if there is none. If it cannot be saved, the next start generates
/// another: a full disk must not prevent startup.
pub(crate) fn name(env: &Env, dir: &Path) -> String {
    let kept = env.fs.read(&dir.join(NAME_FILE)).ok();
    let kept = kept.and_then(|bytes| String::from_utf8(bytes).ok());
    if let Some(name) = kept.as_deref().map(str::trim)
        && (1..=NAME_BYTES_MAX).contains(&name.len())
    {
        return name.to_owned();
    }
    let name = format!("narthex-{:08x}", env.rng.next_u64() as u32);
    if let Err(error) = file::replace(&*env.fs, &dir.join(NAME_FILE), name.as_bytes()) {
        tracing::warn!(%error, name, "cannot save this node's replica label");
    }
    name
}
