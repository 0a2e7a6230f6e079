//! Samples the node count in the background and persists its recent minimum in the data directory.

use super::LimitBook;
use super::node_minimum::TEXT_BYTES_MAX;
use anyhow::{Context, ensure};
use model::env::Env;
use std::{io, path::Path, sync::Arc, time::Duration};
use storage::file;
use tokio_util::sync::CancellationToken;

/// Name of the history file in the data directory.
const FILE: &str = "ring-nodes";

/// Sampling interval for the node count, which is also sampled on ring changes. If the process stops before saving a
/// change, the next process assumes that the old count held until the restart.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(10);

/// Restores the saved history of the ring's node count, then keeps recording that count until `stop` is cancelled. I/O
/// errors are only logged, because at worst this node's share of the series limits is lower for a few hours.
pub(super) fn follow(book: &Arc<LimitBook>, data_dir: &Path, env: &Env, stop: CancellationToken) {
    let path = data_dir.join(FILE);
    match read(env, &path) {
        Ok(text) => {
            let mut fewest = book.fewest_nodes.lock();
            fewest.restore(&text, env.clock.monotonic(), env.clock.now());
        }
        Err(error) => {
            tracing::warn!("cannot read the recent node counts; series limits may be lower for a few hours: {error:#}")
        }
    }
    let (book, task_env) = (Arc::clone(book), env.clone());
    let task = async move {
        let (mut written, mut changes) = (Vec::new(), book.ring.get().map(|ring| ring.changes()));
        loop {
            let changed = async {
                match &mut changes {
                    Some(changes) => drop(changes.changed().await),
                    None => std::future::pending().await,
                }
            };
            if book.fewest_nodes().is_some() {
                save(&book, &path, &task_env, &mut written).await;
            }
            tokio::select! { () = task_env.clock.sleep(SAMPLE_INTERVAL) => {}, () = changed => {}, () = stop.cancelled() => return }
        }
    };
    env.spawn.task("ring-nodes", Box::pin(task));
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

/// Rewrites the file if the history differs from `written`, the last saved state.
async fn save(book: &LimitBook, path: &Path, env: &Env, written: &mut Vec<(usize, Option<Duration>)>) {
    let (stable_state, text) = {
        let fewest = book.fewest_nodes.lock();
        let text = fewest.text(env.clock.monotonic(), env.clock.now());
        (fewest.stable_state(), text)
    };
    if stable_state == *written {
        return;
    }
    let (fs, path) = (Arc::clone(&env.fs), path.to_owned());
    let work = move || {
        if let Err(error) = file::replace(&*fs, &path, text.as_bytes()) {
            tracing::warn!(%error, path = %path.display(), "cannot save the node count; retrying at the next change");
        }
    };
    env.spawn.blocking("ring-nodes", Box::new(work)).await;
    *written = stable_state;
}
