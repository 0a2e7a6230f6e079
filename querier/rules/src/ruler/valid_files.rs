//! Keeps the last valid version of the rule files on disk, so that a restart with an invalid file stops no rule.

use crate::files::ValidTexts;
use model::env::Env;
use std::{io::ErrorKind, path::Path};

pub(super) fn read(path: &Path, env: &Env) -> ValidTexts {
    let texts = env.fs.read(path).and_then(|json| Ok(serde_json::from_slice(&json)?));
    texts.unwrap_or_else(|error| {
        if error.kind() != ErrorKind::NotFound {
            tracing::warn!(%error, "cannot read the copy of the rule files in {}", path.display());
        }
        ValidTexts::new()
    })
}

/// Writes `texts` unless the file has them already.
pub(super) fn save(path: &Path, texts: &ValidTexts, env: &Env) {
    let write = || storage::file::replace(&*env.fs, path, &serde_json::to_vec(texts)?);
    if read(path, env) != *texts
        && let Err(error) = write()
    {
        tracing::warn!(%error, "cannot write a copy of the rule files to {}", path.display());
    }
}
