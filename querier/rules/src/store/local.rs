//! A durable copy of the stored groups, so that a process that starts without the bucket still evaluates them.
//!
//! Each group is a file with its path in the bucket on the first line, and its text after it.

use super::Version;
use model::{env::Env, quota::offload, time::Timestamp};
use object_store::path::Path;
use std::{io, path::PathBuf};
use xxhash_rust::xxh3::xxh3_128;

const SUFFIX: &str = ".group";

/// Name of the file that marks the local copy as holding every group of the bucket. The file contains the two
/// timestamps of the copy's [`Version`].
const COMPLETE: &str = "complete";

#[derive(Clone)]
pub(crate) struct LocalCopy {
    pub(crate) dir: PathBuf,
    pub(crate) env: Env,
}

fn file_name(path: &Path) -> String {
    format!("{:032x}{SUFFIX}", xxh3_128(path.as_ref().as_bytes()))
}

impl LocalCopy {
    async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(Self) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let this = self.clone();
        let done = offload(&*self.env.spawn, "rule-groups", move || work(this)).await;
        done.unwrap_or_else(|| Err(io::Error::other("the operation panicked")))
    }

    /// Returns the names of the group files, and whether the copy is marked as complete.
    pub(super) async fn list(&self) -> io::Result<(Vec<String>, bool)> {
        let entries = match self.blocking(|this| this.env.fs.list(&this.dir)).await {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            entries => entries?,
        };
        let is_complete = entries.iter().any(|entry| entry.name == COMPLETE);
        let names = entries.into_iter().map(|entry| entry.name);
        Ok((names.filter(|name| name.ends_with(SUFFIX)).collect(), is_complete))
    }

    /// Returns when the local copy last changed, and the time up to which it has every change in the bucket. Returns
    /// zeros if these are unknown.
    pub(super) async fn times(&self) -> (Timestamp, Timestamp) {
        let bytes = self.blocking(|this| this.env.fs.read(&this.dir.join(COMPLETE))).await;
        serde_json::from_slice(&bytes.unwrap_or_default()).unwrap_or_default()
    }

    pub(super) async fn read(&self, name: String) -> io::Result<(Path, String)> {
        self.blocking(move |this| {
            let text = String::from_utf8(this.env.fs.read(&this.dir.join(&name))?).unwrap_or_default();
            let group = text
                .split_once('\n')
                .map(|(path, text)| (Path::from(path), text.to_owned()));
            let damaged = || io::Error::other(format!("{name} is damaged"));
            group.filter(|(path, _)| file_name(path) == name).ok_or_else(damaged)
        })
        .await
    }

    pub(crate) async fn read_group(&self, path: &Path) -> Option<String> {
        let read = self.read(file_name(path)).await;
        read.map(|(_, text)| text).map_err(|error| self.report(error)).ok()
    }

    pub(super) fn report(&self, error: io::Error) {
        tracing::error!(%error, "cannot read the rule groups in {}", self.dir.display());
    }

    fn replace(&self, name: &str, bytes: &[u8]) -> io::Result<()> {
        self.env.fs.create_dir(&self.dir)?;
        self.env.fs.sync_dir(self.dir.parent().unwrap_or(&self.dir))?;
        storage::file::replace(&*self.env.fs, &self.dir.join(name), bytes)
    }

    pub(super) async fn write(&self, path: &Path, text: &str) -> io::Result<()> {
        let (name, content) = (file_name(path), format!("{path}\n{text}"));
        self.blocking(move |this| this.replace(&name, content.as_bytes())).await
    }

    /// Removes all groups except `kept` from the local copy on disk. Marks the copy as complete if `version` is given,
    /// and otherwise as incomplete.
    pub(super) async fn retain(&self, kept: impl Iterator<Item = &Path>, version: Option<Version>) -> io::Result<()> {
        let (is_complete, (changed, listed)) = (version.is_some(), self.times().await);
        // Rewrite the `COMPLETE` file only after a change and after the first listing that follows it, not after every
        // listing.
        let is_new = version.is_some_and(|new| new.changed != changed || (listed <= changed && new.listed > listed));
        let kept: std::collections::HashSet<_> = kept.map(file_name).collect();
        let (mut removed, was_complete) = self.list().await?;
        removed.retain(|name| !kept.contains(name));
        removed.extend((was_complete && !is_complete).then(|| COMPLETE.to_owned()));
        self.blocking(move |this| {
            (removed.iter()).try_for_each(|name| this.env.fs.remove_file(&this.dir.join(name)))?;
            match version {
                Some(Version { changed, listed, .. }) if is_new || !was_complete => {
                    this.replace(COMPLETE, format!("[{changed},{listed}]").as_bytes())
                }
                _ if removed.is_empty() => Ok(()),
                _ => this.env.fs.sync_dir(&this.dir),
            }
        })
        .await
    }
}
