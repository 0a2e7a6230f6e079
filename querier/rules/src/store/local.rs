//! A durable copy of the stored groups, so that a process that starts without the bucket still evaluates them.
//!
//! Each group is a file with its path in the bucket on the first line, and its text after it.

use model::{env::Env, quota::offload};
use object_store::path::Path;
use std::{io, path::PathBuf};
use xxhash_rust::xxh3::xxh3_128;

const SUFFIX: &str = ".group";

/// Exists once the copy has had every group of the bucket.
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

    /// The names of the groups' files, and whether they are all.
    pub(super) async fn list(&self) -> io::Result<(Vec<String>, bool)> {
        let entries = match self.blocking(|this| this.env.fs.list(&this.dir)).await {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            entries => entries?,
        };
        let is_complete = entries.iter().any(|entry| entry.name == COMPLETE);
        let names = entries.into_iter().map(|entry| entry.name);
        Ok((names.filter(|name| name.ends_with(SUFFIX)).collect(), is_complete))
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

    fn replace(&self, name: &str, bytes: &[u8]) -> io::Result<()> {
        self.env.fs.create_dir(&self.dir)?;
        self.env.fs.sync_dir(self.dir.parent().unwrap_or(&self.dir))?;
        storage::file::replace(&*self.env.fs, &self.dir.join(name), bytes)
    }

    pub(super) async fn write(&self, path: &Path, text: &str) -> io::Result<()> {
        let (name, content) = (file_name(path), format!("{path}\n{text}"));
        self.blocking(move |this| this.replace(&name, content.as_bytes())).await
    }

    /// Removes all groups but `kept`, and notes whether those are all that the bucket has.
    pub(super) async fn retain(&self, kept: impl Iterator<Item = &Path>, is_complete: bool) -> io::Result<()> {
        let kept: std::collections::HashSet<_> = kept.map(file_name).collect();
        let (mut removed, was_complete) = self.list().await?;
        removed.retain(|name| !kept.contains(name));
        removed.extend((was_complete && !is_complete).then(|| COMPLETE.to_owned()));
        self.blocking(move |this| {
            (removed.iter()).try_for_each(|name| this.env.fs.remove_file(&this.dir.join(name)))?;
            match is_complete && !was_complete {
                true => this.replace(COMPLETE, b""),
                false if removed.is_empty() => Ok(()),
                false => this.env.fs.sync_dir(&this.dir),
            }
        })
        .await
    }
}
