//! Samples the node count in the background and persists its recent minimum in the data directory.

use super::LimitBook;
use super::node_minimum::TEXT_BYTES_MAX;
use anyhow::{Context, ensure};
use model::env::Env;
use std::{io, path::Path, sync::Arc, time::Duration};
use storage::file;
use tokio_util::sync::CancellationToken;

/// The file, in the data folder.
const FILE: &str = "ring-nodes";

/// How often the ring is looked at, besides when it changes. A process that ends before it wrote down a change is taken to have ended before the change.
const LOOK_EVERY: Duration = Duration::from_secs(10);

/// Reads what an earlier process knew, then follows the ring until `stop` is cancelled. A file that cannot be read or written is told in
/// the log and stops nothing: limits may be narrower for some hours.
pub(super) fn follow(book: &Arc<LimitBook>, data_dir: &Path, env: &Env, stop: CancellationToken) {
    let path = data_dir.join(FILE);
    match read(env, &path) {
        Ok(text) => {
            let mut fewest = book.fewest_nodes.lock();
            fewest.recall(&text, env.clock.monotonic(), env.clock.now());
        }
        Err(error) => {
            tracing::warn!("cannot read the recent node counts; series limits may be lower for a few hours: {error:#}")
        }
    }
    let (book, world) = (Arc::clone(book), env.clone());
    let look = async move {
        let (mut written, mut changes) = (Vec::new(), book.ring.get().map(|ring| ring.changes()));
        loop {
            let changed = async {
                match &mut changes {
                    Some(changes) => drop(changes.changed().await),
                    None => std::future::pending().await,
                }
            };
            if book.fewest_nodes().is_some() {
                save(&book, &path, &world, &mut written).await;
            }
            tokio::select! { () = world.clock.sleep(LOOK_EVERY) => {}, () = changed => {}, () = stop.cancelled() => return }
        }
    };
    env.spawn.task("ring-nodes", Box::pin(look));
}

fn read(env: &Env, path: &Path) -> anyhow::Result<String> {
    let shown = || format!("read {}", path.display());
    match env.fs.size(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(String::new()),
        size => ensure!(
            size.with_context(shown)? <= TEXT_BYTES_MAX,
            "{} is too large to be a node count file",
            path.display()
        ),
    }
    String::from_utf8(env.fs.read(path).with_context(shown)?).with_context(shown)
}

/// Writes the file anew when what lasts is not what was `written`.
async fn save(book: &LimitBook, path: &Path, env: &Env, written: &mut Vec<(usize, Option<Duration>)>) {
    let (lasting, text) = {
        let fewest = book.fewest_nodes.lock();
        let text = fewest.text(env.clock.monotonic(), env.clock.now());
        (fewest.lasting(), text)
    };
    if lasting == *written {
        return;
    }
    let (fs, path) = (Arc::clone(&env.fs), path.to_owned());
    let work = move || {
        if let Err(error) = file::replace(&*fs, &path, text.as_bytes()) {
            tracing::warn!(%error, path = %path.display(), "cannot save the node count; retrying at the next change");
        }
    };
    env.spawn.blocking("ring-nodes", Box::new(work)).await;
    *written = lasting;
}
