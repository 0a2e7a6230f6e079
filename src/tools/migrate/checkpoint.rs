//! The file from which an interrupted copy resumes. It is saved only while nothing has been rejected, so that a resumed
//! run sends the rejected samples again. Verification always starts over, because either side may have changed since.

use crate::ops::banner::say;
use model::{env::Env, time::Timestamp};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use std::path::{Path, PathBuf};

#[derive(Default, Serialize, Deserialize)]
pub(super) struct State {
    pub(super) range: Option<(Timestamp, Timestamp)>,
    /// The end of the last window that was copied, and the samples up to there.
    pub(super) copied: Option<(Timestamp, u64)>,
}

pub(super) struct Checkpoint<'a> {
    env: &'a Env,
    path: Option<PathBuf>,
    is_frozen: bool,
    pub(super) state: State,
}

impl<'a> Checkpoint<'a> {
    /// Reads the checkpoint of the migration that `task` describes. Without a `dir`, none is kept.
    pub(super) fn open(env: &'a Env, dir: Option<&Path>, task: &str) -> Self {
        let hash = String::from_iter(Sha256::digest(task)[..8].iter().map(|byte| format!("{byte:02x}")));
        let path = dir.map(|dir| dir.join(format!("narthex-migrate-{hash}.json")));
        let saved = path.as_ref().and_then(|path| {
            let state = serde_json::from_slice(&env.fs.read(path).ok()?).ok()?;
            say(format_args!("resuming; to start over, delete {}", path.display()));
            Some(state)
        });
        Self {
            env,
            path,
            is_frozen: false,
            state: saved.unwrap_or_default(),
        }
    }

    /// Keeps the file as it is from now on.
    pub(super) fn freeze(&mut self) {
        self.is_frozen = true;
    }

    pub(super) fn save(&mut self) {
        let text = serde_json::json!(self.state).to_string();
        if let Some(path) = self.path.as_ref().filter(|_| !self.is_frozen)
            && let Err(error) = storage::file::replace(&*self.env.fs, path, text.as_bytes())
        {
            tracing::warn!(%error, "cannot write {}, so an interrupted run repeats its work; see --checkpoint-dir", path.display());
            self.freeze();
        }
    }

    pub(super) fn remove(self) {
        if let Some(path) = self.path {
            let _ = self.env.fs.remove_file(&path);
        }
    }
}
