//! Lets tests plant panics. Release builds do not contain this module.
//!
//! `PLANTED_PANICS` names a directory. A service panics once the file `NAME` exists there. A thread or blocking work
//! panics if `NAME.work` exists when it starts.

use futures::future::BoxFuture;
use std::{path::PathBuf, sync::LazyLock, time::Duration};

static DIRECTORY: LazyLock<Option<PathBuf>> = LazyLock::new(|| std::env::var_os("PLANTED_PANICS").map(PathBuf::from));

pub(super) async fn in_task(name: &str, mut task: BoxFuture<'static, ()>) {
    let Some(directory) = &*DIRECTORY else {
        return task.await;
    };
    while !directory.join(name).exists() {
        if tokio::time::timeout(Duration::from_millis(50), &mut task).await.is_ok() {
            return;
        }
    }
    panic!("planted");
}

pub(crate) fn in_work(name: &str, work: Box<dyn FnOnce() + Send>) -> Box<dyn FnOnce() + Send> {
    match &*DIRECTORY {
        Some(directory) if directory.join(format!("{name}.work")).exists() => Box::new(|| panic!("planted")),
        _ => work,
    }
}
